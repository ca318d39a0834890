//! Manages volumes and snapshots through a mount, with the rights of the calling user
//! (`docs/internals/snapshot-mounts.md`). A [`Volume`] needs no credential and no runtime, and all its calls block.
//!
//! | module | job |
//! |---|---|
//! | `messages` | the calls and their replies |
//! | `control` | the mount's side: the file that takes the calls |
//! | `access` | which user may make which call |
//! | `space` | both sides of the call that measures the snapshots |
//! | `load` | both sides of the call that reads the load of the cluster |
//! | `job_files` | both sides of the call that lists the files of a job |

mod access;
pub(super) mod control;
mod error;
mod job_files;
mod load;
mod messages;
mod space;

use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxAttributes, StatxFlags};
use rustix::io::Errno;
use wire::id::{Ino, SnapshotId};
use wire::meta::Name;
use wire::meta::volume::{
    DiffPage, DiffRequest, Difference, NewSnapshot, SNAPSHOTS_NAME, Schedule, SnapshotInfo, SnapshotRef,
    VolumeInfo, VolumeRejection, VolumeReply, VolumeRequest,
};
use wire::version::Added;

pub(super) use access::{JOB_PREFIX, User};
pub(super) use control::{ControlHandle, SavedControl, controlled, look_up_control};
pub use error::{Allowed, VolumeError};
pub use job_files::job_files;
pub use load::cluster_load;
use messages::{Answer, Outcome};
pub(super) use messages::{CONTROL_NAME, Call, LONG_SNAPSHOTS_NAME, MARKER};

use super::kernel::volume_call;
use crate::client::RAW_NAME;

/// The most bytes of a reply. The directory may be on a filesystem that another user serves.
const MAX_REPLY_BYTES: u64 = 256 << 20;

/// An open directory, whose control file takes the calls.
#[derive(Debug)]
struct Dir {
    fd: OwnedFd,
    ino: Ino,
    path: PathBuf,
}

impl Dir {
    fn open(path: &Path) -> Result<Dir, VolumeError> {
        let path = path.canonicalize()?;
        let fd = rustix::fs::open(&path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Dir { ino: Ino(rustix::fs::fstat(&fd)?.st_ino), fd, path })
    }

    fn call(&self, call: &Call) -> Outcome {
        let access = if call.is_change() { OFlags::RDWR } else { OFlags::RDONLY };
        let flags = access | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let failed = |errno: Errno| match errno {
            Errno::NAMETOOLONG | Errno::NOENT | Errno::NOTTY => VolumeError::Unsupported,
            errno => errno.into(),
        };
        let control = rustix::fs::openat(&self.fd, CONTROL_NAME, flags, Mode::empty()).map_err(failed)?;
        volume_call(&control, call.to_argument().ok_or(Errno::TOOBIG)?).map_err(failed)?;
        let mut outcome = Vec::new();
        File::from(control).take(MAX_REPLY_BYTES).read_to_end(&mut outcome)?;
        wire::codec::decode(&outcome).map_err(invalid_reply)?
    }

    fn request(&self, request: VolumeRequest) -> Result<VolumeReply, VolumeError> {
        match self.call(&Call::Volume(request))? {
            Answer::Volume(reply) => Ok(reply),
            other => Err(invalid_reply(other)),
        }
    }

    /// A request whose reply describes a volume.
    fn describe(&self, request: VolumeRequest) -> Result<VolumeInfo, VolumeError> {
        match self.request(request)? {
            VolumeReply::Volume(info) => Ok(info),
            other => Err(invalid_reply(other)),
        }
    }

    /// Whether an entry is the snapshot directory, and no stored one.
    fn shows_snapshots_as(&self, name: &[u8]) -> bool {
        rustix::fs::lgetxattr(self.path.join(OsStr::from_bytes(name)), MARKER, &mut [0_u8; 32][..]).is_ok()
    }

