//! Numbers of inodes: each is given once, also by states that were lost.
//!
//! The map says below which number inodes may be given, and is changed half a block before that is reached. Whoever begins to lead
//! goes on behind that block, somewhere in the 2^34 numbers that follow, by a map that no other reign has.
//!
//! ```text
//!                backup       lost            after the backup was put back
//!     numbers  ----|-----------|=======skipped=======|------------ ...
//!              next_ino    next_ino            inodes_below as of the backup: the next leader begins behind it
//!              of the      of what
//!              backup      was lost
//! ```
//!
//! 1. A state that was set back gives no number that the lost one gave (`a_state_set_back_beneath_one_map_gives_no_number_again`). If
//!    the lost one had come further than its map of the backup allowed, or another reign had begun, bricks have seen its next map, and
//!    tell ([`crate::bricks::replicated::map_history`]; `a_state_that_gave_more_than_its_map_allowed_had_another_map`, `a_state_set_back_to_before_a_reign_is_told`).
//! 2. Numbers that were skipped are as those of lost states: what bricks have of them is kept. Nobody has anything of them where nothing
//!    was lost. Of the last [`MOST_SKIPS`] times this is remembered (`skips_are_remembered_for_long_and_not_for_ever`).
//! 3. Mounts use what they were given ahead in its order, and get new numbers when another reign begins. So what they had not used when it began
//!    they may have used in a lost state only, and it is as what was skipped (`what_was_made_with_numbers_given_ahead_is_kept`).

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use wire::id::{Ino, SessionId};
use wire::meta::Numbers;
use wire::status::Status;

use crate::error::Error;
use crate::store::records::decode;
use crate::store::{Read, keys};
use crate::txn::{Do, Txn, load};

/// Inodes they may have given: a million a second for half a year. There is room for a million such losses.
pub const LOST_INODES: u64 = 1 << 44;

/// Numbers that a map allows: one change of the map for so many inodes.
pub const BLOCK: u64 = 1 << 18;
/// How far ahead of its end the next block is allowed: all bricks have seen the map long before so many inodes were made.
const AHEAD: u64 = BLOCK / 2;
/// A reign begins in one of so many blocks: not where a lost one began that came after the same map, before bricks can tell of it.
const FIRST_BLOCKS: u64 = 1 << 16;
/// How many times of those at which somebody began to lead the numbers skipped are remembered.
pub const MOST_SKIPS: usize = 1024;
/// Batches given ahead and not used up of which that is remembered when a reign begins.
pub const MOST_UNUSED: usize = 4096;

/// First and last numbers of inodes that may have been given by lost states, in order.
pub type LostInodes = Vec<(Ino, Ino)>;

/// The number of a new inode: the one that was given ahead for it, or the next one.
pub fn give(txn: &mut Txn<'_>) -> Ino {
    if let Some(ino) = txn.given.take() {
        return ino;
    }
    let ino = Ino(txn.counters.next_ino);
    txn.counters.next_ino += 1;
    allow(txn);
    ino
}

/// Numbers for inodes that a mount is going to make, in their order. Those that it does not use stay unused.
pub fn give_ahead(txn: &mut Txn<'_>, session: SessionId, count: u32) -> Do<Numbers> {
    let first = Ino(txn.counters.next_ino);
    if count > 0 {
        let next = first.0 + u64::from(count);
        txn.counters.next_ino = next;
        txn.put(keys::ahead(Ino(next - 1)), &(first, session))?;
        allow(txn);
    }
    Ok(Numbers { first, count })
}

/// The first batch that does not end before this number: the next one that is used of it, and the last one.
fn batch(state: &dyn Read, ino: Ino) -> Result<Option<(Ino, Ino)>, Error> {
    let mut found = None;
    state.scan(&keys::ahead(ino), &keys::after(keys::AHEAD), &mut |key, value| {
        let (next, _): (Ino, SessionId) = decode(key, value)?;
        found = keys::first(key).map(|last| (next, Ino(last)));
        Ok(ControlFlow::Break(()))
    })?;
    Ok(found)
}

/// Whether a mount was given this number ahead, and has not told what came of it.
///
/// # Errors
/// If the state can't be read.
pub fn is_ahead(state: &dyn Read, ino: Ino) -> Result<bool, Error> {
    Ok(batch(state, ino)?.is_some_and(|(next, _)| next <= ino))
}

/// A mount has told what came of these numbers: it does not use them any more, nor those before them in their batches.
pub fn use_up(txn: &mut Txn<'_>, session: SessionId, mut told: BTreeSet<Ino>) -> Do<()> {
    while let Some(ino) = told.first().copied() {
        let Some((next, last)) = batch(txn, ino)? else { break };
        let beyond = told.split_off(&Ino(last.0.saturating_add(1)));
        match told.last().copied() {
            Some(used) if used == last => txn.delete(keys::ahead(last)),
            Some(used) if used >= next => txn.put(keys::ahead(last), &(Ino(used.0 + 1), session))?,
            _ => {}
        }
        told = beyond;
    }
    Ok(())
}

/// A session has said goodbye: nobody uses what it was given ahead in this reign.
pub fn take_back(txn: &mut Txn<'_>, session: SessionId) -> Do<()> {
    for (key, value) in txn.all(keys::AHEAD)? {
        let (_, holder): (Ino, SessionId) = decode(&key, &value)?;
        if holder == session {
            txn.delete(key);
        }
    }
    Ok(())
}

