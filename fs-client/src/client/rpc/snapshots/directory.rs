//! The directories that list a live directory in each snapshot. The namespace stores no such directory.
//!
//! 1. No lease covers their entries, so every lookup asks the namespace (`tests`:
//!    `snapshot_names_are_coherent_between_mounts`).

use std::collections::HashSet;

use futures_util::future::try_join_all;
use tokio::time::Instant;
use wire::id::{DirCookie, Ino, SnapshotId};
use wire::layout::FileLayout;
use wire::meta::volume::{SnapshotInfo, VolumeInfo, VolumeReply, VolumeRequest};
use wire::meta::{Attr, DirEntry, FileKind, FsReply, FsRequest, Name};
use wire::status::FsError;
use wire::version::Added;

use super::super::Rpc;
use super::search::{Search, is_denied};
use super::{SnapshotDir, Style, cache};
use crate::error::Error;

/// The unlisted name of the raw directory in `.snapshots`.
pub(crate) const RAW_NAME: &[u8] = b".raw";
/// The unlisted name of the directory in `.snapshots` that names the snapshots by their times.
const TIMES_NAME: &[u8] = b".times";
/// The form of those names. It is the default of Samba's `shadow_copy2`.
const TIME_FORMAT: &str = "@GMT-%Y.%m.%d-%H.%M.%S";
/// The most snapshots that one listing queries at a time.
pub(crate) const MAX_PARALLEL_SNAPSHOTS: usize = 32;

/// A live directory, as the last lookup of its `.snapshots` has found it.
#[derive(Debug, Clone, Copy)]
pub(super) struct LiveDir {
    volume: Ino,
    uid: u32,
    gid: u32,
}

/// An entry of a snapshot directory.
#[derive(Debug, PartialEq, Eq)]
struct Entry {
    name: Name,
    id: SnapshotId,
}

/// The entries for a list of snapshots, oldest first. Of two snapshots with the same time, the newer one has the entry.
fn entries_of(snapshots: Vec<SnapshotInfo>, style: Style) -> Vec<Entry> {
    let named = |info: SnapshotInfo| {
        if style != Style::Times {
            return Some(Entry { name: info.name, id: info.id });
        }
        let time = jiff::Timestamp::from_second(info.at.secs).ok()?;
        Some(Entry { name: Name::new(time.strftime(TIME_FORMAT).to_string()).ok()?, id: info.id })
    };
    let mut seen = HashSet::new();
    let mut entries: Vec<Entry> = snapshots.into_iter().rev().filter_map(named).collect();
    entries.retain(|entry| seen.insert(entry.name.clone()));
    entries.reverse();
    entries
}

impl Rpc {
    /// Records the volume and the owner of a live directory, before a reply that has its snapshot directory.
    pub(crate) fn note_live_dir(&self, live: &Attr, volume: Ino) {
        cache(&self.snapshots.live_dirs, live.ino, LiveDir { volume, uid: live.uid, gid: live.gid });
    }

