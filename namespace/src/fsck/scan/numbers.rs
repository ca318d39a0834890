//! Checks the counters, the cluster map and the change journal.

use std::collections::BTreeMap;

use wire::id::{BrickId, Ino, JournalIndex, SessionId};
use wire::meta::Change;

use super::inodes::Totals;
use super::{Report, each, record};
use crate::command::inconsistency::{CounterCorrection, Inconsistency};
use crate::config::{CHECK_INCONSISTENCIES, MAX_JOURNAL_ENTRIES};
use crate::error::Error;
use crate::fsck::replicated::MAX_AHEAD;
use crate::store::maps::decode_map;
use crate::store::records::{Counters, PendingTruncation, decode};
use crate::store::{Read, keys};
use crate::tree::replicated::journal::{self, MAX_TRUNCATED, has_begun};

/// The correction that turns `counted` into `found`.
fn correction(found: u64, counted: u64) -> i64 {
    let difference = i128::from(found) - i128::from(counted);
    i64::try_from(difference).unwrap_or_default()
}

/// Checks the counters. Returns the next inode number, if the counters are readable.
pub(super) fn counters(
    state: &dyn Read,
    report: &mut Report,
    totals: &Totals,
    highest_named: Ino,
) -> Result<Option<u64>, Error> {
    let mut pending: BTreeMap<BrickId, u64> = BTreeMap::new();
    let mut truncations = 0;
    let mut is_known = true;
    each(state, b"T", |key, value| {
        truncations += 1;
        let Some(truncation) = record::<PendingTruncation>(report, key, value) else {
            is_known = false;
            return Ok(());
        };
        for brick in truncation.pending.keys() {
            *pending.entry(*brick).or_default() += 1;
        }
        report.check_repairable(!truncation.pending.is_empty(), || {
            let ino = Ino(keys::first(key).unwrap_or_default());
            (
                format!("truncation {}: is pending on no brick", key.escape_ascii()),
                Inconsistency::PendingTruncation(ino),
            )
        });
        Ok(())
    })?;
    let counters = state.get(keys::COUNTERS)?;
    let Some(counters) = counters.and_then(|v| record::<Counters>(report, keys::COUNTERS, &v)) else {
        report.add_problem("the counters are missing".to_owned());
        return Ok(None);
    };
    let Totals { orphans, highest } = *totals;
    let counted = (counters.inodes, counters.orphans, counters.truncations);
    let found = (report.inodes, orphans, truncations);
    let is_right = counted == found && counters.pending == pending;
    report.check(counted == found, || {
        format!("counted inodes, orphans and truncations {counted:?}, found {found:?}")
    });
    report.check(counters.pending == pending, || {
        format!("counted pending truncations {:?}, found {pending:?}", counters.pending)
    });
    let seen = match state.get(keys::TALLIES)? {
        Some(value) => record::<u64>(report, keys::TALLIES, &value),
        None => Some(0),
    };
    if !is_right
        && is_known
        && let Some(seen) = seen
    {
        let bricks = pending.keys().chain(counters.pending.keys()).copied();
        let of = |map: &BTreeMap<BrickId, u64>, brick| map.get(&brick).copied().unwrap_or_default();
        let pending =
            bricks.map(|brick| (brick, correction(of(&pending, brick), of(&counters.pending, brick))));
        report.add_inconsistency(Inconsistency::Counters(CounterCorrection {
            earlier_corrections: seen,
            inodes: correction(found.0, counted.0),
            orphans: correction(found.1, counted.1),
            truncations: correction(found.2, counted.2),
            pending: pending.filter(|(_, by)| *by != 0).collect(),
        }));
    }
    report.check(highest.0 < counters.next_ino, || format!("inode {highest} is ahead of its counter"));
    let mut reserved = Ino::default();
    each(state, keys::RESERVED, |key, value| {
        if record::<(Ino, SessionId)>(report, key, value).is_some() {
            reserved = reserved.max(Ino(keys::first(key).unwrap_or_default()));
        }
        Ok(())
    })?;
    report.check(reserved.0 < counters.next_ino, || {
        format!("reserved inode number {reserved} is ahead of its counter")
    });
    let ahead = highest.max(highest_named).max(reserved);
    if ahead.0 >= counters.next_ino && ahead.0 - counters.next_ino <= MAX_AHEAD {
        report.add_inconsistency(Inconsistency::NextIno(ahead));
    } else if highest.0 >= counters.next_ino && highest.0 - counters.next_ino <= MAX_AHEAD {
        report.add_inconsistency(Inconsistency::NextIno(highest));
    }
    Ok(Some(counters.next_ino))
}

