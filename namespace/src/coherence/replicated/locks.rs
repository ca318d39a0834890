//! The file locks of all sessions.
//!
//! ```text
//! L ino kind       -> the locks, in the order of their first bytes
//! H session ino    -> the session holds locks on the inode
//! B session ino    -> the session's open files that still hold a broken lock on the inode
//! ```
//!
//! 1. Conflicting locks of different owners never overlap. Neither do one owner's locks of the same kind on a file
//!    (`locks_match_the_model`).
//! 2. A new lock atomically replaces its owner's locks on the same bytes. For `flock`, the old lock is released first,
//!    as on Linux, so that two readers that both upgrade do not deadlock (`locks_match_the_model`).
//! 3. A later grant has a higher generation, across all files (`lock_generations_grow`).
//! 4. A grant names the map that blocks the former holders of the lock (`lock_grant_names_the_map_that_blocks_old_holders`).
//! 5. The end of a session releases its locks (`locks_match_the_model`). [`crate::fsck::scan`] checks this too.
//! 6. An open file with a broken lock gets no more locks. It keeps its locks until it releases them all or its session
//!    ends, so no other client takes over while it can still write
//!    (`broken_lock_is_held_until_its_handle_releases_it`).

use std::collections::BTreeSet;

use wire::id::{Ino, LockGeneration, LockHandle, LockOwner, SessionId};
use wire::meta::{FsReply, LockHeld, LockKind, LockPlace, LockRange, LockRecall, LockRequest};
use wire::status::{FsError, Status};

use crate::config::LOCKS_PER_FILE;
use crate::error::Error;
use crate::store::records::{Session, decode};
use crate::store::{Read, keys};
use crate::txn::{Txn, TxnResult, load};

const KINDS: [LockKind; 2] = [LockKind::Flock, LockKind::Range];

/// Identifies the owner of a lock in the whole cluster.
pub type Holder = (SessionId, LockOwner);

fn holder(lock: &LockHeld) -> Holder {
    (lock.session, lock.owner)
}

/// The locks of a kind on a file.
///
/// # Errors
/// The state cannot be read.
pub fn held(state: &(impl Read + ?Sized), ino: Ino, kind: LockKind) -> Result<Vec<LockHeld>, Error> {
    Ok(load(state, &keys::locks(ino, kind))?.unwrap_or_default())
}

/// The locks of other owners that conflict with a request.
pub fn conflicts<'a>(
    held: &'a [LockHeld],
    owner_id: Holder,
    request: &LockRequest,
) -> impl Iterator<Item = &'a LockHeld> {
    let (range, mode) = (request.range, request.mode);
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

/// Writes the locks of one kind on a file, and updates the records of their sessions. `before` has the old locks.
fn put(
    txn: &mut Txn<'_>,
    ino: Ino,
    kind: LockKind,
    held: Vec<LockHeld>,
    before: &[LockHeld],
) -> TxnResult<()> {
    let other =
        self::held(txn, ino, if kind == LockKind::Flock { LockKind::Range } else { LockKind::Flock })?;
    for lock in before {
        let keeps = held.iter().chain(&other).any(|kept| kept.session == lock.session);
        if !keeps {
            txn.delete(keys::holds(lock.session, ino));
        }
        let key = keys::recalled(lock.session, ino);
        if let Some(mut recalled) = txn.load::<Vec<LockHandle>>(&key)? {
            let known = recalled.len();
            recalled.retain(|handle| {
                held.iter().chain(&other).any(|kept| (kept.session, kept.handle) == (lock.session, *handle))
            });
            if recalled.is_empty() {
                txn.delete(key);
            } else if recalled.len() < known {
                txn.put(key, &recalled)?;
            }
        }
    }
    for lock in &held {
        if !before.iter().any(|known| known.session == lock.session) {
            txn.put(keys::holds(lock.session, ino), &())?;
        }
    }
    let key = keys::locks(ino, kind);
    if held.is_empty() {
        txn.delete(key);
        return Ok(());
    }
    txn.put(key, &held)
}

/// Checks that the range is not empty, and that an `flock` covers the whole file.
///
/// # Errors
/// [`FsError::Invalid`].
pub fn check(request: &LockRequest) -> Result<(), FsError> {
    let whole = request.kind == LockKind::Range || request.range == LockRange::ALL;
    if whole && request.range.start <= request.range.end { Ok(()) } else { Err(FsError::Invalid) }
}

/// Takes a lock.
pub fn lock(txn: &mut Txn<'_>, session: SessionId, request: &LockRequest) -> TxnResult<FsReply> {
    check(request)?;
    txn.inode(request.ino)?;
    let owner_id = (session, request.owner);
    let before = held(txn, request.ino, request.kind)?;
    let recalled = recalled(txn, session, request.ino)?;
    if !recalled.is_empty() {
        // The client is about to notify the program. The owner cannot replace the broken lock through another open file
        // either.
        let mut all = all_held(txn, request.ino)?.into_iter().map(|(_, lock)| lock);
        let broken = all.find(|lock| {
            let is_affected = lock.handle == request.handle || holder(lock) == owner_id;
            lock.session == session && is_affected && recalled.contains(&lock.handle)
        });
        if broken.is_some() {
            return Ok(FsReply::LockedBy(broken));
        }
    }
    let mut after = before.clone();
    let released = request.kind == LockKind::Flock && remove_range(&mut after, owner_id, LockRange::ALL);
    let other = conflicts(&after, owner_id, request).next().copied();
    if let Some(other) = other {
        if released {
            put(txn, request.ino, request.kind, after, &before)?;
            txn.effects.unlocked.push(request.ino);
        }
        return Ok(FsReply::LockedBy(Some(other)));
    }
    // The old lock on the range may have blocked waiters that the new one does not.
    if remove_range(&mut after, owner_id, request.range) || released {
        txn.effects.unlocked.push(request.ino);
    }
    let last: LockGeneration = txn.load(keys::LOCK_GENERATION)?.unwrap_or_default();
    let generation = LockGeneration(last.0 + 1);
    txn.put(keys::LOCK_GENERATION.to_vec(), &generation)?;
    let &LockRequest { owner, handle, range, mode, pid, .. } = request;
    after.push(LockHeld { session, owner, handle, range, mode, pid, generation, since: txn.at });
    coalesce(&mut after, owner_id);
    if after.len() > LOCKS_PER_FILE {
        return Err(FsError::NoLocks.into());
    }
    put(txn, request.ino, request.kind, after, &before)?;
    Ok(FsReply::Locked { generation, map: txn.map.epoch })
}