    /// The volume that contains a live inode, if there is one and the client may know it.
    pub(crate) async fn find_volume(&self, ino: Ino, deadline: Instant) -> Result<Option<VolumeInfo>, Error> {
        match self.ask_about_volumes(VolumeRequest::Find { ino }, deadline).await {
            Ok(VolumeReply::Volume(info)) => Ok(Some(info)),
            Ok(VolumeReply::Rejected(_)) => Ok(None),
            Ok(_) => Err(Error::unexpected("the namespace", "a volume")),
            Err(error) if is_denied(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The volume whose snapshots a directory lists. If that is gone, this is the live directory, which has none.
    pub(crate) async fn listed_volume(&self, dir: SnapshotDir, deadline: Instant) -> Result<Ino, Error> {
        let known = self.snapshots.live_dirs.lock().get(&dir.live).copied();
        match known {
            Some(live) => Ok(live.volume),
            None => Ok(self.find_volume(dir.live, deadline).await?.map_or(dir.live, |volume| volume.root)),
        }
    }

    /// The attributes of a snapshot directory. Its times are always the present, so that no program caches a listing.
    pub(crate) fn snapshot_dir_attr(&self, dir: SnapshotDir) -> Attr {
        // The kernel passes a change of attributes on to the mount only for the owner.
        let owner = self.snapshots.live_dirs.lock().get(&dir.live).copied();
        let owner = owner.filter(|live| dir.style == Style::Names && live.volume != dir.live);
        let now = self.clock.now();
        Attr {
            ino: dir.ino(),
            kind: FileKind::Directory,
            mode: match dir.style {
                // A mount checks by itself who may take or delete a snapshot.
                Style::Names => 0o777,
                Style::Raw => 0o700,
                Style::Times => 0o555,
            },
            // Programs take this for an unknown number of subdirectories.
            nlink: 1,
            uid: owner.map_or(0, |live| live.uid),
            gid: owner.map_or(0, |live| live.gid),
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
            changes: Default::default(),
        }
    }

    pub(super) async fn call_snapshot_dir(
        &self,
        dir: SnapshotDir,
        request: &FsRequest,
        deadline: Instant,
    ) -> Result<FsReply, Error> {
        use FsRequest as F;
        let in_style = |style| Ok(FsReply::Attr(self.snapshot_dir_attr(SnapshotDir { style, ..dir })));
        let is_outer = dir.style == Style::Names;
        match request {
            F::GetAttr { .. } => in_style(dir.style),
            F::Lookup { name, .. } if is_outer && name.as_bytes() == RAW_NAME => in_style(Style::Raw),
            F::Lookup { name, .. } if is_outer && name.as_bytes() == TIMES_NAME => in_style(Style::Times),
            F::Lookup { name, .. } => self.look_up_snapshot(dir, name, deadline).await.map(FsReply::Attr),
            F::LookupParent { .. } if !is_outer => in_style(Style::Names),
            F::LookupParent { .. } => self.ask_live(F::GetAttr { ino: dir.live }, deadline).await,
            F::ReadDir { after, max, with_attrs, .. } => {
                self.read_snapshot_dir(dir, (*after, *max, *with_attrs), deadline).await
            }
            F::GetXattr { .. } => Err(FsError::NoAttribute.into()),
            F::ListXattr { .. } => Ok(FsReply::Names(Vec::new())),
            F::StatFsAt { .. } => self.ask_live(F::StatFsAt { ino: dir.live }, deadline).await,
            _ => Err(FsError::NotSupported.into()),
        }
    }

    /// Rule 1. A snapshot keeps its name, so the last listing is right about each snapshot that still exists. A newer
    /// snapshot can take over a time.
    async fn look_up_snapshot(
        &self,
        dir: SnapshotDir,
        name: &Name,
        deadline: Instant,
    ) -> Result<Attr, Error> {
        let volume = self.listed_volume(dir, deadline).await?;
        let search = Search::new(self, dir, volume, deadline);
        let listed = self.snapshots.names.lock().get(&volume).and_then(|names| names.get(name).copied());
        let listed = listed.filter(|_| dir.style != Style::Times);
        if let Some(id) = listed
            && let Some(top) = search.top(id).await?
        {
            return Ok(top);
        }
        let entries = entries_of(self.list_snapshots(volume, deadline).await?, dir.style);
        let found = entries.into_iter().find(|entry| entry.name == *name && Some(entry.id) != listed);
        search.top(found.ok_or(FsError::NotFound)?.id).await?.ok_or(FsError::NotFound.into())
    }

    /// A page of the snapshots that have the directory, oldest first. The cookie of each is its number.
    async fn read_snapshot_dir(
        &self,
        dir: SnapshotDir,
        (after, max, with_attrs): (DirCookie, u32, bool),
        deadline: Instant,
    ) -> Result<FsReply, Error> {
        let volume = self.listed_volume(dir, deadline).await?;
        let search = Search::new(self, dir, volume, deadline);
        let mut listed = entries_of(self.list_snapshots(volume, deadline).await?, dir.style);
        listed.retain(|entry| entry.id.0 > after.0);
        let mut entries: Vec<DirEntry> = Vec::new();
        for batch in listed.chunks(MAX_PARALLEL_SNAPSHOTS) {
            let searches: Vec<_> =
                batch.iter().map(|entry| search.entry(&entry.name, entry.id, with_attrs)).collect();
            entries.extend(try_join_all(searches).await?.into_iter().flatten());
            if entries.len() > max as usize {
                entries.truncate(max as usize);
                return Ok(FsReply::Entries { entries, end: false });
            }
        }
        Ok(FsReply::Entries { entries, end: true })
    }

    async fn ask_about_volumes(
        &self,
        request: VolumeRequest,
        deadline: Instant,
    ) -> Result<VolumeReply, Error> {
        match self.ask_live(FsRequest::Volume(Added(Box::new(request))), deadline).await? {
            FsReply::Volume(Added(reply)) => Ok(*reply),
            _ => Err(Error::unexpected("the namespace", "a reply about volumes")),
        }
    }

    /// Lists the snapshots of a volume, and drops the numbers of the deleted ones. An ordinary directory has none.
    async fn list_snapshots(&self, volume: Ino, deadline: Instant) -> Result<Vec<SnapshotInfo>, Error> {
        // A snapshot that gets its numbers during the request may be newer than the reply.
        let mut deleted = self.snapshots.numbers.lock().snapshots_of(volume);
        let was_leaderless = self.is_leaderless();
        let snapshots = match self.ask_about_volumes(VolumeRequest::Snapshots { volume }, deadline).await? {
            VolumeReply::Snapshots(snapshots) => snapshots,
            VolumeReply::Rejected(_) => Vec::new(),
            _ => return Err(Error::unexpected("the namespace", "a list of snapshots")),
        };
        // A server without a majority may not know of a new snapshot.
        if !was_leaderless && !self.is_leaderless() {
            snapshots.iter().for_each(|info| _ = deleted.remove(&info.id));
            self.snapshots.numbers.lock().forget(volume, &deleted);
        }
        let names = snapshots.iter().map(|info| (info.name.clone(), info.id)).collect();
        self.snapshots.names.lock().insert(volume, names);
        Ok(snapshots)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::meta::Timestamp;
    use wire::meta::volume::SnapshotKind;

    use super::*;

    #[test]
    fn newer_snapshot_of_a_second_has_its_time() {
        let snapshot = |(id, secs): (u64, i64)| SnapshotInfo {
            id: SnapshotId(id),
            name: Name::new(id.to_string()).unwrap(),
            at: Timestamp { secs, nanos: 0 },
            uid: 0,
            kind: SnapshotKind::Manual,
            holds: Default::default(),
            changed_bytes: 0,
        };
        let snapshots = [(1, 59), (2, 59), (3, 86_400)].map(snapshot).to_vec();
        let expected = [("@GMT-1970.01.01-00.00.59", 2), ("@GMT-1970.01.02-00.00.00", 3)];
        let expected =
            expected.map(|(name, id)| Entry { name: Name::new(name).unwrap(), id: SnapshotId(id) });
        assert_eq!(entries_of(snapshots, Style::Times), expected);
    }
}
