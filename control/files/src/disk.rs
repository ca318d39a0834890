//! The file operations through which master and agent make all changes. A test can inject a crash at any of them.
//!
//! 1. A published file is complete before its name appears. It is also durable, unless its writer recreates it after
//!    a crash (`publishing_replaces_in_one_step_and_leaves_nothing_else`).
//! 2. A read of an untrusted file follows no symbolic link, never blocks on a FIFO or a lease, and has a size limit
//!    (`hostile_files_are_refused`).

use std::fs::{File, OpenOptions, Permissions};
use std::io::{Read, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::OFlags;

use crate::progress::Progress;
use crate::{At, Error, Result, shown, tree};

/// The prefix of temporary names. Only the creator of such a file reads it.
pub const UNFINISHED: &str = ".tmp.";

static SERIAL: AtomicU64 = AtomicU64::new(0);

/// A name no other process or thread chooses: time, process, count.
pub fn unique() -> String {
    let ns = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |d| d.as_nanos());
    format!("{ns:x}.{}.{}", std::process::id(), SERIAL.fetch_add(1, Ordering::Relaxed))
}

/// Decides before each act whether the process "crashes" there. Tests only.
pub trait Faults: Send + Sync {
    /// How many of the bytes about to be written still get out: `None` means all and go on.
    fn crash(&self, act: &'static str, len: usize) -> Option<usize>;
}

/// The disk as master and agent change it.
#[derive(Clone, Default)]
pub struct Disk {
    faults: Option<Arc<dyn Faults>>,
    progress: Option<Progress>,
}

impl std::fmt::Debug for Disk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Disk")
    }
}

impl Disk {
    /// A disk that crashes where `faults` says.
    pub fn faulty(faults: Arc<dyn Faults>) -> Self {
        Disk { faults: Some(faults), progress: None }
    }

    /// A disk that counts each act as a step of `progress`. One round of a daemon can have many slow acts.
    pub fn noting(progress: Progress) -> Self {
        Disk { faults: None, progress: Some(progress) }
    }

    /// Begins an act. The result is that of [`Faults::crash`].
    fn begin(&self, act: &'static str, len: usize) -> Option<usize> {
        self.progress.iter().for_each(Progress::note);
        self.faults.as_ref()?.crash(act, len)
    }

    fn before(&self, act: &'static str) -> Result<()> {
        match self.begin(act, 0) {
            Some(_) => Err(Error::Crashed),
            None => Ok(()),
        }
    }

    /// Makes `bytes` appear under `dir/name` in one step, replacing what was there: temporary name in the same
    /// directory, fsync, rename. The name itself is durable after the next [`Disk::sync_dir`].
    pub fn publish(&self, dir: &Path, name: &str, bytes: &[u8], mode: u32) -> Result<()> {
        self.publish_with(dir, name, bytes, mode, File::sync_all)
    }

    /// [`Disk::publish`] without the fsync, for a file that its writer recreates after a crash and whose reader detects damage.
    pub fn publish_unsynced(&self, dir: &Path, name: &str, bytes: &[u8], mode: u32) -> Result<()> {
        self.publish_with(dir, name, bytes, mode, |_| Ok(()))
    }

    /// As [`Disk::publish`]; `sync` is what must be durable before the name appears.
    pub fn publish_with(
        &self,
        dir: &Path,
        name: &str,
        bytes: &[u8],
        mode: u32,
        sync: impl Fn(&File) -> std::io::Result<()>,
    ) -> Result<()> {
        let tmp = dir.join(format!("{UNFINISHED}{name}.{}", unique()));
        self.publish_via(&tmp, &dir.join(name), bytes, mode, sync)
    }

