//! Takes, holds and deletes snapshots.
//!
//! ```text
//!         take               delete               the grace passes             no history is left
//!   ───────────> visible ───────────> deleted ─────────────────────> pruned ─────────────────────> gone
//! ```
//!
//! 1. Taking a snapshot writes the same few records for any volume (`snapshot_writes_the_same_records_for_any_tree`).
//! 2. It is refused while a client can change the volume without the namespace
//!    (`snapshot_needs_a_volume_without_writers`).
//! 3. A deleted snapshot keeps its data for the grace. Once it is being pruned, it gets no more history, so pruning
//!    ends however busy the volume is (`snapshots_and_clones_equal_their_copies`).
//! 4. A snapshot with a hold is never deleted (`holds_keep_a_snapshot`).
//! 5. Other users cannot use up the snapshots that root, the owner and the schedule need
//!    (`other_users_leave_snapshots_to_the_owner`).

use bytes::Bytes;
use wire::id::{Ino, SnapshotId};
use wire::meta::Name;
use wire::meta::volume::{
    MAX_HOLDS, MAX_SNAPSHOT_NAME_BYTES, MAX_SNAPSHOTS, NewSnapshot, Period, SnapshotInfo, SnapshotKind,
    SnapshotRef, VolumeRejection, VolumeReply,
};
use wire::status::{FsError, Status};

use crate::coherence::replicated::activity::Activity;
use crate::config::{RESERVED_SNAPSHOTS, SNAPSHOTS_PER_GUEST};
use crate::error::Error;
use crate::snapshots::replicated::rollback;
use crate::store::layers::{Ticket, stack};
use crate::store::volumes::{Snapshot, Volume, all_visible, records, visible, volume};
use crate::store::{Read, keys};
use crate::tree::replicated::inode_numbers::next_number;
use crate::tree::replicated::{history, layers};
use crate::txn::{Txn, TxnResult};

/// The most snapshot records of a volume. Deleted snapshots and held scheduled ones can exceed [`MAX_SNAPSHOTS`].
const MAX_RECORDS: usize = 2 * MAX_SNAPSHOTS;
/// From this many records on, only root, the owner and the schedule take snapshots.
const MAX_RECORDS_FOR_GUESTS: usize = MAX_RECORDS - MAX_SNAPSHOTS / 2;

/// Changes the record of a volume, if it still exists.
pub(super) fn change_volume(txn: &mut Txn<'_>, root: Ino, change: impl FnOnce(&mut Volume)) -> TxnResult<()> {
    let Some(mut volume) = volume(txn, root)? else { return Ok(()) };
    change(&mut volume);
    txn.put(keys::volume(root), &volume)
}

/// Changes the record of a snapshot.
fn put(txn: &mut Txn<'_>, volume: Ino, info: SnapshotInfo, is_deleted: bool) -> TxnResult<()> {
    let key = keys::snapshot(SnapshotRef { volume, id: info.id });
    let stored: Snapshot = txn.load(&key)?.ok_or(FsError::Stale)?;
    txn.put(key, &Snapshot { info, is_deleted, ..stored })
}

/// Stores a snapshot whose holds have changed.
fn put_holds(txn: &mut Txn<'_>, root: Ino, info: SnapshotInfo) -> TxnResult<()> {
    put(txn, root, info, false)?;
    let snapshots = all_visible(txn, root)?;
    let deadline_s =
        snapshots.iter().flat_map(SnapshotInfo::deadlines).map(|(_, deadline_s)| deadline_s).min();
    change_volume(txn, root, |volume| volume.deadline_s = deadline_s)
}

/// The number of snapshots that no schedule has taken.
pub(super) fn count_unscheduled(snapshots: &[SnapshotInfo]) -> usize {
    snapshots.iter().filter(|info| !matches!(info.kind, SnapshotKind::Scheduled(_))).count()
}

/// Why a volume can have no further snapshot of any kind now.
pub(super) fn obstacle(
    state: &dyn Read,
    root: Ino,
    volume: &Volume,
) -> Result<Option<VolumeRejection>, Error> {
    if volume.unchecked_from.is_some() {
        return Ok(Some(VolumeRejection::NotReady));
    }
    let has_deep_file = match volume.deep_file {
        Some(ino) => history::is_deep(state, stack(state, ino)?)?,
        None => false,
    };
    Ok((has_deep_file || records(state, root)?.len() >= MAX_RECORDS).then_some(VolumeRejection::Backlog))
}