/// A reign begins: what was given ahead and not used by this state may have been used by a lost one.
fn lose_unused(txn: &mut Txn<'_>) -> Do<()> {
    let batches = txn.all(keys::AHEAD)?;
    if batches.is_empty() {
        return Ok(());
    }
    let mut unused: LostInodes = txn.load(keys::LOST_AHEAD)?.unwrap_or_default();
    for (key, value) in batches {
        let (next, _): (Ino, SessionId) = decode(&key, &value)?;
        unused.extend(keys::first(&key).map(|last| (next, Ino(last))));
        txn.delete(key);
    }
    unused.drain(..unused.len().saturating_sub(MOST_UNUSED));
    txn.put(keys::LOST_AHEAD.to_vec(), &unused)
}

/// The next inode gets this number, which was given ahead. Whether it is yet to be made.
pub fn give_this(txn: &mut Txn<'_>, ino: Ino) -> Do<bool> {
    if ino <= Ino::ROOT {
        return Err(Status::Malformed.into());
    }
    if ino.0 >= txn.counters.next_ino {
        // A lost state has given it. Bricks are about to tell of that one, and numbers go on behind all of its own then.
        return Err(Status::Busy.into());
    }
    let is_new = txn.get(&keys::inode(ino))?.is_none();
    txn.given = is_new.then_some(ino);
    Ok(is_new)
}

/// Has the map allow what comes next.
fn allow(txn: &mut Txn<'_>) {
    let next = txn.counters.next_ino;
    if next.saturating_add(AHEAD) >= txn.map.inodes_below {
        txn.change_map().inodes_below = next.saturating_add(BLOCK);
    }
}

/// A reign begins: goes on behind all numbers that states of this map may have given, at a block that the number drawn says.
pub fn skip(txn: &mut Txn<'_>, reign: u64) -> Do<()> {
    lose_unused(txn)?;
    let next = txn.counters.next_ino.max(txn.map.inodes_below) + reign % FIRST_BLOCKS * BLOCK;
    if next > txn.counters.next_ino {
        lose(txn, next)?;
    }
    allow(txn);
    Ok(())
}

/// The next number is this one; those before it may have been given by states that were lost.
pub fn lose(txn: &mut Txn<'_>, next: u64) -> Do<()> {
    let first = std::mem::replace(&mut txn.counters.next_ino, next);
    let mut lost = skipped(txn)?;
    match lost.last_mut() {
        // Nothing was given in between.
        Some((_, last)) if last.0 + 1 == first => *last = Ino(next - 1),
        _ => lost.push((Ino(first), Ino(next - 1))),
    }
    // What was adopted is kept until somebody says otherwise.
    let is_skip = |(first, last): &(Ino, Ino)| last.0 - first.0 < LOST_INODES - 1;
    let too_many = lost.iter().filter(|range| is_skip(range)).count().saturating_sub(MOST_SKIPS);
    let oldest: Vec<_> = lost.iter().copied().filter(is_skip).take(too_many).collect();
    lost.retain(|range| !oldest.contains(range));
    txn.put(keys::LOST_INODES.to_vec(), &lost)
}

/// Goes on behind a number that was given before its turn.
pub fn pass(txn: &mut Txn<'_>, ino: Ino) -> Do<()> {
    let first = std::mem::replace(&mut txn.counters.next_ino, ino.0.saturating_add(1));
    keep(txn, Ino(first), ino)?;
    allow(txn);
    Ok(())
}

/// What bricks have of these, should they not be there, is kept until somebody says otherwise.
pub fn keep(txn: &mut Txn<'_>, first: Ino, last: Ino) -> Do<()> {
    let mut lost = skipped(txn)?;
    let is_known = lost.iter().any(|(from, to)| *from <= first && last <= *to);
    let singles = lost.iter().filter(|(from, to)| from == to).count();
    // Half of what is remembered stays for what is skipped.
    if is_known || (first == last && singles >= MOST_SKIPS / 2) {
        return Ok(());
    }
    lost.push((first, last));
    lost.sort_unstable();
    txn.put(keys::LOST_INODES.to_vec(), &lost)
}

/// The map allows all numbers that were given. Whether it did not.
pub fn allow_given(txn: &mut Txn<'_>) -> bool {
    let is_behind = txn.map.inodes_below != 0 && txn.counters.next_ino > txn.map.inodes_below;
    if is_behind {
        allow(txn);
    }
    is_behind
}

/// Numbers that this state has not given, and lost ones may have.
fn skipped(state: &dyn Read) -> Result<LostInodes, Error> {
    Ok(load(state, keys::LOST_INODES)?.unwrap_or_default())
}

/// Numbers of inodes that may have been given by lost states, or used in them only.
///
/// # Errors
/// If the state can't be read.
pub fn lost(state: &dyn Read) -> Result<LostInodes, Error> {
    let mut lost = skipped(state)?;
    let unused: Option<LostInodes> = load(state, keys::LOST_AHEAD)?;
    if let Some(unused) = unused {
        lost.extend(unused);
        lost.sort_unstable();
    }
    Ok(lost)
}

/// Whether a lost state may have given this number, or it was used in one only.
///
/// # Errors
/// If the state can't be read.
pub fn is_lost(state: &dyn Read, ino: Ino) -> Result<bool, Error> {
    Ok(lost(state)?.iter().any(|(first, last)| (*first..=*last).contains(&ino)))
}

/// What bricks have of lost inodes may go.
pub fn free_lost(txn: &mut Txn<'_>) {
    txn.delete(keys::LOST_INODES.to_vec());
    txn.delete(keys::LOST_AHEAD.to_vec());
}
