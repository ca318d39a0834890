//! The file locks of all sessions.
//!
//! ```text
//! L ino kind       -> the locks, in the order of their first bytes
//! H session ino    -> the session holds locks on the inode
//! B session ino    -> the session's open files that still hold a broken lock on the inode
//! ```
//!
//! 1. The locks of a file follow [`wire::meta::lock_table`].
//! 2. A session gets a file's delegation only if all its locks are that session's, and none is broken. No lock is granted or
//!    broken until the session has returned it (`a_delegation_excludes_every_lock_until_it_is_returned`).
//! 3. A later grant has a higher generation, across all files (`lock_generations_grow`).
//! 4. A grant names the map that blocks the former holders of the lock (`lock_grant_names_the_map_that_blocks_old_holders`).
//! 5. The end of a session releases its locks (`locks_match_the_model`). [`crate::fsck::scan`] checks this too.
//! 6. An open file with a broken lock gets no more locks. It keeps its locks until it releases them all or its session
//!    ends, so no other client takes over while it can still write
//!    (`broken_lock_is_held_until_its_handle_releases_it`).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use wire::id::{Ino, LockGeneration, LockHandle, SessionId};
use wire::meta::lock_table::{self, Changed, Holder, holder};
use wire::meta::{FsReply, LockHeld, LockKind, LockPlace, LockRange, LockRecall, LockRequest, ReturnedLocks};
use wire::status::{FsError, Status};

use crate::error::Error;
use crate::store::records::{Session, decode};
use crate::store::{Read, keys};
use crate::txn::{Txn, TxnResult, load};

/// The locks of a kind on a file.
///
/// # Errors
/// The state cannot be read.
pub fn held(state: &(impl Read + ?Sized), ino: Ino, kind: LockKind) -> Result<Vec<LockHeld>, Error> {
    Ok(load(state, &keys::locks(ino, kind))?.unwrap_or_default())
}

/// The delegation of a file's locks.
///
/// # Errors
/// The state cannot be read.
pub fn delegation(state: &(impl Read + ?Sized), ino: Ino) -> Result<Option<LockHeld>, Error> {
    Ok(held(state, ino, LockKind::DELEGATION)?.pop())
}

/// The locks that a request has to respect: the file's delegation, or else those of its kind.
///
/// # Errors
/// The state cannot be read.
pub fn in_effect(state: &(impl Read + ?Sized), request: &LockRequest) -> Result<Vec<LockHeld>, Error> {
    delegation(state, request.ino)?
        .map_or_else(|| held(state, request.ino, request.kind), |delegation| Ok(vec![delegation]))
}

/// Whether another session has a lock or the delegation of a file.
///
/// # Errors
/// The state cannot be read.
pub fn is_contested(state: &(impl Read + ?Sized), session: SessionId, ino: Ino) -> Result<bool, Error> {
    Ok(all_held(state, ino)?.iter().any(|(_, lock)| lock.session != session))
}

/// Writes the locks of one kind on a file, and updates the records of their sessions. `before` has the old locks.
fn put(
    txn: &mut Txn<'_>,
    ino: Ino,
    kind: LockKind,
    held: Vec<LockHeld>,
    before: &[LockHeld],
) -> TxnResult<()> {
    let mut other = Vec::new();
    for other_kind in LockKind::ALL.into_iter().filter(|other| *other != kind) {
        other.extend(self::held(txn, ino, other_kind)?);
    }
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
    if request.is_valid() { Ok(()) } else { Err(FsError::Invalid) }
}