/// Checks the cluster map.
pub(super) fn map(state: &dyn Read, report: &mut Report, next_ino: Option<u64>) -> Result<(), Error> {
    match state.get(keys::MAP)?.map(|bytes| decode_map(keys::MAP, &bytes)) {
        None => report.add_problem("the cluster map is missing".to_owned()),
        Some(Err(error)) => report.add_problem(error.to_string()),
        Some(Ok(map)) => {
            let given = next_ino.unwrap_or_default();
            report.check_repairable(map.inodes_below == 0 || given <= map.inodes_below, || {
                (
                    format!(
                        "inode numbers are issued up to {given}, but the map allows them below {}",
                        map.inodes_below
                    ),
                    Inconsistency::NextIno(Ino(given.saturating_sub(1))),
                )
            });
            if let Err(problem) = map.verify() {
                report.add_problem(format!("cluster map: {problem}"));
            }
        }
    }
    Ok(())
}

/// Checks that the change journal has no gaps, and that it agrees with the directories' change events.
pub(super) fn changes(state: &dyn Read, report: &mut Report) -> Result<(), Error> {
    let journal = journal::read(state)?;
    // The journal has no gap from this index on.
    let mut whole = journal.first;
    let mut next = journal.first;
    let mut old = 0usize;
    each(state, b"J", |key, value| {
        let index = JournalIndex(keys::first(key).unwrap_or_default());
        old += usize::from(index < journal.first);
        report.check(index == next, || format!("change journal: found entry {index}, expected {next}"));
        if index != next {
            whole = whole.max(index);
        }
        next = JournalIndex(index.0.saturating_add(1));
        let Some(dir) = record::<Ino>(report, key, value) else {
            whole = whole.max(next);
            return Ok(());
        };
        let change = state.get(&keys::change(dir, index))?;
        let is_there = change.is_some_and(|value| record::<Change>(report, key, &value).is_some());
        report.check(is_there, || format!("change journal: directory {dir} does not have entry {index}"));
        if !is_there {
            whole = whole.max(next);
        }
        Ok(())
    })?;
    report.check(next == journal.next, || {
        format!("change journal: it ends before {next}, but its recorded end is {}", journal.next)
    });
    if next < journal.next {
        whole = journal.next;
    }
    let mut of_dirs = 0;
    let mut strays = Vec::new();
    each(state, b"E", |key, _| {
        of_dirs += 1;
        let dir = Ino(keys::first(key).unwrap_or_default());
        let index = JournalIndex(keys::second(key).unwrap_or_default());
        let of = state.get(&keys::journal(index))?.and_then(|value| decode::<Ino>(key, &value).ok());
        if of != Some(dir) && strays.len() < CHECK_INCONSISTENCIES {
            strays.push((dir, index));
        }
        Ok(())
    })?;
    let entries = journal.next.0.saturating_sub(journal.first.0);
    report.check(of_dirs == entries, || {
        format!("change journal: {entries} entries, {of_dirs} in the directories")
    });
    if !has_begun(&journal) {
        return Ok(());
    }
    let end = next.max(journal.next);
    if (whole > journal.first || end != journal.next) && end.0 - journal.next.0 <= MAX_JOURNAL_ENTRIES {
        report.add_inconsistency(Inconsistency::Journal { first: whole.min(end), next: end });
    }
    for order in 0..u32::try_from(old.div_ceil(MAX_TRUNCATED)).unwrap_or(u32::MAX) {
        report.add_inconsistency(Inconsistency::OldChanges(order));
    }
    for (dir, index) in strays {
        report.add_inconsistency(Inconsistency::Change { dir, index });
    }
    Ok(())
}
