//! The directories that list a volume's snapshots. The namespace stores no such directory.
//!
//! 1. No lease covers their entries, so every lookup asks the namespace (`tests`:
//!    `snapshot_names_are_coherent_between_mounts`).

use tokio::time::Instant;
use wire::id::{DirCookie, Ino, SnapshotId};
use wire::layout::FileLayout;
use wire::meta::volume::{SnapshotInfo, SnapshotQuery, VolumeReply, VolumeRequest};
use wire::meta::{Attr, DirEntry, FileKind, FsReply, FsRequest, Name};
use wire::status::FsError;
use wire::version::Added;

use super::super::Rpc;
use super::{Origin, SnapshotDir};
use crate::error::Error;
use crate::locked;

/// The unlisted name of the raw directory in `.snapshots`.
pub(crate) const RAW_NAME: &[u8] = b".raw";

fn root_of(dir: SnapshotDir, id: SnapshotId) -> Origin {
    Origin { view: dir.view(id), ino: dir.volume }
}

impl Rpc {
    /// The attributes of a snapshot directory. Its times are always the present, so that no program caches a listing.
    pub(crate) fn snapshot_dir_attr(&self, dir: SnapshotDir) -> Attr {
        let now = self.clock.now();
        Attr {
            ino: dir.ino(),
            kind: FileKind::Directory,
            // A mount checks by itself who may take or delete a snapshot.
            mode: if dir.is_raw { 0o700 } else { 0o777 },
            // Programs take this for an unknown number of subdirectories.
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            size: 0,
            allocated_bytes: 0,
            atime: now,
            mtime: now,
            ctime: now,
            btime: now,
            layout: FileLayout::default(),
            xattrs: 0,
            kept: false,
            layered: false.into(),
            is_volume: false.into(),
            data: Default::default(),
            known_holes: Default::default(),
            written: Default::default(),
        }
    }

    pub(super) async fn call_snapshot_dir(
        &self,
        dir: SnapshotDir,
        request: &FsRequest,
        deadline: Instant,
    ) -> Result<FsReply, Error> {
        use FsRequest as F;
        let with_raw = |is_raw| Ok(FsReply::Attr(self.snapshot_dir_attr(SnapshotDir { is_raw, ..dir })));
        match request {
            F::GetAttr { .. } => with_raw(dir.is_raw),
            F::Lookup { name, .. } if name.as_bytes() == RAW_NAME && !dir.is_raw => with_raw(true),
            F::Lookup { name, .. } => self.look_up_snapshot(dir, name, deadline).await.map(FsReply::Attr),
            F::LookupParent { .. } if dir.is_raw => with_raw(false),
            F::LookupParent { .. } => self.ask_live(F::GetAttr { ino: dir.volume }, deadline).await,
            F::ReadDir { after, max, with_attrs, .. } => {
                self.read_snapshot_dir(dir, (*after, *max, *with_attrs), deadline).await
            }
            F::GetXattr { .. } => Err(FsError::NoAttribute.into()),
            F::ListXattr { .. } => Ok(FsReply::Names(Vec::new())),
            F::StatFsAt { .. } => self.ask_live(F::StatFsAt { ino: dir.volume }, deadline).await,
            _ => Err(FsError::NotSupported.into()),
        }
    }

    /// Rule 1. A snapshot keeps its name, so the last listing is right about each snapshot that still exists.
    async fn look_up_snapshot(
        &self,
        dir: SnapshotDir,
        name: &Name,
        deadline: Instant,
    ) -> Result<Attr, Error> {
        let listed =
            locked(&self.snapshots.names).get(&dir.volume).and_then(|names| names.get(name).copied());
        if let Some(id) = listed
            && let Some(root) = self.root_attr(dir, id, deadline).await?
        {
            return Ok(root);
        }
        let snapshots = self.list_snapshots(dir.volume, deadline).await?;
        let found = snapshots.iter().find(|info| info.name == *name).ok_or(FsError::NotFound)?;
        self.root_attr(dir, found.id, deadline).await?.ok_or(FsError::NotFound.into())
    }

    /// The attributes of a snapshot's root, unless the snapshot is deleted.
    pub(crate) async fn root_attr(
        &self,
        dir: SnapshotDir,
        id: SnapshotId,
        deadline: Instant,
    ) -> Result<Option<Attr>, Error> {
        match self.ask_snapshot(root_of(dir, id), SnapshotQuery::GetAttr, deadline).await {
            Ok(FsReply::Attr(attr)) => Ok(Some(attr)),
            Ok(_) => Err(Error::unexpected("the namespace", "attributes")),
            Err(error) if error.is_gone() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// A page of snapshots, oldest first. The cookie of each is its number.
    async fn read_snapshot_dir(
        &self,
        dir: SnapshotDir,
        (after, max, with_attrs): (DirCookie, u32, bool),
        deadline: Instant,
    ) -> Result<FsReply, Error> {
        let mut entries = Vec::new();
        for SnapshotInfo { id, name, .. } in self.list_snapshots(dir.volume, deadline).await? {
            if id.0 <= after.0 {
                continue;
            }
            if entries.len() >= max as usize {
                return Ok(FsReply::Entries { entries, end: false });
            }
            let attr = if with_attrs { self.root_attr(dir, id, deadline).await? } else { None };
            if attr.is_some() == with_attrs {
                let ino = self.snapshots.number(root_of(dir, id));
                entries.push(DirEntry {
                    name,
                    ino,
                    kind: FileKind::Directory,
                    cookie: DirCookie(id.0),
                    attr,
                });
            }
        }
        Ok(FsReply::Entries { entries, end: true })
    }

    /// Lists the snapshots of a volume, and drops the numbers of the deleted ones. An ordinary directory has none.
    async fn list_snapshots(&self, volume: Ino, deadline: Instant) -> Result<Vec<SnapshotInfo>, Error> {
        // A snapshot that gets its numbers during the request may be newer than the reply.
        let mut deleted = locked(&self.snapshots.numbers).snapshots_of(volume);
        let was_leaderless = self.is_leaderless();
        let request = FsRequest::Volume(Added(Box::new(VolumeRequest::Snapshots { volume })));
        let FsReply::Volume(Added(reply)) = self.ask_live(request, deadline).await? else {
            return Err(Error::unexpected("the namespace", "a reply about volumes"));
        };
        let snapshots = match *reply {
            VolumeReply::Snapshots(snapshots) => snapshots,
            VolumeReply::Rejected(_) => Vec::new(),
            _ => return Err(Error::unexpected("the namespace", "a list of snapshots")),
        };
        // A server without a majority may not know of a new snapshot.
        if !was_leaderless && !self.is_leaderless() {
            snapshots.iter().for_each(|info| _ = deleted.remove(&info.id));
            locked(&self.snapshots.numbers).forget(volume, &deleted);
        }
        let names = snapshots.iter().map(|info| (info.name.clone(), info.id)).collect();
        locked(&self.snapshots.names).insert(volume, names);
        Ok(snapshots)
    }
}