    /// The volume that contains the directory.
    fn volume(&self) -> Result<VolumeInfo, VolumeError> {
        self.describe(VolumeRequest::Find { ino: self.ino })
    }
}

/// The highest directory of a volume that the mount of `dir` shows. Linux marks the root of a bind mount since 5.8.
fn top_of(dir: &Path, root: Ino) -> Result<&Path, VolumeError> {
    let device = dir.metadata()?.dev();
    let mut top = dir;
    for ancestor in dir.ancestors() {
        let found = ancestor.metadata()?;
        if found.dev() != device {
            break;
        }
        top = ancestor;
        let attributes = rustix::fs::statx(CWD, top, AtFlags::empty(), StatxFlags::empty())?.stx_attributes;
        if found.ino() == root.0 || attributes.contains(StatxAttributes::MOUNT_ROOT) {
            break;
        }
    }
    Ok(top)
}

fn invalid_reply(detail: impl std::fmt::Debug) -> VolumeError {
    let text = format!("the mount sent an invalid reply: {detail:?}");
    std::io::Error::new(std::io::ErrorKind::InvalidData, text).into()
}

/// A volume on a mount. It keeps the root directory open, so a rename does not redirect its calls.
///
/// Every call can fail with any [`VolumeError`]. If the mount shows [only a part](Volume::is_whole) of the volume, the
/// snapshots can be listed, read and measured, and any other call fails with [`VolumeError::OutsideMount`].
#[derive(Debug)]
pub struct Volume {
    /// The volume's root, or the highest directory of the volume that the mount shows.
    root: Dir,
    info: VolumeInfo,
}

impl Volume {
    /// Makes a directory a volume, or completes an interrupted creation. Only root may. `progress` is called after each
    /// step of the search for hard links across the volume's edge.
    pub fn create(dir: &Path, mut progress: impl FnMut()) -> Result<Volume, VolumeError> {
        let root = Dir::open(dir)?;
        loop {
            let info = root.describe(VolumeRequest::Create { dir: root.ino })?;
            if info.is_ready {
                return Ok(Volume { root, info });
            }
            progress();
        }
    }

    /// Opens the volume whose root is `dir`.
    pub fn open(dir: &Path) -> Result<Volume, VolumeError> {
        let root = Dir::open(dir)?;
        let info = root.volume()?;
        if info.root == root.ino { Ok(Volume { root, info }) } else { Err(VolumeRejection::NotVolume.into()) }
    }