/// Invariant 2. The leader pauses the volume, and proposes the command again.
pub(super) fn require_quiet(txn: &Txn<'_>, root: Ino) -> TxnResult<()> {
    if Activity::of(txn, &txn.map, root)?.is_empty() { Ok(()) } else { Err(Status::Busy.into()) }
}

/// Adds a snapshot to a quiet volume.
pub(super) fn add(txn: &mut Txn<'_>, new: &NewSnapshot, kind: SnapshotKind) -> TxnResult<SnapshotInfo> {
    let id = SnapshotId(next_number(txn));
    *txn.counters.last_snapshot = id;
    change_volume(txn, new.volume, |volume| {
        (volume.newest, volume.snapshots) = (Some(id), volume.snapshots + 1);
    })?;
    let holds = new.hold.iter().cloned().collect();
    let info =
        SnapshotInfo { id, name: new.name.clone(), at: txn.at, uid: new.uid, kind, holds, changed_bytes: 0 };
    let session = rollback::next_session(txn, new.volume, kind)?;
    let snapshot = Snapshot { info: info.clone(), is_deleted: false, session };
    txn.put(keys::snapshot(SnapshotRef { volume: new.volume, id }), &snapshot)?;
    put_holds(txn, new.volume, info.clone())?;
    Ok(info)
}

fn is_too_long(name: &Name) -> bool {
    name.as_bytes().len() > MAX_SNAPSHOT_NAME_BYTES
}

/// Takes a snapshot for a client.
pub fn take(txn: &mut Txn<'_>, new: &NewSnapshot) -> TxnResult<VolumeReply> {
    if new.is_temporary && new.hold.is_none() {
        return Err(FsError::Invalid.into());
    }
    if let Some(rejection) = check_new(txn, new)? {
        return Ok(rejection.into());
    }
    require_quiet(txn, new.volume)?;
    let kind = if new.is_temporary { SnapshotKind::Temporary } else { SnapshotKind::Manual };
    add(txn, new, kind).map(VolumeReply::Snapshot)
}

/// Fails with `QuotaExceeded` if the user has [`SNAPSHOTS_PER_GUEST`].
fn check_new(txn: &Txn<'_>, new: &NewSnapshot) -> TxnResult<Option<VolumeRejection>> {
    let Some(volume) = volume(txn, new.volume)? else { return Ok(Some(VolumeRejection::NotVolume)) };
    let snapshots = all_visible(txn, new.volume)?;
    // Invariant 5.
    let is_guest = new.uid != 0 && new.uid != txn.inode(new.volume)?.uid;
    let reserved = volume.schedule().total() + if is_guest { RESERVED_SNAPSHOTS } else { 0 };
    if is_too_long(&new.name) || new.hold.as_ref().is_some_and(is_too_long) {
        Ok(Some(VolumeRejection::NameTooLong))
    } else if new.uid != 0 && Period::claims(new.name.as_bytes()) {
        // A user could otherwise keep the schedule from taking its snapshots.
        Ok(Some(VolumeRejection::ScheduledName))
    } else if snapshots.iter().any(|info| info.name == new.name) {
        Ok(Some(VolumeRejection::NameTaken))
    } else if is_guest && snapshots.iter().filter(|info| info.uid == new.uid).count() >= SNAPSHOTS_PER_GUEST {
        Err(FsError::QuotaExceeded.into())
    } else if count_unscheduled(&snapshots) + reserved >= MAX_SNAPSHOTS {
        Ok(Some(VolumeRejection::TooManySnapshots))
    } else if is_guest && records(txn, new.volume)?.len() >= MAX_RECORDS_FOR_GUESTS {
        Ok(Some(VolumeRejection::Backlog))
    } else {
        Ok(obstacle(txn, new.volume, &volume)?)
    }
}

