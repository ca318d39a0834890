//! The rules for the locks of one kind on one file. The namespace and the holder of a delegation both apply them.
//!
//! 1. Conflicting locks of different owners never overlap. Neither do one owner's locks (`locks_match_the_model`).
//! 2. A new lock atomically replaces its owner's locks on the same bytes. For `flock`, the old lock is released first,
//!    as on Linux, so that two readers that both upgrade do not deadlock (the same test).

use crate::id::{LockGeneration, LockOwner, SessionId};
use crate::meta::{LockHeld, LockKind, LockRange, LockRequest, Timestamp};
use crate::status::FsError;

/// The most locks of one kind on a file.
pub const LOCKS_PER_FILE: usize = 4096;

/// Identifies the owner of a lock in the whole cluster.
pub type Holder = (SessionId, LockOwner);

/// The owner of a lock.
pub fn holder(lock: &LockHeld) -> Holder {
    (lock.session, lock.owner)
}

/// The locks after a request.
#[derive(Debug)]
pub struct Changed {
    /// In the order of their first bytes.
    pub held: Vec<LockHeld>,
    /// The owner has given up a lock, which may have blocked others.
    pub has_released: bool,
    /// The lock that has prevented the grant.
    pub blocker: Option<LockHeld>,
}

impl Changed {
    fn new(held: Vec<LockHeld>, has_released: bool, blocker: Option<LockHeld>) -> Result<Changed, FsError> {
        if held.len() > LOCKS_PER_FILE {
            Err(FsError::NoLocks)
        } else {
            Ok(Changed { held, has_released, blocker })
        }
    }
}

/// Grants a lock, unless another one is in its way.
///
/// # Errors
/// The request is invalid, or the file would have too many locks.
pub fn lock(
    mut held: Vec<LockHeld>,
    session: SessionId,
    request: &LockRequest,
    (generation, since): (LockGeneration, Timestamp),
) -> Result<Changed, FsError> {
    if !request.is_valid() {
        return Err(FsError::Invalid);
    }
    let &LockRequest { kind, owner, handle, range, mode, pid, .. } = request;
    let blocker = conflicts(&held, (session, owner), request).next().copied();
    let has_released =
        (blocker.is_none() || kind == LockKind::Flock) && remove_range(&mut held, (session, owner), range);
    if blocker.is_none() {
        held.push(LockHeld { session, owner, handle, range, mode, pid, generation, since });
        coalesce(&mut held, (session, owner));
    }
    Changed::new(held, has_released, blocker)
}

/// Releases an owner's locks on a range.
///
/// # Errors
/// The range is empty, or splits a lock of a file that has the most.
pub fn unlock(mut held: Vec<LockHeld>, owner_id: Holder, range: LockRange) -> Result<Changed, FsError> {
    if range.start > range.end {
        return Err(FsError::Invalid);
    }
    let has_released = remove_range(&mut held, owner_id, range);
    Changed::new(held, has_released, None)
}

/// Whether these locks, in the order of their first bytes, follow rule 1.
pub fn is_valid(kind: LockKind, held: &[LockHeld]) -> bool {
    let fits = |(at, lock): (usize, &LockHeld)| {
        let mut overlapping = held[at + 1..].iter().take_while(|later| later.range.start <= lock.range.end);
        let has_bytes = if kind == LockKind::Range {
            lock.range.start <= lock.range.end
        } else {
            lock.range == LockRange::ALL
        };
        has_bytes && overlapping.all(|later| holder(later) != holder(lock) && !later.mode.excludes(lock.mode))
    };
    held.len() <= LOCKS_PER_FILE && held.iter().enumerate().all(fits)
}

/// The locks of other owners that conflict with a request.
pub fn conflicts<'a>(
    held: &'a [LockHeld],
    owner_id: Holder,
    request: &LockRequest,
) -> impl Iterator<Item = &'a LockHeld> {
    let range = request.range;
    let mode = request.mode;
    held.iter().filter(move |lock| {
        holder(lock) != owner_id && lock.range.overlaps(range) && lock.mode.excludes(mode)
    })
}

/// Removes a range from an owner's locks. Returns whether the owner held any of it.
fn remove_range(held: &mut Vec<LockHeld>, owner_id: Holder, range: LockRange) -> bool {
    let mut any = false;
    let mut remaining = Vec::with_capacity(held.len() + 1);
    for lock in held.drain(..) {
        if holder(&lock) != owner_id || !lock.range.overlaps(range) {
            remaining.push(lock);
            continue;
        }
        any = true;
        if let Some(end) = range.start.checked_sub(1).filter(|end| lock.range.start <= *end) {
            remaining.push(LockHeld { range: LockRange { end, ..lock.range }, ..lock });
        }
        if let Some(start) = range.end.checked_add(1).filter(|start| *start <= lock.range.end) {
            remaining.push(LockHeld { range: LockRange { start, ..lock.range }, ..lock });
        }
    }
    *held = remaining;
    any
}

/// Sorts all locks, and merges an owner's adjacent locks of the same mode and handle. The newest generation stays.
fn coalesce(held: &mut Vec<LockHeld>, owner_id: Holder) {
    held.sort_by_key(|lock| (lock.range, lock.generation));
    let mut joined: Vec<LockHeld> = Vec::with_capacity(held.len());
    for lock in held.drain(..) {
        // Another owner's shared lock may be sorted between two adjacent shared locks.
        let own = joined.iter_mut().rev().find(|last| holder(last) == owner_id);
        match own.filter(|last| {
            let is_compatible = (last.mode, last.handle) == (lock.mode, lock.handle);
            holder(&lock) == owner_id
                && is_compatible
                && last.range.end.checked_add(1) == Some(lock.range.start)
        }) {
            Some(last) => {
                last.range.end = lock.range.end;
                last.generation = last.generation.max(lock.generation);
                last.since = last.since.max(lock.since);
                last.pid = lock.pid;
            }
            None => joined.push(lock),
        }
    }
    *held = joined;
}