/// Takes a lock.
pub fn lock(txn: &mut Txn<'_>, session: SessionId, request: &LockRequest) -> TxnResult<FsReply> {
    check(request)?;
    txn.inode(request.ino)?;
    let owner_id = (session, request.owner);
    let before = held(txn, request.ino, request.kind)?;
    let recalled = recalled(txn, session, request.ino)?;
    if let Some(delegation) = delegation(txn, request.ino)? {
        return Ok(FsReply::LockedBy(Some(delegation)));
    }
    if request.kind == LockKind::DELEGATION
        && (!recalled.is_empty() || is_contested(txn, session, request.ino)?)
    {
        return Ok(FsReply::LockedBy(None));
    }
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
    let generation = next_generation(txn)?;
    let Changed { held, has_released, blocker } =
        lock_table::lock(before.clone(), session, request, (generation, txn.at))?;
    if has_released || blocker.is_none() {
        put(txn, request.ino, request.kind, held, &before)?;
    }
    txn.effects.unlocked.extend(has_released.then_some(request.ino));
    if blocker.is_some() {
        return Ok(FsReply::LockedBy(blocker));
    }
    txn.put(keys::LOCK_GENERATION.to_vec(), &generation)?;
    Ok(FsReply::Locked { generation, map: txn.map.epoch })
}

fn next_generation(txn: &Txn<'_>) -> TxnResult<LockGeneration> {
    let last: LockGeneration = txn.load(keys::LOCK_GENERATION)?.unwrap_or_default();
    Ok(LockGeneration(last.0 + 1))
}

/// Ends a delegation, if the session has it, and stores the locks that it has granted.
pub fn take_back(txn: &mut Txn<'_>, session: SessionId, returned: &ReturnedLocks) -> TxnResult<FsReply> {
    let ReturnedLocks { ino, handle, ref locks } = *returned;
    if delegation(txn, ino)?.is_none_or(|held| (held.session, held.handle) != (session, handle)) {
        return Ok(FsReply::Done);
    }
    if locks.len() > LockKind::OF_PROGRAMS.len() * lock_table::LOCKS_PER_FILE {
        return Err(Status::Malformed.into());
    }
    let mut generations: BTreeMap<_, _> =
        all_held(txn, ino)?.iter().map(|(_, lock)| (lock.generation, lock.generation)).collect();
    for theirs in locks.iter().map(|(_, lock)| lock.generation).collect::<BTreeSet<_>>() {
        if let Entry::Vacant(new) = generations.entry(theirs) {
            let generation = *new.insert(next_generation(txn)?);
            txn.put(keys::LOCK_GENERATION.to_vec(), &generation)?;
        }
    }
    for kind in LockKind::OF_PROGRAMS {
        let renumbered = |lock: &LockHeld| LockHeld {
            session,
            generation: generations[&lock.generation],
            since: lock.since.min(txn.at),
            ..*lock
        };
        let mut after: Vec<LockHeld> =
            locks.iter().filter(|(of, _)| *of == kind).map(|(_, lock)| renumbered(lock)).collect();
        after.sort_by_key(|lock| (lock.range, lock.generation));
        if !lock_table::is_valid(kind, &after) {
            return Err(Status::Malformed.into());
        }
        let before = held(txn, ino, kind)?;
        put(txn, ino, kind, after, &before)?;
    }
    let before = held(txn, ino, LockKind::DELEGATION)?;
    put(txn, ino, LockKind::DELEGATION, Vec::new(), &before)?;
    txn.effects.unlocked.push(ino);
    Ok(FsReply::Done)
}

/// Releases an owner's locks on a range.
pub fn unlock(
    txn: &mut Txn<'_>,
    owner_id: Holder,
    ino: Ino,
    kind: LockKind,
    range: LockRange,
) -> TxnResult<FsReply> {
    let before = held(txn, ino, kind)?;
    let Changed { held, has_released, .. } = lock_table::unlock(before.clone(), owner_id, range)?;
    if has_released {
        put(txn, ino, kind, held, &before)?;
        txn.effects.unlocked.push(ino);
    }
    Ok(FsReply::Done)
}

/// Releases the locks on a file that match a predicate.
fn release_matching(txn: &mut Txn<'_>, ino: Ino, matches: impl Fn(&LockHeld) -> bool) -> TxnResult<()> {
    for kind in LockKind::ALL {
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
    if delegation(txn, ino)?.is_some() {
        // The leader recalls it again on the retry.
        return Err(Status::Busy.into());
    }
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
    for kind in LockKind::ALL {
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