    /// Opens the volume that contains a live file or directory. `None` also on other filesystems.
    pub fn containing(path: &Path) -> Result<Option<Volume>, VolumeError> {
        let path = path.canonicalize()?;
        let dir = path.parent().filter(|_| !path.is_dir()).unwrap_or(&path);
        let info = match Dir::open(dir)?.volume() {
            Ok(info) => info,
            Err(VolumeError::Rejected(VolumeRejection::NotVolume) | VolumeError::Unsupported) => {
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        let top = top_of(dir, info.root)?;
        let root = Dir::open(top)?;
        if root.ino == info.root {
            return Volume::open(top).map(Some);
        }
        Ok(Some(Volume { root, info }))
    }

    /// Lists all volumes of the cluster that `dir` belongs to. Only root may.
    pub fn all(dir: &Path) -> Result<Vec<VolumeInfo>, VolumeError> {
        let (dir, mut volumes) = (Dir::open(dir)?, Vec::<VolumeInfo>::new());
        loop {
            match dir
                .request(VolumeRequest::List { after: volumes.last().map_or(Ino(0), |last| last.root) })?
            {
                VolumeReply::Volumes(page) if page.is_empty() => return Ok(volumes),
                VolumeReply::Volumes(page) => volumes.extend(page),
                other => return Err(invalid_reply(other)),
            }
        }
    }

    /// The canonical path that the root had when it was opened. On a mount of a subdirectory, it is that directory's.
    pub fn path(&self) -> &Path {
        &self.root.path
    }

    /// Whether [`Volume::path`] is the volume's root. A mount or bind mount of a subdirectory shows only a part.
    pub fn is_whole(&self) -> bool {
        self.root.ino == self.info.root
    }

    /// The state of the volume when it was opened.
    pub fn info(&self) -> &VolumeInfo {
        &self.info
    }

    /// Where users read [`Volume::path`] in a snapshot.
    pub fn snapshot_path(&self, name: &Name) -> PathBuf {
        let is_hidden = !self.is_whole() && !self.root.shows_snapshots_as(SNAPSHOTS_NAME);
        self.below(&[if is_hidden { LONG_SNAPSHOTS_NAME } else { SNAPSHOTS_NAME }, name.as_bytes()])
    }

    /// Where root reads a snapshot with its set-ID bits, its capabilities and the inode numbers of the volume.
    pub fn raw_path(&self, name: &Name) -> PathBuf {
        // Below a volume's root, a user could put a forged `.snapshots` into root's way at any time.
        let snapshots = if self.is_whole() { SNAPSHOTS_NAME } else { LONG_SNAPSHOTS_NAME };
        self.below(&[snapshots, RAW_NAME, name.as_bytes()])
    }

    /// The relative path from any live directory of the volume to that directory in a snapshot. No stored entry can hide or
    /// forge it. `is_raw` selects the view of [`Volume::raw_path`].
    pub fn path_from_directory(name: &Name, is_raw: bool) -> PathBuf {
        let raw = is_raw.then_some(RAW_NAME);
        let names = std::iter::once(LONG_SNAPSHOTS_NAME).chain(raw).chain([name.as_bytes()]);
        names.map(OsStr::from_bytes).collect()
    }

    fn below(&self, names: &[&[u8]]) -> PathBuf {
        names.iter().fold(self.root.path.clone(), |path, name| path.join(OsStr::from_bytes(name)))
    }

    /// The root, for a call that concerns the whole volume.
    fn whole(&self) -> Result<&Dir, VolumeError> {
        if self.is_whole() { Ok(&self.root) } else { Err(VolumeError::OutsideMount) }
    }

    /// Makes a volume without snapshots an ordinary directory. Only root may.
    pub fn remove(self) -> Result<(), VolumeError> {
        self.whole()?.request(VolumeRequest::Remove { volume: self.root.ino }).map(drop)
    }

    /// Replaces the schedule. Only root may.
    pub fn set_schedule(&self, schedule: Schedule, frees_early: bool) -> Result<(), VolumeError> {
        let request =
            VolumeRequest::Schedule { volume: self.root.ino, schedule, frees_early: frees_early.into() };
        self.whole()?.request(request).map(drop)
    }

    /// Sets [`VolumeInfo::is_name_free`]. Root and the owner of the volume's root may.
    pub fn free_name(&self, is_free: bool) -> Result<(), VolumeError> {
        self.whole()?.request(VolumeRequest::FreeName(Added((self.root.ino, is_free)))).map(drop)
    }

    /// Lists the snapshots, oldest first.
    pub fn snapshots(&self) -> Result<Vec<SnapshotInfo>, VolumeError> {
        match self.root.request(VolumeRequest::Snapshots { volume: self.root.ino })? {
            VolumeReply::Snapshots(snapshots) => Ok(snapshots),
            other => Err(invalid_reply(other)),
        }
    }

    /// Finds a snapshot by its name.
    pub fn snapshot(&self, name: &Name) -> Result<SnapshotInfo, VolumeError> {
        self.snapshots()?
            .into_iter()
            .find(|info| info.name == *name)
            .ok_or(VolumeRejection::NoSnapshot.into())
    }

    /// Takes a snapshot, which may have a hold from the start. Root and the owner of the volume's root may, and all users
    /// if the name begins with `job-` and there is no hold.
    pub fn take(&self, name: &Name, hold: Option<&Name>) -> Result<SnapshotInfo, VolumeError> {
        self.take_new(name, hold, false)
    }

    /// The same for a snapshot that the release of its last hold deletes.
    pub fn take_temporary(&self, name: &Name, hold: &Name) -> Result<SnapshotInfo, VolumeError> {
        self.take_new(name, Some(hold), true)
    }

    fn take_new(
        &self,
        name: &Name,
        hold: Option<&Name>,
        is_temporary: bool,
    ) -> Result<SnapshotInfo, VolumeError> {
        // The mount fills in the user.
        let new = NewSnapshot {
            volume: self.root.ino,
            name: name.clone(),
            uid: 0,
            hold: hold.cloned(),
            is_temporary,
        };
        match self.whole()?.request(VolumeRequest::Take(new))? {
            VolumeReply::Snapshot(info) => Ok(info),
            other => Err(invalid_reply(other)),
        }
    }

    /// Deletes a snapshot without holds. Root and the user who took it may.
    pub fn delete(&self, snapshot: SnapshotId) -> Result<(), VolumeError> {
        self.whole()?.request(VolumeRequest::Delete(self.reference(snapshot))).map(drop)
    }

    /// Adds a hold, unless the snapshot has one with this tag. Root may, and the volume's owner for own snapshots.
    pub fn hold(&self, snapshot: SnapshotId, tag: &Name) -> Result<(), VolumeError> {
        self.whole()?.request(VolumeRequest::Hold(self.reference(snapshot), tag.clone())).map(drop)
    }

    /// Releases the hold with this tag, if there is one. The users of [`Volume::hold`] may.
    pub fn release(&self, snapshot: SnapshotId, tag: &Name) -> Result<(), VolumeError> {
        self.whole()?.request(VolumeRequest::Release(self.reference(snapshot), tag.clone())).map(drop)
    }

    fn reference(&self, id: SnapshotId) -> SnapshotRef {
        SnapshotRef { volume: self.root.ino, id }
    }

    /// The differences between two snapshots, fetched a page at a time. They end at the first error. Only root may ask.
    pub fn diff(
        &self,
        from: SnapshotId,
        to: SnapshotId,
    ) -> impl Iterator<Item = Result<Difference, VolumeError>> {
        let (mut page, mut cursor) = (Vec::new().into_iter(), Some(Bytes::new()));
        std::iter::from_fn(move || {
            loop {
                if let Some(difference) = page.next() {
                    return Some(Ok(difference));
                }
                let request = DiffRequest { volume: self.root.ino, from, to, cursor: cursor.take()? };
                match self.whole().and_then(|root| root.request(VolumeRequest::Diff(request))) {
                    Ok(VolumeReply::Diff(DiffPage { differences, next })) => {
                        (page, cursor) = (differences.into_iter(), next);
                    }
                    Ok(other) => return Some(Err(invalid_reply(other))),
                    Err(error) => return Some(Err(error)),
                }
            }
        })
    }

    /// [`Client::changed_ranges`](crate::Client::changed_ranges) of a regular file that both snapshots have. Only root may
    /// ask. The reply can take 4 MB of memory for each GiB of `bytes`.
    pub fn changed_ranges(
        &self,
        from: SnapshotId,
        to: SnapshotId,
        ino: Ino,
        bytes: Range<u64>,
    ) -> Result<Vec<Range<u64>>, VolumeError> {
        match self.whole()?.call(&Call::ChangedRanges { from, to, ino, bytes })? {
            Answer::Ranges(ranges) => Ok(ranges),
            other => Err(invalid_reply(other)),
        }
    }

    /// The paths of all links that an inode has in a snapshot, as a [`Difference`] gives paths. Only root may ask.
    pub fn paths(&self, snapshot: SnapshotId, ino: Ino) -> Result<Vec<Bytes>, VolumeError> {
        match self.whole()?.call(&Call::Paths { snapshot, ino })? {
            Answer::Paths(paths) => Ok(paths),
            other => Err(invalid_reply(other)),
        }
    }
}