    /// As [`Disk::publish_with`], with the temporary name `tmp`.
    pub(crate) fn publish_via(
        &self,
        tmp: &Path,
        path: &Path,
        bytes: &[u8],
        mode: u32,
        sync: impl Fn(&File) -> std::io::Result<()>,
    ) -> Result<()> {
        self.before("create")?;
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .custom_flags(OFlags::NOFOLLOW.bits().cast_signed())
            .open(tmp)
            .at("create", tmp)?;
        if let Some(out) = self.begin("write", bytes.len()) {
            file.write_all(bytes.get(..out).unwrap_or(bytes)).at("write", tmp)?;
            return Err(Error::Crashed);
        }
        // A network filesystem may report a full disk only when the file is closed.
        let written =
            file.write_all(bytes).and_then(|()| sync(&file)).and_then(|()| Ok(nix::unistd::close(file)?));
        if let Err(source) = written {
            // The half-written file is of no use to anybody; that it can't be removed adds nothing to the error.
            let _the_first_error_counts = std::fs::remove_file(tmp);
            return Err(source).at("write", tmp);
        }
        let renamed = self.rename(tmp, path);
        if matches!(renamed, Err(Error::Io { .. })) {
            let _the_first_error_counts = std::fs::remove_file(tmp);
        }
        renamed
    }

    /// Renames; the target is replaced.
    pub fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.before("rename")?;
        std::fs::rename(from, to).at("rename", from)
    }

    /// Makes a symbolic link.
    pub(crate) fn symlink(&self, target: &[u8], path: &Path) -> Result<()> {
        self.before("symlink")?;
        rustix::fs::symlink(target, path).at("create", path)
    }

    /// Makes the names in `dir` durable as they are now.
    pub fn sync_dir(&self, dir: &Path) -> Result<()> {
        self.before("sync_dir")?;
        File::open(dir).and_then(|d| d.sync_all()).at("sync", dir)
    }

    /// Removes a file; that it is gone already is fine.
    pub fn remove(&self, path: &Path) -> Result<()> {
        self.before("remove")?;
        match std::fs::remove_file(path) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(()),
            other => other.at("remove", path),
        }
    }

    /// Removes an entry of any type with all in it; that it is gone already is fine. It follows no link and enters no mount.
    pub fn remove_tree(&self, path: &Path) -> Result<()> {
        self.before("remove_tree")?;
        tree::remove(path)
    }

    /// Removes a user's entry of any type. A directory with content is moved into `aside`, because its owner controls how
    /// long it takes to empty.
    pub fn discard(&self, path: &Path, aside: &Path) -> Result<()> {
        let moved = match self.remove(path) {
            Err(Error::Io { why, .. }) if why.kind() == std::io::ErrorKind::IsADirectory => {
                std::fs::remove_dir(path).or_else(|_| self.rename(path, &aside.join(unique())))
            }
            other => other,
        };
        optional(moved).map(drop)
    }

    /// Makes a directory; false when it was there.
    pub fn make_dir(&self, path: &Path, mode: u32) -> Result<bool> {
        self.before("mkdir")?;
        match std::fs::DirBuilder::new().mode(mode).create(path) {
            Ok(()) => Ok(true),
            Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => Ok(false),
            Err(e) => Err(e).at("make directory", path),
        }
    }

    /// Writes all bytes at an offset of an open file.
    pub fn write_at(&self, file: &File, path: &Path, offset: u64, bytes: &[u8]) -> Result<()> {
        if let Some(out) = self.begin("write_at", bytes.len()) {
            file.write_all_at(bytes.get(..out).unwrap_or(bytes), offset).at("write", path)?;
            return Err(Error::Crashed);
        }
        file.write_all_at(bytes, offset).at("write", path)
    }

    /// Puts the data of an open file on stable storage.
    pub fn sync_data(&self, file: &File, path: &Path) -> Result<()> {
        self.before("sync_data")?;
        file.sync_data().at("sync", path)
    }
}

/// Replaces a file atomically and durably. The umask does not change its mode. An error names `path`, and not the
/// temporary file, so that a repeated failure has the same text.
pub fn publish(path: &Path, bytes: &[u8], mode: u32) -> Result<()> {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name().and_then(|name| name.to_str())) else {
        return Err(std::io::ErrorKind::InvalidFilename).at("write", path);
    };
    let (disk, dir) = (Disk::default(), if dir.as_os_str().is_empty() { Path::new(".") } else { dir });
    let finish =
        |file: &File| file.set_permissions(Permissions::from_mode(mode)).and_then(|()| file.sync_all());
    match disk.publish_with(dir, name, bytes, mode, finish).and_then(|()| disk.sync_dir(dir)) {
        Err(Error::Io { why, .. }) => Err(why).at("write", path),
        other => other,
    }
}

