//! The change journal: the change events of every directory, written atomically with the changes themselves.
//!
//! 1. An entry is written in the batch of its change or not at all. It gets the next index, which is the same on every
//!    server (`replayed_journal_reproduces_every_listing`, and the invariants of `Machine`).
//! 2. A directory's listing at one index, and the entries after that index, give every later listing
//!    (`replayed_journal_reproduces_every_listing`).
//! 3. The journal exceeds its limits by at most a few hundred entries. A reader of dropped entries learns that they are
//!    lost (`journal_is_truncated_to_its_limits`, `read_outside_the_journal_reports_lost_events`).
//! 4. A rejected change has no entry (`replayed_journal_reproduces_every_listing`).
//! 5. A state without a journal gets one by a command. Otherwise, servers that were upgraded at different positions of
//!    the log would have different journals (`state_without_a_journal_gets_one`).
//! 6. The default limit on the entries grows with the number of inodes (`default_limit_grows_with_the_inodes`).
//!
//! The journal has its own indexes, and does not use those of the Raft log. The log restarts when `recover` rebuilds a
//! cluster from one server, and journal indexes must never go back.

use std::ops::ControlFlow;

use crate::gates::SCALED_UPKEEP;
use wire::id::{Ino, JournalIndex};
use wire::meta::{Change, Changes, FileKind, Journal, JournalLimits, JournalPage, Name, WATCH_NAME, What};
use wire::status::{FsError, Status};

use crate::config::{JOURNAL_AGE_S, JOURNAL_ENTRIES, MAX_JOURNAL_ENTRIES};
use crate::error::Error;
use crate::store::records::{BackLink, Inode, Listed, decode};
use crate::store::{Read, keys};
use crate::txn::{Txn, TxnResult, load};

/// The journal is truncated to its limits once in this many entries.
pub const TRUNCATE_EVERY: u64 = 256;
/// The most entries that one truncation drops. It exceeds [`TRUNCATE_EVERY`], so that a lowered limit is reached.
pub const MAX_TRUNCATED: usize = 1024;
/// By default, a large filesystem retains one entry for this many inodes.
const INODES_PER_ENTRY: u64 = 4;

/// The journal of a new filesystem.
pub fn empty() -> Journal {
    Journal {
        first: JournalIndex(1),
        next: JournalIndex(1),
        max_entries: JOURNAL_ENTRIES,
        max_age_s: JOURNAL_AGE_S,
    }
}

/// The first index of a journal that begins in an existing filesystem. Index 1 stands for all earlier changes, and
/// counts as dropped.
const AFTER_UNKNOWN: JournalIndex = JournalIndex(2);

/// The range and the limits of the journal. In a state that was created without a journal, it has not begun.
///
/// # Errors
/// The state cannot be read.
pub fn read(state: &dyn Read) -> Result<Journal, Error> {
    let not_begun = || Journal { first: JournalIndex(0), next: JournalIndex(0), ..empty() };
    Ok(load(state, keys::JOURNAL)?.unwrap_or_else(not_begun))
}

/// A journal with the limit that applies to it. A stored limit of [`JOURNAL_ENTRIES`] stands for the default.
pub fn with_effective_limit(journal: Journal, inodes: u64, version: u16) -> Journal {
    if version < SCALED_UPKEEP || journal.max_entries != JOURNAL_ENTRIES {
        return journal;
    }
    let max_entries = (inodes / INODES_PER_ENTRY).clamp(JOURNAL_ENTRIES, MAX_JOURNAL_ENTRIES);
    Journal { max_entries, ..journal }
}

fn effective(txn: &Txn<'_>) -> Journal {
    with_effective_limit(txn.journal, txn.counters.inodes, txn.map.version())
}

/// The time of the newest change that the journal retains.
///
/// # Errors
/// The state cannot be read.
pub fn newest_time(state: &dyn Read) -> Result<Option<wire::meta::Timestamp>, Error> {
    let index = read(state)?.newest();
    let Some(dir) = load::<Ino>(state, &keys::journal(index))? else { return Ok(None) };
    Ok(load::<Change>(state, &keys::change(dir, index))?.map(|change| change.at))
}

/// Whether the journal records changes.
pub fn has_begun(journal: &Journal) -> bool {
    journal.next != JournalIndex(0)
}

/// Rejects the reserved name [`WATCH_NAME`].
pub fn check_name(name: &Name) -> Result<(), FsError> {
    if name.as_bytes() == WATCH_NAME { Err(FsError::NotPermitted) } else { Ok(()) }
}

/// Records a change of a directory entry.
pub fn record(
    txn: &mut Txn<'_>,
    dir: Ino,
    name: &Name,
    (ino, kind): (Ino, FileKind),
    what: What,
) -> TxnResult<()> {
    if !has_begun(&txn.journal) {
        return Ok(());
    }
    let index = txn.journal.next;
    txn.journal.next = JournalIndex(index.0 + 1);
    let change = Change { at: txn.at, name: name.clone(), ino, kind, what };
    txn.put(keys::change(dir, index), &change)?;
    txn.put(keys::journal(index), &dir)?;
    txn.effects.changed.push(dir);
    if index.0.is_multiple_of(TRUNCATE_EVERY) { truncate(txn) } else { Ok(()) }
}

