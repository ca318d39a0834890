//! Repairs the counters, the usage records, pending truncations and the change journal.

use std::ops::ControlFlow;

use wire::id::{Ino, JournalIndex};
use wire::status::FsError;

use super::{MAX_AHEAD, Repairs, report, report_without_path};
use crate::command::inconsistency::{CounterCorrection, EntryLink, UsageCorrection};
use crate::config::MAX_JOURNAL_ENTRIES;
use crate::store::records::{PendingTruncation, decode};
use crate::store::{Read, keys};
use crate::tree::replicated::journal::{MAX_TRUNCATED, has_begun};
use crate::tree::replicated::{inode_numbers, usage_recount};
use crate::txn::{Txn, TxnResult};

/// Moves the next inode number beyond `ino`. Bricks keep the chunks of the skipped numbers, as they do for the numbers
/// that a lost state issued.
pub fn next_ino(txn: &mut Txn<'_>, ino: Ino, repairs: &mut Repairs) -> TxnResult<()> {
    let next = txn.counters.next_ino;
    if inode_numbers::repair_map_limit(txn) {
        report_without_path(repairs, format!("the map now allows the issued inode numbers up to {next}"));
    }
    if ino.0 < next || ino.0 - next > MAX_AHEAD {
        return Ok(());
    }
    inode_numbers::skip_past(txn, ino)?;
    report_without_path(repairs, format!("the next inode number is {}, and was {next}", ino.0 + 1));
    Ok(())
}

/// Rebuilds the back links, and recounts the usage of all directories and users. That takes about a second for a million
/// files, during which no other command is applied.
pub fn usage(txn: &mut Txn<'_>, repairs: &mut Repairs) -> TxnResult<()> {
    let differences = usage_recount::differences(txn)?;
    report_recount(repairs, differences.len());
    for (key, value) in differences {
        txn.set(key, value);
    }
    Ok(())
}

fn report_recount(repairs: &mut Repairs, changed: usize) {
    if changed > 0 {
        report_without_path(
            repairs,
            format!("recounted the usage of directories and users: {changed} records changed"),
        );
    }
}

/// Adds or deletes one back link.
pub fn entry_link(txn: &mut Txn<'_>, link: EntryLink, repairs: &mut Repairs) -> TxnResult<()> {
    let EntryLink { ino, parent, .. } = link;
    if usage_recount::restore_link(txn, link)? {
        report(repairs, ino, format!("inode {ino}: corrected its back link to directory {parent}"));
    }
    Ok(())
}

/// Creates, deletes or moves one directory's usage record.
pub fn usage_record(txn: &mut Txn<'_>, ino: Ino, repairs: &mut Repairs) -> TxnResult<()> {
    if usage_recount::restore_record(txn, ino)? {
        report(repairs, ino, format!("inode {ino}: corrected its usage record"));
    }
    Ok(())
}

/// Corrects usage totals, unless another repair has corrected numbers since the scan.
pub fn usage_totals(txn: &mut Txn<'_>, correction: &UsageCorrection, repairs: &mut Repairs) -> TxnResult<()> {
    let seen: u64 = txn.load(keys::TALLIES)?.unwrap_or_default();
    if seen != correction.earlier_corrections {
        return Ok(());
    }
    report_recount(repairs, usage_recount::correct(txn, correction)?);
    txn.put(keys::TALLIES.to_vec(), &seen.wrapping_add(1))
}

/// Deletes a truncation record that is pending on no brick.
pub fn truncation(txn: &mut Txn<'_>, ino: Ino, repairs: &mut Repairs) -> TxnResult<()> {
    let key = keys::pending_truncation(ino);
    if txn.load::<PendingTruncation>(&key)?.is_some_and(|truncation| truncation.pending.is_empty()) {
        txn.delete(key);
        txn.counters.truncations = txn.counters.truncations.saturating_sub(1);
        report_without_path(
            repairs,
            format!("removed a truncation of inode {ino} that was pending on no brick"),
        );
    }
    Ok(())
}

