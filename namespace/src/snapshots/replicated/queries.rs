//! Lists volumes and snapshots, and answers the queries of a snapshot. The state must not change during a query.

use std::collections::BTreeMap;

use bytes::Bytes;
use wire::id::{DirCookie, Ino};
use wire::meta::volume::{
    LateHold, MAX_VOLUMES, SnapshotQuery, SnapshotRead, SnapshotStatus, VolumeInfo, VolumeRejection,
    VolumeReply, VolumeRequest,
};
use wire::meta::{FileState, FsReply, FsRequest, MAX_DIR_ENTRIES, Timestamp};
use wire::status::{FsError, Status};

use crate::config::PATHS_BYTES;
use crate::error::Error;
use crate::snapshots::replicated::{diff, schedules, sharing, space};
use crate::store::jobs::{self, JobKey, Queue};
use crate::store::layers::holes_of;
use crate::store::records::{BackLink, InlineRecord, Listed, load};
use crate::store::volumes::{Volume, all_visible, deleted, listing, volume, volumes};
use crate::store::{Read, keys};
use crate::tree::replicated::view::{View, normalize};
use crate::tree::replicated::volumes::of as volume_of;
use crate::tree::replicated::{files, flags, queries};
use crate::txn::TxnResult;

/// The most volumes in a page.
const VOLUME_PAGE: usize = 256;
/// The status names a volume whose scheduled snapshot is later than this many seconds.
const OVERDUE_S: u64 = 300;
/// The most overdue volumes that the status names.
const MAX_OVERDUE: usize = 16;
/// The most late holds that the status names.
const MAX_LATE_HOLDS: usize = 64;
/// The status counts the merges up to this number.
const MAX_COUNTED_MERGES: usize = 10_000;
/// A longer path in a snapshot is shortened, so that its reply fits into a message. It then still has more components than
/// backups and mirrors copy, and they report it (`diff_of_a_very_long_path_fits_into_a_message`).
const MAX_PATH_BYTES: usize = 128 << 10;

/// The path of an inode, or an empty one if it is unknown.
pub(super) fn path_of(state: &dyn Read, ino: Ino) -> Result<Bytes, Error> {
    Ok(queries::path(state, ino, &mut BTreeMap::new())?.unwrap_or_default().into())
}

fn overdue_s(state: &dyn Read, root: Ino, volume: &Volume, now: Timestamp) -> Result<u64, Error> {
    let due = schedules::due(state, root, volume, now)?;
    let late = due.iter().map(|(_, rule)| now.secs.saturating_sub(rule.due_s)).max();
    Ok(late.and_then(|late| u64::try_from(late).ok()).unwrap_or_default())
}

/// A volume as clients see it.
pub(super) fn describe(
    state: &dyn Read,
    root: Ino,
    volume: &Volume,
    now: Timestamp,
) -> Result<VolumeInfo, Error> {
    Ok(VolumeInfo {
        root,
        path: path_of(state, root)?,
        is_ready: volume.unchecked_from.is_none(),
        schedule: volume.schedule(),
        frees_early: volume.frees_early,
        snapshots: volume.snapshots,
        overdue_s: overdue_s(state, root, volume, now)?,
        is_name_free: volume.is_name_free,
    })
}

/// Answers a request about volumes that changes nothing.
pub fn query(state: &dyn Read, request: &VolumeRequest, now: Timestamp) -> TxnResult<VolumeReply> {
    match request {
        VolumeRequest::Find { ino } => {
            let Some(root) = volume_of(state, *ino)? else { return Ok(VolumeRejection::NotVolume.into()) };
            let found = volume(state, root)?.ok_or(FsError::Stale)?;
            Ok(VolumeReply::Volume(describe(state, root, &found, now)?))
        }
        VolumeRequest::List { after } => Ok(VolumeReply::Volumes(list(state, *after, now)?)),
        VolumeRequest::Snapshots { volume: root } => match volume(state, *root)? {
            Some(_) => Ok(VolumeReply::Snapshots(listing(state, *root)?)),
            None => Ok(VolumeRejection::NotVolume.into()),
        },
        VolumeRequest::Diff(request) => diff::page(state, request),
        VolumeRequest::Unchanged(request) => sharing::find(state, &request.0, now),
        VolumeRequest::Families(request) => space::page(state, &request.0),
        _ => Err(Status::Malformed.into()),
    }
}

fn list(state: &dyn Read, after: Ino, now: Timestamp) -> Result<Vec<VolumeInfo>, Error> {
    let (mut page, mut bytes) = (Vec::new(), 0);
    for (root, volume) in volumes(state, after, VOLUME_PAGE)? {
        let info = describe(state, root, &volume, now)?;
        bytes += info.path.len();
        page.push(info);
        if bytes > PATHS_BYTES {
            break;
        }
    }
    Ok(page)
}

