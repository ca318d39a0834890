//! Finds a snapshot that still shows a directory as it is, so that jobs which are submitted together share one.
//!
//! The history has each record that has changed since a snapshot, and a client buffers changes only under a write lease or a
//! delegation. So the search takes time for the changes, and not for the tree.
//!
//! 1. No change below the directory is missed, and none elsewhere counts (`a_snapshot_is_shared_until_its_directory_changes`).

use std::collections::{BTreeMap, BTreeSet};

use wire::id::Ino;
use wire::meta::Timestamp;
use wire::meta::volume::{
    FROZEN_PREFIX, SHARED_FOR, SnapshotInfo, SnapshotRef, Unchanged, VolumeRejection, VolumeReply,
};

use crate::coherence::replicated::delegations;
use crate::snapshots::replicated::diff::with_history;
use crate::snapshots::replicated::lifecycle::saved_keys;
use crate::store::volumes::all_visible;
use crate::store::{Read, keys};
use crate::tree::replicated::history::inode_of;
use crate::tree::replicated::queries::path;
use crate::tree::replicated::subtree::Subtree;
use crate::tree::replicated::view::View;
use crate::tree::replicated::volumes;
use crate::txn::TxnResult;

/// A new snapshot is cheaper than a search through more changes.
const CHANGES_MAX: usize = 4096;

/// Answers [`Unchanged`].
pub fn find(state: &dyn Read, request: &Unchanged, now: Timestamp) -> TxnResult<VolumeReply> {
    let Some(volume) = volumes::of(state, request.dir)? else { return Ok(VolumeRejection::NotVolume.into()) };
    let may_be_shared = |info: &SnapshotInfo| {
        info.uid == request.uid
            && info.name.as_bytes().starts_with(FROZEN_PREFIX.as_bytes())
            && now.since(info.at) < SHARED_FOR
    };
    match all_visible(state, volume)?.into_iter().rfind(may_be_shared) {
        Some(info) if !has_changed(state, SnapshotRef { volume, id: info.id }, request)? => {
            Ok(VolumeReply::Snapshot(info))
        }
        _ => Ok(VolumeRejection::NoSnapshot.into()),
    }
}

fn has_changed(state: &dyn Read, snapshot: SnapshotRef, request: &Unchanged) -> TxnResult<bool> {
    let Unchanged { dir, except, .. } = request;
    let view = View::open(state, snapshot)?;
    if path(&view, *dir, &mut BTreeMap::new())? != path(state, *dir, &mut BTreeMap::new())? {
        return Ok(true);
    }
    let mut changed = BTreeSet::new();
    for id in with_history(state, snapshot.volume)?.range(snapshot.id..) {
        let saved = saved_keys(state, *id, &[], CHANGES_MAX)?;
        if saved.len() == CHANGES_MAX {
            return Ok(true);
        }
        changed.extend(saved.iter().map(|key| inode_of(key)));
    }
    changed.extend(state.all(keys::WRITERS)?.iter().filter_map(|(key, _)| keys::first(key)).map(Ino));
    let delegated = Vec::from_iter(delegations::read(state)?.into_keys());
    for above in Subtree::new(state, snapshot.volume).filter(delegated.iter().copied())? {
        // Its holder may have renamed the directory already.
        if !Subtree::new(state, above).filter([*dir])?.is_empty() {
            return Ok(true);
        }
    }
    changed.extend(delegated);
    changed.retain(|ino| !except.contains(ino));
    Ok(changed.contains(dir) || !Subtree::new(state, *dir).without(except).filter(changed)?.is_empty())
}
