//! Sets the schedule of a volume, and takes and deletes its snapshots.
//!
//! 1. A period gets one snapshot in each interval, whichever leader proposes it. Intervals that pass without a leader
//!    get none (`schedule_takes_one_snapshot_an_interval_and_keeps_the_newest`).
//! 2. A snapshot is deleted only when its period has enough newer ones, so a wrong clock cannot expire them all at once
//!    (the same test).
//! 3. No snapshot is due in the target of a mirror whose run is unfinished, because the volume then mixes two states
//!    of the source (`schedule_waits_for_the_run_of_a_mirror`).

use wire::id::Ino;
use wire::meta::volume::{
    MAX_SNAPSHOTS, NewSnapshot, Period, Schedule, SnapshotKind, SnapshotRef, VolumeRejection, VolumeReply,
};
use wire::meta::{Name, Timestamp};
use wire::status::{FsError, Status};

use crate::error::Error;
use crate::snapshots::replicated::lifecycle;
use crate::store::volumes::{Rule, Volume, all_visible, volume};
use crate::store::{Read, keys};
use crate::txn::{Txn, TxnResult};

/// Replaces a schedule. A new period is due at once.
pub fn set(txn: &mut Txn<'_>, root: Ino, schedule: &Schedule, frees_early: bool) -> TxnResult<VolumeReply> {
    let Some(volume) = volume(txn, root)? else { return Ok(VolumeRejection::NotVolume.into()) };
    if schedule.0.values().any(|keep| *keep == 0) {
        return Err(FsError::Invalid.into());
    }
    if volume.unchecked_from.is_some() {
        return Ok(VolumeRejection::NotReady.into());
    }
    if lifecycle::count_unscheduled(&all_visible(txn, root)?) + schedule.total() > MAX_SNAPSHOTS {
        return Ok(VolumeRejection::TooManySnapshots.into());
    }
    let due_s = |period: &Period| volume.rules.get(period).map_or(txn.at.secs, |rule| rule.due_s);
    let rules = schedule
        .0
        .iter()
        .map(|(period, keep)| (*period, Rule { keep: *keep, due_s: due_s(period) }))
        .collect();
    txn.put(keys::volume(root), &Volume { rules, frees_early: frees_early.into(), ..volume })?;
    Ok(VolumeReply::Done)
}

/// Whether a hold with this tag suspends the schedule, if it is on a snapshot of root. A mirror has such a hold in its
/// target until a run has finished: `mirror:NAME:receiving`, which a deadline can follow.
pub fn suspends(tag: &Name) -> bool {
    let role = tag.as_bytes().split(|byte| *byte == b'@').next().unwrap_or_default();
    role.starts_with(b"mirror:") && role.ends_with(b":receiving")
}

/// The periods whose snapshot is due, each with its rule.
///
/// # Errors
/// The state cannot be read.
pub fn due(
    state: &dyn Read,
    root: Ino,
    volume: &Volume,
    now: Timestamp,
) -> Result<Vec<(Period, Rule)>, Error> {
    let is_due = |(period, rule): &(Period, Rule)| {
        // A due time far ahead was computed by a clock that has been corrected since.
        let wait_s = rule.due_s.saturating_sub(now.secs);
        wait_s <= 0 || wait_s > 2 * period.max_len_s()
    };
    let due = Vec::from_iter(volume.rules.iter().map(|(period, rule)| (*period, *rule)).filter(is_due));
    // Invariant 3.
    let is_suspended = !due.is_empty()
        && all_visible(state, root)?.iter().any(|info| info.uid == 0 && info.holds.iter().any(suspends));
    Ok(if is_suspended { Vec::new() } else { due })
}

/// Takes the snapshots that are due, and deletes those that they replace.
pub fn take_due(txn: &mut Txn<'_>, root: Ino) -> TxnResult<VolumeReply> {
    let Some(volume) = volume(txn, root)? else { return Ok(VolumeReply::Done) };
    let due = due(txn, root, &volume, txn.at)?;
    if due.is_empty() {
        return Ok(VolumeReply::Done);
    }
    if let Some(rejection) = lifecycle::obstacle(txn, root, &volume)? {
        return Ok(rejection.into());
    }
    lifecycle::require_quiet(txn, root)?;
    for (period, rule) in due {
        let name = Name::new(period.snapshot_name(txn.at.secs)).map_err(|_| Status::Malformed)?;
        if all_visible(txn, root)?.iter().all(|info| info.name != name) {
            let new = NewSnapshot { volume: root, name, uid: 0, hold: None, is_temporary: false };
            lifecycle::add(txn, &new, SnapshotKind::Scheduled(period))?;
        }
        let next = Rule { due_s: period.next_s(txn.at.secs), ..rule };
        lifecycle::change_volume(txn, root, |volume| _ = volume.rules.insert(period, next))?;
        expire(txn, root, period, rule.keep)?;
    }
    Ok(VolumeReply::Done)
}

/// Deletes all but the newest `keep` snapshots of a period. One with a hold stays until a later round.
fn expire(txn: &mut Txn<'_>, volume: Ino, period: Period, keep: u16) -> TxnResult<()> {
    let newest_first = all_visible(txn, volume)?.into_iter().rev();
    for info in newest_first.filter(|info| info.kind == SnapshotKind::Scheduled(period)).skip(keep.into()) {
        lifecycle::delete(txn, SnapshotRef { volume, id: info.id })?;
    }
    Ok(())
}