/// The status, without the workers, which only the leader knows.
///
/// # Errors
/// The state cannot be read.
pub fn status(state: &dyn Read, now: Timestamp) -> Result<SnapshotStatus, Error> {
    let merges =
        jobs::page(state, JobKey { queue: Queue::Merges, number: 0 }, MAX_COUNTED_MERGES)?.len() as u64;
    let mut status =
        SnapshotStatus { merges, deleting: deleted(state)?.len() as u64, ..SnapshotStatus::default() };
    for (root, volume) in volumes(state, Ino(0), MAX_VOLUMES)? {
        status.volumes += 1;
        status.snapshots += u64::from(volume.snapshots);
        if overdue_s(state, root, &volume, now)? > OVERDUE_S && status.overdue.len() < MAX_OVERDUE {
            status.overdue.push(describe(state, root, &volume, now)?);
        }
        let left = MAX_LATE_HOLDS - status.late_holds.len();
        if left > 0 && volume.deadline_s.is_some_and(|deadline_s| deadline_s < now.secs) {
            status.late_holds.extend(late_holds(state, root, now)?.into_iter().take(left));
        }
    }
    Ok(status)
}

fn late_holds(state: &dyn Read, root: Ino, now: Timestamp) -> Result<Vec<LateHold>, Error> {
    let (path, mut late) = (path_of(state, root)?, Vec::new());
    for info in all_visible(state, root)? {
        let tags = info.deadlines().filter(|(_, deadline_s)| *deadline_s < now.secs);
        let age_s = now.secs.abs_diff(info.at.secs);
        late.extend(tags.map(|(tag, _)| LateHold { path: path.clone(), tag: tag.clone(), age_s }));
    }
    Ok(late)
}

/// Answers a query of a snapshot, except the request for a grant.
pub fn read(state: &dyn Read, read: &SnapshotRead) -> TxnResult<FsReply> {
    let (ino, root) = (read.ino, read.snapshot.volume);
    let view = View::with_inode(state, read.snapshot, ino)?;
    let mut reply = match read.query {
        SnapshotQuery::Layers => FsReply::File(Box::new(file(&view, ino)?)),
        SnapshotQuery::Paths { skip } => FsReply::Names(all_paths(&view, root, ino, skip as usize)?),
        SnapshotQuery::LookupParent if ino == root => queries::query(&view, &FsRequest::GetAttr { ino })?,
        _ => queries::query(&view, &read.as_live())?,
    };
    match &mut reply {
        FsReply::Attr(attr) => normalize(attr),
        FsReply::File(file) => normalize(&mut file.attr),
        FsReply::Entries { entries, .. } => {
            entries.iter_mut().filter_map(|entry| entry.attr.as_mut()).for_each(normalize);
        }
        _ => {}
    }
    Ok(reply)
}

/// The state of a regular file in a snapshot. It has no lease, and its versions never change.
pub(super) fn file(view: &View<'_>, ino: Ino) -> TxnResult<FileState> {
    let inode = files::regular(view, ino)?;
    let stored: Option<InlineRecord> =
        if inode.is_inline() { load(view, &keys::inline_data(ino))? } else { None };
    let layers = view.layers(ino, &inode)?;
    Ok(FileState {
        inline: inode.is_inline().then(|| stored.map(|stored| stored.bytes).unwrap_or_default()),
        flags: flags::of(view, ino, &inode)?,
        holes: holes_of(view, &layers)?.into(),
        layers: layers.into(),
        ..FileState::of(inode.attr(ino))
    })
}

/// Finds paths that begin at a volume's root.
pub(super) struct Paths(BTreeMap<Ino, Option<Vec<u8>>>);

impl Paths {
    pub(super) fn below(root: Ino) -> Self {
        Self(BTreeMap::from([(root, Some(Vec::new()))]))
    }

    /// The path of an inode of the volume. `None` if the snapshot does not have it.
    pub(super) fn of(&mut self, view: &View<'_>, ino: Ino) -> Result<Option<Bytes>, Error> {
        let Some(mut path) = queries::path(view, ino, &mut self.0)? else { return Ok(None) };
        if let Some(start) = path.get(..=MAX_PATH_BYTES) {
            path.truncate(start.iter().rposition(|byte| *byte == b'/').unwrap_or_default());
        }
        Ok(Some(path.into()))
    }
}

/// A page of the paths of all links of an inode.
fn all_paths(view: &View<'_>, root: Ino, ino: Ino, skip: usize) -> TxnResult<Vec<Bytes>> {
    if ino == root {
        return Ok(if skip == 0 { vec![Bytes::new()] } else { Vec::new() });
    }
    let prefix = keys::other_back_links(ino);
    let others = view.page(&prefix, &keys::after(&prefix), skip.saturating_add(MAX_DIR_ENTRIES as usize))?;
    let others = others.iter().filter_map(|(key, _)| {
        Some(BackLink { parent: Ino(keys::second(key)?), cookie: DirCookie(keys::third(key)?) })
    });
    let (mut paths, mut page, mut bytes) = (Paths::below(root), Vec::new(), 0);
    for link in load::<BackLink>(view, &keys::back_link(ino))?.into_iter().chain(others).skip(skip) {
        let listed: Listed = load(view, &keys::listed(link.parent, link.cookie))?.ok_or(FsError::Stale)?;
        let dir = paths.of(view, link.parent)?.ok_or(FsError::Stale)?;
        let path = [&dir[..], b"/", listed.name.as_bytes()].concat();
        bytes += path.len();
        page.push(path.into());
        if bytes > PATHS_BYTES {
            break;
        }
    }
    Ok(page)
}
