//! Compares two snapshots of a volume.
//!
//! A record that differs has changed between them. The history therefore has it for the older snapshot, or for one in
//! between. The diff reads those keys in order, and compares their values in both views.
//!
//! 1. The differences and the new directories turn the older tree into the newer one, also while snapshots in between
//!    are pruned (`snapshots_and_clones_equal_their_copies`).

use std::collections::BTreeSet;

use bytes::Bytes;
use wire::id::{Ino, SnapshotId};
use wire::meta::volume::{
    DiffPage, DiffRequest, Difference, EntryChange, InodeChange, SnapshotRef, VolumeRejection, VolumeReply,
};
use wire::meta::{Attr, FileKind, Name};
use wire::status::{FsError, Status};

use crate::config::{DIFF_RECORDS, PATHS_BYTES};
use crate::error::Error;
use crate::snapshots::replicated::lifecycle::saved_keys;
use crate::snapshots::replicated::queries::{Paths, file};
use crate::store::records::{Entry, Inode, load};
use crate::store::volumes::{deleted, records, visible};
use crate::store::{Read, keys};
use crate::tree::replicated::history::inode_of;
use crate::tree::replicated::view::{View, normalize};
use crate::txn::TxnResult;

/// The tag of a directory entry. It sorts before that of an inode, and all other versioned records sort after both.
const ENTRY: u8 = b'D';
/// The tag of an inode.
const INODE: u8 = b'I';

/// One of the two snapshots.
struct Side<'a> {
    view: View<'a>,
    paths: Paths,
}

impl<'a> Side<'a> {
    fn open(state: &'a dyn Read, snapshot: SnapshotRef) -> TxnResult<Self> {
        Ok(Self { view: View::open(state, snapshot)?, paths: Paths::below(snapshot.volume) })
    }

    fn path(&mut self, ino: Ino) -> Result<Option<Bytes>, Error> {
        self.paths.of(&self.view, ino)
    }

    fn attr(&self, ino: Ino) -> TxnResult<Attr> {
        let mut attr = load::<Inode>(&self.view, &keys::inode(ino))?.ok_or(FsError::Stale)?.attr(ino);
        normalize(&mut attr);
        Ok(attr)
    }

    /// The inode that the entry with this key refers to.
    fn entry(&self, key: &[u8]) -> Result<Option<Ino>, Error> {
        Ok(load::<Entry>(&self.view, key)?.map(|entry| entry.ino))
    }
}

/// A page of differences.
pub fn page(state: &dyn Read, request: &DiffRequest) -> TxnResult<VolumeReply> {
    let [from, to] = [request.from, request.to].map(|id| SnapshotRef { volume: request.volume, id });
    if visible(state, from)?.is_none() || visible(state, to)?.is_none() {
        return Ok(VolumeRejection::NoSnapshot.into());
    }
    if from.id > to.id {
        return Err(FsError::Invalid.into());
    }
    let (mut old, mut new) = (Side::open(state, from)?, Side::open(state, to)?);
    let changed = changed_keys(state, request)?;
    let mut next = changed.last().filter(|_| changed.len() == DIFF_RECORDS).cloned();
    let (mut differences, mut bytes) = (Vec::new(), 0);
    for key in changed {
        let difference = match key.first() {
            Some(&ENTRY) => compare_entry(&mut old, &mut new, &key)?.map(Difference::Entry),
            _ => compare_inode(&mut old, &mut new, inode_of(&key))?.map(Difference::Inode),
        };
        bytes += difference.as_ref().map_or(0, path_bytes);
        differences.extend(difference);
        if bytes > PATHS_BYTES {
            next = Some(key);
            break;
        }
    }
    Ok(VolumeReply::Diff(DiffPage { differences, next }))
}

/// The snapshots of a volume that can have history. One that is being pruned has history, but no record.
pub(super) fn with_history(state: &dyn Read, volume: Ino) -> Result<BTreeSet<SnapshotId>, Error> {
    let recorded = records(state, volume)?.into_iter().map(|stored| stored.info.id);
    let pruned = deleted(state)?.into_iter().filter(|(_, snapshot)| snapshot.volume == volume);
    Ok(recorded.chain(pruned.map(|(_, snapshot)| snapshot.id)).collect())
}

/// The first entries and inodes after the cursor that have changed between the two snapshots.
fn changed_keys(state: &dyn Read, request: &DiffRequest) -> Result<BTreeSet<Bytes>, Error> {
    let snapshots = with_history(state, request.volume)?;
    let mut changed = BTreeSet::new();
    for id in snapshots.range(request.from..request.to) {
        let saved = saved_keys(state, *id, &request.cursor, DIFF_RECORDS)?;
        changed.extend(saved.into_iter().filter(|key| matches!(key.first(), Some(&ENTRY | &INODE))));
        while changed.len() > DIFF_RECORDS {
            changed.pop_last();
        }
    }
    Ok(changed)
}

fn compare_entry(old: &mut Side<'_>, new: &mut Side<'_>, key: &[u8]) -> TxnResult<Option<EntryChange>> {
    let (dir, before, after) = (inode_of(key), old.entry(key)?, new.entry(key)?);
    if before == after {
        return Ok(None);
    }
    let Some(old_dir_path) = old.path(dir)? else { return Ok(None) };
    Ok(Some(EntryChange {
        dir,
        old_dir_path,
        new_dir_path: new.path(dir)?,
        name: Name::new(keys::rest(key).to_vec()).map_err(|_| Status::Malformed)?,
        before: before.map(|ino| old.attr(ino)).transpose()?,
        after: after.map(|ino| new.attr(ino)).transpose()?,
        is_new: after.map(|ino| old.path(ino)).transpose()?.is_some_and(|old_path| old_path.is_none()),
    }))
}

fn compare_inode(old: &mut Side<'_>, new: &mut Side<'_>, ino: Ino) -> TxnResult<Option<InodeChange>> {
    let (Some(old_path), Some(new_path)) = (old.path(ino)?, new.path(ino)?) else { return Ok(None) };
    let (before, after) = (old.attr(ino)?, new.attr(ino)?);
    // A conversion or a clone can change where the data is, and nothing else.
    if before == (Attr { layout: before.layout, written: before.written, ..after.clone() }) {
        return Ok(None);
    }
    let has_new_data = before.kind == FileKind::File && {
        let (was, is) = (file(&old.view, ino)?, file(&new.view, ino)?);
        let has_chunks = before.size > 0 && was.inline.is_none();
        before.size != after.size || was.inline != is.inline || (has_chunks && was.layers != is.layers)
    };
    Ok(Some(InodeChange { old_path, new_path, before, after, has_new_data }))
}

fn path_bytes(difference: &Difference) -> usize {
    match difference {
        Difference::Entry(entry) => {
            entry.old_dir_path.len() + entry.new_dir_path.as_ref().map_or(0, Bytes::len)
        }
        Difference::Inode(inode) => inode.old_path.len() + inode.new_path.len(),
    }
}