/// Releases an owner's locks on a range.
pub fn unlock(
    txn: &mut Txn<'_>,
    owner_id: Holder,
    ino: Ino,
    kind: LockKind,
    range: LockRange,
) -> TxnResult<FsReply> {
    if range.start > range.end {
        return Err(FsError::Invalid.into());
    }
    let before = held(txn, ino, kind)?;
    let mut after = before.clone();
    if remove_range(&mut after, owner_id, range) {
        if after.len() > LOCKS_PER_FILE {
            // Unlocking the middle of a lock splits it in two.
            return Err(FsError::NoLocks.into());
        }
        put(txn, ino, kind, after, &before)?;
        txn.effects.unlocked.push(ino);
    }
    Ok(FsReply::Done)
}

/// Releases the locks on a file that match a predicate.
fn release_matching(txn: &mut Txn<'_>, ino: Ino, matches: impl Fn(&LockHeld) -> bool) -> TxnResult<()> {
    for kind in KINDS {
        let before = held(txn, ino, kind)?;
        let after: Vec<LockHeld> = before.iter().filter(|lock| !matches(lock)).copied().collect();
        if after.len() < before.len() {
            put(txn, ino, kind, after, &before)?;
            txn.effects.unlocked.push(ino);
        }
    }
    Ok(())
}

/// Releases all locks that were taken through an open file.
pub fn drop_handle(
    txn: &mut Txn<'_>,
    session: SessionId,
    ino: Ino,
    handle: LockHandle,
) -> TxnResult<FsReply> {
    release_matching(txn, ino, |lock| lock.session == session && lock.handle == handle)?;
    Ok(FsReply::Done)
}

/// Releases all locks of a session.
pub fn drop_session(txn: &mut Txn<'_>, session: SessionId) -> TxnResult<()> {
    for (key, _) in txn.all(&keys::held_by(session))? {
        let ino = keys::second(&key).map(Ino).ok_or(Status::Malformed)?;
        release_matching(txn, ino, |lock| lock.session == session)?;
    }
    Ok(())
}

/// Releases all locks on an inode that is being freed.
pub fn drop_inode(txn: &mut Txn<'_>, ino: Ino) -> TxnResult<()> {
    release_matching(txn, ino, |_| true)
}

/// Breaks the lock with this generation. Its open file must release all its locks on the inode.
pub fn break_lock(txn: &mut Txn<'_>, ino: Ino, generation: LockGeneration) -> TxnResult<FsReply> {
    txn.inode(ino)?;
    let broken = all_held(txn, ino)?.into_iter().find(|(_, lock)| lock.generation == generation);
    let Some((_, LockHeld { session, handle, .. })) = broken else {
        return Err(FsError::NoAttribute.into());
    };
    let mut recalled = recalled(txn, session, ino)?;
    if !recalled.contains(&handle) {
        recalled.push(handle);
        txn.put(keys::recalled(session, ino), &recalled)?;
    }
    txn.effects.recalled.push(session);
    Ok(FsReply::Done)
}

/// The open files of a session that must release their locks on an inode.
fn recalled(state: &(impl Read + ?Sized), session: SessionId, ino: Ino) -> Result<Vec<LockHandle>, Error> {
    Ok(load(state, &keys::recalled(session, ino))?.unwrap_or_default())
}

/// All open files of a session that must release their locks.
///
/// # Errors
/// The state cannot be read.
pub fn recalls(state: &(impl Read + ?Sized), session: SessionId) -> Result<Vec<LockRecall>, Error> {
    let mut recalls = Vec::new();
    for (key, value) in state.all(&keys::recalled_of(session))? {
        let ino = Ino(keys::second(&key).unwrap_or_default());
        let handles: Vec<LockHandle> = decode(&key, &value)?;
        recalls.extend(handles.into_iter().map(|handle| LockRecall { ino, handle }));
    }
    Ok(recalls)
}

/// All locks on an inode, by kind and in order of their first bytes.
///
/// # Errors
/// The state cannot be read.
pub fn all_held(state: &(impl Read + ?Sized), ino: Ino) -> Result<Vec<(LockKind, LockHeld)>, Error> {
    let mut all = Vec::new();
    for kind in KINDS {
        all.extend(held(state, ino, kind)?.into_iter().map(|lock| (kind, lock)));
    }
    Ok(all)
}

/// All locks on an inode, with the host and mount point of each session that holds one.
pub fn list(state: &dyn Read, ino: Ino) -> TxnResult<FsReply> {
    let locks = all_held(state, ino)?;
    let sessions: BTreeSet<SessionId> = locks.iter().map(|(_, lock)| lock.session).collect();
    let mut places = Vec::new();
    for session in sessions {
        if let Some(Session { host, mount, .. }) = load(state, &keys::session(session))? {
            places.push(LockPlace { session, host, mount });
        }
    }
    Ok(FsReply::Locks { locks, places })
}