/// The content and the owner of an untrusted file.
#[derive(Debug)]
pub struct Found {
    /// All bytes.
    pub bytes: Vec<u8>,
    /// Owner's uid. In a drop box it does not show who has put the file there.
    pub uid: u32,
    /// Its mode bits.
    pub mode: u32,
    /// Its number of hard links.
    pub links: u64,
    /// Last change of the data, seconds since 1970 by the filesystem's clock.
    pub mtime_s: i64,
}

/// Reads a regular file of at most `max` bytes without following a link or waiting for a fifo's writer.
///
/// # Errors
/// [`Error::Format`] for anything but a regular file and for too long a one; [`Error::Io`] otherwise.
pub fn read_bounded(path: &Path, max: u64) -> Result<Found> {
    let refuse = |reason: String| Error::Format { path: shown(path), reason };
    let opened = OpenOptions::new()
        .read(true)
        .custom_flags((OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY).bits().cast_signed())
        .open(path);
    let file = opened.at("open", path).map_err(|error| match obstacle(path, &error) {
        Some(reason) => refuse(reason.into()),
        None => error,
    })?;
    let meta = file.metadata().at("stat", path)?;
    if !meta.is_file() {
        return Err(refuse("it isn't a regular file".into()));
    }
    if meta.len() > max {
        return Err(refuse(format!("its {} bytes are more than {max}", meta.len())));
    }
    let mut bytes = Vec::with_capacity(usize::try_from(meta.len()).unwrap_or(0));
    // The owner may lengthen it while it is read.
    file.take(max + 1).read_to_end(&mut bytes).at("read", path)?;
    if bytes.len() as u64 > max {
        return Err(refuse(format!("it has more than {max} bytes")));
    }
    Ok(Found { bytes, uid: meta.uid(), mode: meta.mode(), links: meta.nlink(), mtime_s: meta.mtime() })
}

/// Why an entry could not be opened, if the cause is the entry itself and not the reader or the filesystem.
fn obstacle(path: &Path, error: &Error) -> Option<&'static str> {
    if matches!(error, Error::Io { why, .. } if why.kind() == std::io::ErrorKind::WouldBlock) {
        return Some("its owner holds a lease on it");
    }
    if error.is_not_found() || error.is_outage() {
        return None;
    }
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match File::from(rustix::fs::open(path, flags, rustix::fs::Mode::empty()).ok()?).metadata() {
        Ok(entry) if entry.is_symlink() => Some("it is a symbolic link"),
        Ok(entry) => (!entry.is_file()).then_some("it is a socket, a device or a directory"),
        // A user's FUSE mount denies even root.
        Err(why) => {
            (why.kind() == std::io::ErrorKind::PermissionDenied).then_some("a user has mounted over it")
        }
    }
}

/// Turns a missing file into `None`.
pub fn optional<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        other => other.map(Some),
    }
}

/// The finished names in a directory, sorted. Names that aren't UTF-8 are none of ours and left out.
pub fn names(dir: &Path) -> Result<Vec<String>> {
    let mut out = Vec::new();
    for entry in std::fs::read_dir(dir).at("list", dir)? {
        let name = entry.at("list", dir)?.file_name();
        if let Some(name) = name.to_str().filter(|n| !n.starts_with(UNFINISHED)) {
            out.push(name.to_owned());
        }
    }
    out.sort_unstable();
    Ok(out)
}

/// The paths of all entries of a directory.
pub fn paths(dir: &Path) -> Result<Vec<std::path::PathBuf>> {
    std::fs::read_dir(dir)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
        .at("list", dir)
}

/// Removes what a crashed process left unfinished in a directory only this process writes to.
pub fn sweep_unfinished(disk: &Disk, dir: &Path) -> Result<()> {
    sweep_unfinished_if(disk, dir, |_| true)
}