/// Moves the start of the change journal beyond its gaps. Watchers learn that earlier events are lost.
pub fn journal(
    txn: &mut Txn<'_>,
    first: JournalIndex,
    next: JournalIndex,
    repairs: &mut Repairs,
) -> TxnResult<()> {
    let before = txn.journal;
    if !has_begun(&before) || next.0.saturating_sub(before.next.0) > MAX_JOURNAL_ENTRIES {
        return Ok(());
    }
    // The entries that were appended since the scan have no gaps.
    txn.journal.next = before.next.max(next);
    txn.journal.first = before.first.max(first.min(txn.journal.next));
    if txn.journal != before {
        report_without_path(
            repairs,
            format!(
                "the change journal begins at entry {} and continues with entry {}; watchers rescan",
                txn.journal.first, txn.journal.next
            ),
        );
    }
    Ok(())
}

/// Deletes a limited number of entries that precede the start of the change journal.
pub fn old_changes(txn: &mut Txn<'_>, repairs: &mut Repairs) -> TxnResult<()> {
    let mut old = Vec::new();
    txn.scan(&keys::journal(JournalIndex(0)), &keys::journal(txn.journal.first), &mut |key, value| {
        let index = JournalIndex(keys::first(key).unwrap_or_default());
        // An unreadable entry names no directory. The scan finds the directory's record of it separately.
        old.push((index, decode::<Ino>(key, value).ok()));
        Ok(if old.len() < MAX_TRUNCATED { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    if !old.is_empty() {
        report_without_path(
            repairs,
            format!("removed {} entries from before the start of the change journal", old.len()),
        );
    }
    for (index, dir) in old {
        txn.delete(keys::journal(index));
        if let Some(dir) = dir {
            txn.delete(keys::change(dir, index));
        }
    }
    Ok(())
}

/// Deletes a directory's change event that the change journal does not list.
pub fn change(txn: &mut Txn<'_>, dir: Ino, index: JournalIndex, repairs: &mut Repairs) -> TxnResult<()> {
    let of: Option<Ino> = txn.load(&keys::journal(index))?;
    let is_kept = (txn.journal.first..txn.journal.next).contains(&index);
    let key = keys::change(dir, index);
    if (!is_kept || of != Some(dir)) && txn.get(&key)?.is_some() {
        txn.delete(key);
        report_without_path(
            repairs,
            format!("removed event {index} of directory {dir}, which the change journal does not have"),
        );
    }
    Ok(())
}

/// Corrects the object counts, unless another repair has done so since the scan.
pub fn tally(txn: &mut Txn<'_>, tally: &CounterCorrection, repairs: &mut Repairs) -> TxnResult<()> {
    let seen: u64 = txn.load(keys::TALLIES)?.unwrap_or_default();
    if seen != tally.earlier_corrections {
        return Ok(());
    }
    let correct = |counted: u64, by: i64| counted.checked_add_signed(by).ok_or(FsError::Invalid);
    let mut counters = txn.counters.clone();
    counters.inodes = correct(counters.inodes, tally.inodes)?;
    counters.orphans = correct(counters.orphans, tally.orphans)?;
    counters.truncations = correct(counters.truncations, tally.truncations)?;
    for (brick, by) in &tally.pending {
        let count = correct(counters.pending.get(brick).copied().unwrap_or_default(), *by)?;
        counters.pending.insert(*brick, count);
    }
    counters.pending.retain(|_, count| *count > 0);
    if counters == txn.counters {
        return Ok(());
    }
    txn.put(keys::TALLIES.to_vec(), &(seen + 1))?;
    txn.counters = counters;
    report_without_path(
        repairs,
        "corrected the counts of inodes, orphans and pending truncations".to_owned(),
    );
    Ok(())
}