/// Adds a hold.
pub fn hold(txn: &mut Txn<'_>, snapshot: SnapshotRef, tag: &Name) -> TxnResult<VolumeReply> {
    let Some(mut info) = visible(txn, snapshot)? else { return Ok(VolumeRejection::NoSnapshot.into()) };
    if is_too_long(tag) {
        return Ok(VolumeRejection::NameTooLong.into());
    }
    info.holds.insert(tag.clone());
    if info.holds.len() > MAX_HOLDS {
        return Ok(VolumeRejection::TooManyHolds.into());
    }
    put_holds(txn, snapshot.volume, info).map(|()| VolumeReply::Done)
}

/// Releases a hold. A temporary snapshot ends with its last one.
pub fn release(txn: &mut Txn<'_>, snapshot: SnapshotRef, tag: &Name) -> TxnResult<VolumeReply> {
    let Some(mut info) = visible(txn, snapshot)? else { return Ok(VolumeRejection::NoSnapshot.into()) };
    info.holds.remove(tag);
    let has_ended = info.kind == SnapshotKind::Temporary && info.holds.is_empty();
    put_holds(txn, snapshot.volume, info)?;
    if has_ended { delete(txn, snapshot) } else { Ok(VolumeReply::Done) }
}

/// Hides a snapshot, and begins its grace.
pub fn delete(txn: &mut Txn<'_>, snapshot: SnapshotRef) -> TxnResult<VolumeReply> {
    let Some(info) = visible(txn, snapshot)? else { return Ok(VolumeRejection::NoSnapshot.into()) };
    if let Some(tag) = info.holds.first() {
        return Ok(VolumeRejection::Held(tag.clone()).into());
    }
    put(txn, snapshot.volume, info, true)?;
    change_volume(txn, snapshot.volume, |volume| volume.snapshots = volume.snapshots.saturating_sub(1))?;
    let ticket = layers::new_ticket(txn);
    txn.put(keys::deleted_snapshot(ticket), &snapshot)?;
    Ok(VolumeReply::Done)
}

/// Deletes a snapshot, even if it has holds.
pub(super) fn force_delete(txn: &mut Txn<'_>, volume: Ino, mut info: SnapshotInfo) -> TxnResult<()> {
    let snapshot = SnapshotRef { volume, id: info.id };
    info.holds.clear();
    put_holds(txn, volume, info)?;
    delete(txn, snapshot).map(drop)
}

/// The first `max` keys after `after` for which a snapshot has history.
///
/// # Errors
/// The state cannot be read.
pub fn saved_keys(state: &dyn Read, id: SnapshotId, after: &[u8], max: usize) -> Result<Vec<Bytes>, Error> {
    let from = keys::successor(&keys::history_index(id, after));
    let records = state.page(&from, &keys::after(&keys::history_index(id, &[])), max)?;
    Ok(records.iter().map(|(key, _)| Bytes::copy_from_slice(keys::rest(key))).collect())
}

/// Removes history of the snapshot that was deleted with this ticket. Without keys, it completes the deletion if no
/// history is left.
pub fn prune(txn: &mut Txn<'_>, ticket: Ticket, saved: &[Bytes]) -> TxnResult<()> {
    let Some(snapshot) = txn.load::<SnapshotRef>(&keys::deleted_snapshot(ticket))? else { return Ok(()) };
    let mut others: Vec<SnapshotId> =
        records(txn, snapshot.volume)?.iter().map(|other| other.info.id).collect();
    if let Some(stored) = txn.load::<Snapshot>(&keys::snapshot(snapshot))? {
        rollback::announce_deletion(txn, &stored)?;
        others.retain(|id| *id != snapshot.id);
        txn.delete(keys::snapshot(snapshot));
        change_volume(txn, snapshot.volume, |volume| volume.newest = others.last().copied())?;
    }
    let previous = others.into_iter().rfind(|id| *id < snapshot.id).map(|id| SnapshotRef { id, ..snapshot });
    for key in saved {
        history::prune(txn, (snapshot.id, ticket), previous, key)?;
    }
    if saved.is_empty() && !txn.any(&keys::history_index(snapshot.id, &[]))? {
        txn.delete(keys::deleted_snapshot(ticket));
    }
    Ok(())
}
