//! Allocates inode numbers. No number is allocated twice, even after a rollback of the namespace.
//!
//! The cluster map has a limit for inode numbers, which is raised half a block before it is reached. Each new leader
//! continues past that limit, somewhere in the next 2^34 numbers, with a map that no other leader term has.
//!
//! A *lost state* is a state of the namespace that a rollback has discarded. The bricks may still have its files.
//!
//! ```text
//!                backup       lost            after the backup was restored
//!     numbers  ----|-----------|=======skipped=======|------------ ...
//!              next_ino    next_ino            inodes_below of the backup: the next leader starts past it
//!              of the      of the
//!              backup      lost state
//! ```
//!
//! 1. A rolled-back state allocates no number that the lost state allocated
//!    (`undetected_rollback_reuses_no_inode_number`). If the lost state passed the limit of the backup's
//!    map, or had another leader term, the bricks have seen a later map and report it
//!    ([`crate::bricks::replicated::map_history`]; `raised_inode_limit_reveals_a_rollback`,
//!    `rollback_to_before_a_leader_term_is_detected`).
//! 2. Skipped numbers count as lost, so the bricks keep their chunks. Without a rollback there are no such chunks. The
//!    state remembers the last [`MAX_SKIPS`] skips (`list_of_skipped_ranges_is_bounded`).
//! 3. A client uses its reserved numbers in order, and reserves new ones in each leader term. Only a lost state can
//!    have used a number that is still reserved when a term begins, so that number counts as lost too
//!    (`chunks_of_reserved_inodes_survive_a_rollback`).

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use wire::id::{Ino, SessionId};
use wire::meta::ReservedInodes;
use wire::status::Status;

use crate::error::Error;
use crate::store::records::decode;
use crate::store::{Read, keys};
use crate::txn::{Txn, TxnResult, load};

/// The numbers that a lost state may have allocated: a million a second for half a year. The number space allows a
/// million such losses.
pub const LOST_INODES: u64 = 1 << 44;

/// The numbers by which the map's limit is raised. The map changes once for this many inodes.
pub const BLOCK: u64 = 1 << 18;
/// The limit is raised this many numbers early, so that all bricks have the new map long before the old limit is
/// reached.
const LOOKAHEAD: u64 = BLOCK / 2;
/// A leader term starts in one of this many blocks, chosen at random. It thus avoids the numbers of a lost term that
/// followed the same map, even before the bricks report that term.
const FIRST_BLOCKS: u64 = 1 << 16;
/// The most leader terms whose skipped numbers are remembered.
pub const MAX_SKIPS: usize = 1024;
/// The most reserved batches that are remembered as unused when a leader term begins.
pub const MAX_UNUSED: usize = 4096;

/// The first and last number of each range that a lost state may have allocated, in ascending order.
pub type LostInodes = Vec<(Ino, Ino)>;

/// The number for a new inode: the one that [`use_reserved`] has set, or the next free one.
pub fn allocate(txn: &mut Txn<'_>) -> Ino {
    txn.reserved_ino.take().unwrap_or_else(|| Ino(next_number(txn)))
}

/// The next free number. Data numbers, layers, snapshots, merges and tickets take theirs from here too, so a rollback
/// repeats none of them.
pub fn next_number(txn: &mut Txn<'_>) -> u64 {
    let number = txn.counters.next_ino;
    txn.counters.next_ino += 1;
    raise_map_limit(txn);
    number
}

/// Reserves a batch of numbers, which the client uses in order. Numbers that it does not use are never allocated.
pub fn reserve(txn: &mut Txn<'_>, session: SessionId, count: u32) -> TxnResult<ReservedInodes> {
    let first = Ino(txn.counters.next_ino);
    if count > 0 {
        let next = first.0 + u64::from(count);
        txn.counters.next_ino = next;
        txn.put(keys::reserved(Ino(next - 1)), &(first, session))?;
        raise_map_limit(txn);
    }
    Ok(ReservedInodes { first, count })
}