/// The same in a shared directory, for the files whose final names `is_own` accepts.
pub fn sweep_unfinished_if(disk: &Disk, dir: &Path, is_own: impl Fn(&str) -> bool) -> Result<()> {
    for entry in std::fs::read_dir(dir).at("list", dir)? {
        let entry = entry.at("list", dir)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // The three parts of `unique` follow the final name.
        let final_name = name.strip_prefix(UNFINISHED).and_then(|rest| rest.rsplitn(4, '.').last());
        if final_name.is_some_and(&is_own) {
            disk.remove_tree(&entry.path())?;
        }
    }
    Ok(())
}

/// Whether a file is on a FUSE filesystem. Anywhere else the mount's extended attributes have no special meaning.
pub fn is_on_fuse(file: &File) -> rustix::io::Result<bool> {
    const FUSE_SUPER_MAGIC: rustix::fs::FsWord = 0x6573_5546;
    Ok(rustix::fs::fstatfs(file)?.f_type == FUSE_SUPER_MAGIC)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn hostile_files_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let at = |n: &str| dir.path().join(n);
        std::fs::write(at("good"), b"12345").unwrap();
        assert_eq!(read_bounded(&at("good"), 5).unwrap().bytes, b"12345");
        assert!(read_bounded(&at("good"), 4).unwrap_err().to_string().contains("more than 4"));
        std::os::unix::fs::symlink("good", at("link")).unwrap();
        assert!(read_bounded(&at("link"), 9).unwrap_err().to_string().contains("symbolic link"));
        rustix::fs::mknodat(rustix::fs::CWD, at("fifo"), rustix::fs::FileType::Fifo, 0o600.into(), 0)
            .unwrap();
        assert!(read_bounded(&at("fifo"), 9).unwrap_err().to_string().contains("regular"));
        assert!(read_bounded(dir.path(), 9).unwrap_err().to_string().contains("regular"));
        let _listener = std::os::unix::net::UnixListener::bind(at("socket")).unwrap();
        assert!(read_bounded(&at("socket"), 9).unwrap_err().to_string().contains("socket"));
        assert!(read_bounded(&at("none"), 9).unwrap_err().is_not_found());
    }

    #[test]
    fn a_file_with_a_lease_is_refused() {
        const HOLD: &str = "$SIG{IO} = 'IGNORE'; open F, '+<', shift or die; fcntl F, 1024, 1 or die; \
                            syswrite STDOUT, 1; <STDIN>";
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("leased");
        std::fs::write(&path, "x").unwrap();
        let piped = std::process::Stdio::piped;
        let mut perl = std::process::Command::new("perl");
        let mut holder = perl.args(["-e", HOLD]).arg(&path).stdin(piped()).stdout(piped()).spawn().unwrap();
        holder.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let read = read_bounded(&path, 9);
        holder.wait().unwrap();
        assert!(matches!(&read, Err(Error::Format { reason, .. }) if reason.contains("lease")), "{read:?}");
    }

    #[test]
    fn publish_sets_the_exact_mode_and_names_the_target_in_errors() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        publish(&path, b"1", 0o666).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o777, 0o666);
        let below = path.join("b");
        assert!(matches!(publish(&below, b"2", 0o600), Err(Error::Io { path, .. }) if path == below));
    }

    #[test]
    fn each_act_counts_as_progress() {
        let dir = tempfile::tempdir().unwrap();
        let progress = Progress::default();
        let disk = Disk::noting(progress.clone());
        disk.publish(dir.path(), "a", b"1", 0o644).unwrap();
        assert_eq!(progress.count(), 3, "create, write and rename");
        let path = dir.path().join("b");
        let file = File::create(&path).unwrap();
        disk.write_at(&file, &path, 0, b"2").unwrap();
        disk.sync_data(&file, &path).unwrap();
        assert_eq!(progress.count(), 5);
    }

    #[test]
    fn publishing_replaces_in_one_step_and_leaves_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::default();
        disk.publish(dir.path(), "a", b"1", 0o644).unwrap();
        disk.publish(dir.path(), "a", b"2", 0o644).unwrap();
        assert_eq!(names(dir.path()).unwrap(), ["a"]);
        assert_eq!(std::fs::read(dir.path().join("a")).unwrap(), b"2");
    }
}
