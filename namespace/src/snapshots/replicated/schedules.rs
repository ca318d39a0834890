//! Sets the schedule of a volume, and takes and deletes its snapshots.
//!
//! 1. A period gets one snapshot in each interval, whichever leader proposes it. Intervals that pass without a leader
//!    get none (`schedule_takes_one_snapshot_an_interval_and_keeps_the_newest`).
//! 2. A snapshot is deleted only when its period has enough newer ones, so a wrong clock cannot expire them all at once
//!    (the same test).

use wire::id::Ino;
use wire::meta::volume::{
    MAX_SNAPSHOTS, NewSnapshot, Period, Schedule, SnapshotKind, SnapshotRef, VolumeRejection, VolumeReply,
};
use wire::meta::{Name, Timestamp};
use wire::status::{FsError, Status};

use crate::snapshots::replicated::lifecycle;
use crate::store::keys;
use crate::store::volumes::{Rule, Volume, all_visible, volume};
use crate::txn::{Txn, TxnResult};

/// Replaces a schedule. A new period is due at once.
pub fn set(txn: &mut Txn<'_>, root: Ino, schedule: &Schedule) -> TxnResult<VolumeReply> {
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
    txn.put(keys::volume(root), &Volume { rules, ..volume })?;
    Ok(VolumeReply::Done)
}

/// The periods whose snapshot is due, each with its rule.
pub fn due(volume: &Volume, now: Timestamp) -> impl Iterator<Item = (Period, Rule)> {
    volume.rules.iter().map(|(period, rule)| (*period, *rule)).filter(move |(period, rule)| {
        // A due time far ahead was computed by a clock that has been corrected since.
        let wait_s = rule.due_s.saturating_sub(now.secs);
        wait_s <= 0 || wait_s > 2 * period.max_len_s()
    })
}

/// Takes the snapshots that are due, and deletes those that they replace.
pub fn take_due(txn: &mut Txn<'_>, root: Ino) -> TxnResult<VolumeReply> {
    let Some(volume) = volume(txn, root)? else { return Ok(VolumeReply::Done) };
    let due: Vec<(Period, Rule)> = due(&volume, txn.at).collect();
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