/// The first reserved batch that does not end before `ino`: its next unused number, and its last number.
fn batch(state: &dyn Read, ino: Ino) -> Result<Option<(Ino, Ino)>, Error> {
    let mut found = None;
    state.scan(&keys::reserved(ino), &keys::after(keys::RESERVED), &mut |key, value| {
        let (next, _): (Ino, SessionId) = decode(key, value)?;
        found = keys::first(key).map(|last| (next, Ino(last)));
        Ok(ControlFlow::Break(()))
    })?;
    Ok(found)
}

/// Whether a client has reserved this number, and has not flushed the step that uses it.
///
/// # Errors
/// The state cannot be read.
pub fn is_reserved(state: &dyn Read, ino: Ino) -> Result<bool, Error> {
    Ok(batch(state, ino)?.is_some_and(|(next, _)| next <= ino))
}

/// Records that a client has flushed these numbers. It will not use them again, nor earlier ones of their batches.
pub fn mark_used(txn: &mut Txn<'_>, session: SessionId, mut flushed: BTreeSet<Ino>) -> TxnResult<()> {
    while let Some(ino) = flushed.first().copied() {
        let Some((next, last)) = batch(txn, ino)? else { break };
        let beyond = flushed.split_off(&Ino(last.0.saturating_add(1)));
        match flushed.last().copied() {
            Some(used) if used == last => txn.delete(keys::reserved(last)),
            Some(used) if used >= next => txn.put(keys::reserved(last), &(Ino(used.0 + 1), session))?,
            _ => {}
        }
        flushed = beyond;
    }
    Ok(())
}

/// Drops the reservations of a session that has ended cleanly. Its unused numbers do not count as lost.
pub fn drop_reservations(txn: &mut Txn<'_>, session: SessionId) -> TxnResult<()> {
    for (key, value) in txn.all(keys::RESERVED)? {
        let (_, holder): (Ino, SessionId) = decode(&key, &value)?;
        if holder == session {
            txn.delete(key);
        }
    }
    Ok(())
}

/// Marks all reserved numbers as lost when a leader term begins, because a lost state may have used them.
fn mark_reserved_as_lost(txn: &mut Txn<'_>) -> TxnResult<()> {
    let batches = txn.all(keys::RESERVED)?;
    if batches.is_empty() {
        return Ok(());
    }
    let mut unused: LostInodes = txn.load(keys::LOST_RESERVED)?.unwrap_or_default();
    for (key, value) in batches {
        let (next, _): (Ino, SessionId) = decode(&key, &value)?;
        unused.extend(keys::first(&key).map(|last| (next, Ino(last))));
        txn.delete(key);
    }
    unused.drain(..unused.len().saturating_sub(MAX_UNUSED));
    txn.put(keys::LOST_RESERVED.to_vec(), &unused)
}

/// Makes a reserved number that of the next new inode. Returns false if the inode exists already.
pub fn use_reserved(txn: &mut Txn<'_>, ino: Ino) -> TxnResult<bool> {
    if ino <= Ino::ROOT {
        return Err(Status::Malformed.into());
    }
    if ino.0 >= txn.counters.next_ino {
        // A lost state has reserved the number. The bricks are about to report that state, and allocation then
        // continues past all its numbers.
        return Err(Status::Busy.into());
    }
    let is_new = txn.get(&keys::inode(ino))?.is_none();
    txn.reserved_ino = is_new.then_some(ino);
    if is_new {
        txn.note_new_inode(ino);
    }
    Ok(is_new)
}

/// Raises the map's limit if the next number is near it.
fn raise_map_limit(txn: &mut Txn<'_>) {
    let next = txn.counters.next_ino;
    if next.saturating_add(LOOKAHEAD) >= txn.map.inodes_below {
        txn.change_map().inodes_below = next.saturating_add(BLOCK);
    }
}