/// Records a change of an inode under its newest entry. An inode without entries gets no event.
pub fn record_inode(txn: &mut Txn<'_>, ino: Ino, kind: FileKind, what: What) -> TxnResult<()> {
    let Some(link) = txn.load::<BackLink>(&keys::back_link(ino))? else { return Ok(()) };
    let listed: Option<Listed> = txn.load(&keys::listed(link.parent, link.cookie))?;
    match listed {
        Some(listed) => record(txn, link.parent, &listed.name, (ino, kind), what),
        None => Ok(()),
    }
}

/// Drops the entries beyond the limits, oldest first.
fn truncate(txn: &mut Txn<'_>) -> TxnResult<()> {
    let Journal { first, next, max_entries, max_age_s } = effective(txn);
    let oldest_index = next.0.saturating_sub(max_entries);
    let age_s = i64::try_from(max_age_s).unwrap_or(i64::MAX);
    let oldest_s = txn.at.secs.saturating_sub(age_s);
    let mut dropped = Vec::new();
    let state: &Txn<'_> = txn;
    state.scan(&keys::journal(first), &keys::journal(next), &mut |key, value| {
        let index = JournalIndex(keys::first(key).unwrap_or_default());
        let dir: Ino = decode(key, value)?;
        if index.0 >= oldest_index {
            let change: Option<Change> = load(state, &keys::change(dir, index))?;
            if change.is_some_and(|change| change.at.secs >= oldest_s) {
                return Ok(ControlFlow::Break(()));
            }
        }
        dropped.push((index, dir));
        let more = dropped.len() < MAX_TRUNCATED;
        Ok(if more { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    for (index, dir) in dropped {
        txn.delete(keys::journal(index));
        txn.delete(keys::change(dir, index));
        txn.journal.first = JournalIndex(index.0 + 1);
    }
    Ok(())
}

/// Changes the limits. A journal that has not begun begins here.
pub fn configure(txn: &mut Txn<'_>, change: &JournalLimits) -> TxnResult<Journal> {
    let journal = &mut txn.journal;
    if !has_begun(journal) {
        (journal.first, journal.next) = (AFTER_UNKNOWN, AFTER_UNKNOWN);
    }
    journal.max_entries = change.max_entries.unwrap_or(journal.max_entries);
    journal.max_age_s = change.max_age_s.unwrap_or(journal.max_age_s);
    if !(TRUNCATE_EVERY..=MAX_JOURNAL_ENTRIES).contains(&journal.max_entries) || journal.max_age_s == 0 {
        return Err(Status::Malformed.into());
    }
    truncate(txn)?;
    Ok(effective(txn))
}

/// At most `max` changes of a directory after an index. `state` must not change meanwhile.
///
/// # Errors
/// The inode is not a directory, or the state cannot be read. [`Status::Busy`] until the journal has begun.
pub fn changes(state: &dyn Read, dir: Ino, after: Option<JournalIndex>, max: usize) -> TxnResult<Changes> {
    let journal = read(state)?;
    if !has_begun(&journal) {
        return Err(Status::Busy.into());
    }
    let newest = journal.newest();
    let gone = match load::<Inode>(state, &keys::inode(dir))? {
        Some(inode) if inode.kind != FileKind::Directory => return Err(FsError::NotDirectory.into()),
        Some(inode) => inode.nlink == 0,
        None if after.is_none() => return Err(FsError::Stale.into()),
        // The directory has been freed, but the journal still has its events.
        None => true,
    };
    let mut reply = Changes { changes: Vec::new(), until: newest, lost: false, gone };
    let Some(after) = after else { return Ok(reply) };
    if !journal.covers(after) {
        reply.lost = true;
        return Ok(reply);
    }
    let from = keys::change(dir, JournalIndex(after.0 + 1));
    state.scan(&from, &keys::after(&keys::changes(dir)), &mut |key, value| {
        if reply.changes.len() == max {
            reply.gone = false;
            return Ok(ControlFlow::Break(()));
        }
        let index = JournalIndex(keys::second(key).unwrap_or_default());
        reply.changes.push((index, decode(key, value)?));
        Ok(ControlFlow::Continue(()))
    })?;
    if reply.changes.len() == max
        && let Some((last, _)) = reply.changes.last()
    {
        reply.until = *last;
    }
    Ok(reply)
}

/// The entries of all directories after an index, at most `max`. `state` must not change meanwhile.
///
/// # Errors
/// The state cannot be read.
pub fn page(state: &dyn Read, after: JournalIndex, max: usize) -> Result<JournalPage, Error> {
    let mut page = JournalPage { journal: read(state)?, entries: Vec::new() };
    if !page.journal.covers(after) {
        return Ok(page);
    }
    for index in (after.0 + 1..page.journal.next.0).take(max).map(JournalIndex) {
        let missing =
            || Error::Corrupt { key: format!("journal entry {index}"), detail: "missing".to_owned() };
        let dir: Ino = load(state, &keys::journal(index))?.ok_or_else(missing)?;
        page.entries.push((dir, load(state, &keys::change(dir, index))?.ok_or_else(missing)?));
    }
    Ok(page)
}