/// Starts a leader term: skips all numbers that the map allows, and further blocks as the leader nonce selects.
pub fn begin_term(txn: &mut Txn<'_>, leader_nonce: u64) -> TxnResult<()> {
    mark_reserved_as_lost(txn)?;
    let next = txn.counters.next_ino.max(txn.map.inodes_below) + leader_nonce % FIRST_BLOCKS * BLOCK;
    if next > txn.counters.next_ino {
        skip_to(txn, next)?;
    }
    raise_map_limit(txn);
    Ok(())
}

/// Continues allocation at `next`, and marks the skipped numbers as lost.
pub fn skip_to(txn: &mut Txn<'_>, next: u64) -> TxnResult<()> {
    let first = std::mem::replace(&mut txn.counters.next_ino, next);
    let mut lost = skipped(txn)?;
    match lost.last_mut() {
        // No number was allocated since the last skip.
        Some((_, last)) if last.0 + 1 == first => *last = Ino(next - 1),
        _ => lost.push((Ino(first), Ino(next - 1))),
    }
    // The range of an adopted rollback stays until the administrator frees it.
    let is_skip = |(first, last): &(Ino, Ino)| last.0 - first.0 < LOST_INODES - 1;
    let too_many = lost.iter().filter(|range| is_skip(range)).count().saturating_sub(MAX_SKIPS);
    let oldest: Vec<_> = lost.iter().copied().filter(is_skip).take(too_many).collect();
    lost.retain(|range| !oldest.contains(range));
    txn.put(keys::LOST_INODES.to_vec(), &lost)
}

/// Continues allocation past an inode that exists although its number was not allocated yet.
pub fn skip_past(txn: &mut Txn<'_>, ino: Ino) -> TxnResult<()> {
    let first = std::mem::replace(&mut txn.counters.next_ino, ino.0.saturating_add(1));
    mark_lost(txn, Ino(first), ino)?;
    raise_map_limit(txn);
    Ok(())
}

/// Marks a range as lost. The bricks keep the chunks of its missing inodes until the administrator frees them.
pub fn mark_lost(txn: &mut Txn<'_>, first: Ino, last: Ino) -> TxnResult<()> {
    let mut lost = skipped(txn)?;
    let is_known = lost.iter().any(|(from, to)| *from <= first && last <= *to);
    let singles = lost.iter().filter(|(from, to)| from == to).count();
    // Single numbers may fill only half of the list. The rest is for skips.
    if is_known || (first == last && singles >= MAX_SKIPS / 2) {
        return Ok(());
    }
    lost.push((first, last));
    lost.sort_unstable();
    txn.put(keys::LOST_INODES.to_vec(), &lost)
}

/// Raises the map's limit if allocation has passed it. Returns whether it had.
pub fn repair_map_limit(txn: &mut Txn<'_>) -> bool {
    let exceeds_limit = txn.map.inodes_below != 0 && txn.counters.next_ino > txn.map.inodes_below;
    if exceeds_limit {
        raise_map_limit(txn);
    }
    exceeds_limit
}

/// The numbers that this state has not allocated, but a lost state may have.
fn skipped(state: &dyn Read) -> Result<LostInodes, Error> {
    Ok(load(state, keys::LOST_INODES)?.unwrap_or_default())
}

/// The numbers that a lost state may have allocated or used.
///
/// # Errors
/// The state cannot be read.
pub fn lost(state: &dyn Read) -> Result<LostInodes, Error> {
    let mut lost = skipped(state)?;
    let unused: Option<LostInodes> = load(state, keys::LOST_RESERVED)?;
    if let Some(unused) = unused {
        lost.extend(unused);
        lost.sort_unstable();
    }
    Ok(lost)
}

/// Whether a lost state may have allocated or used this number.
///
/// # Errors
/// The state cannot be read.
pub fn is_lost(state: &dyn Read, ino: Ino) -> Result<bool, Error> {
    Ok(lost(state)?.iter().any(|(first, last)| (*first..=*last).contains(&ino)))
}

/// Forgets the lost numbers, so that the bricks may free their chunks.
pub fn free_lost(txn: &mut Txn<'_>) {
    txn.delete(keys::LOST_INODES.to_vec());
    txn.delete(keys::LOST_RESERVED.to_vec());
}
