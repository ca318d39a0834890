//! Repairs the state of sessions: their locks and write leases.

use wire::id::{Ino, LockGeneration, LockHandle, SessionId};
use wire::meta::{FileKind, LockHeld, LockKind};

use super::{MAX_AHEAD, Repairs, report, report_without_path};
use crate::coherence::replicated::{locks, sessions};
use crate::store::records::Inode;
use crate::store::{Read, keys};
use crate::txn::{Txn, TxnResult};

/// Makes a session's index of locked inodes agree with the locks on `ino`.
pub fn holds(txn: &mut Txn<'_>, session: SessionId, ino: Ino, repairs: &mut Repairs) -> TxnResult<()> {
    let key = keys::holds(session, ino);
    let any = locks::all_held(txn, ino)?.iter().any(|(_, lock)| lock.session == session);
    let is_known = txn.get(&key)?.is_some();
    if any && !is_known {
        txn.put(key, &())?;
        report(repairs, ino, format!("added inode {ino} to the lock index of session {session}"));
    } else if is_known && !any {
        txn.delete(key);
        report(repairs, ino, format!("removed inode {ino} from the lock index of session {session}"));
    }
    Ok(())
}

/// Deletes the locks of an inode that does not exist, and empty lock records.
pub fn locks(txn: &mut Txn<'_>, ino: Ino, repairs: &mut Repairs) -> TxnResult<()> {
    if txn.get(&keys::inode(ino))?.is_none() {
        let any = txn.any(&keys::all_locks(ino))?;
        locks::drop_inode(txn, ino)?;
        if any {
            report_without_path(repairs, format!("removed the locks on inode {ino}, which does not exist"));
        }
    }
    for kind in LockKind::ALL {
        let key = keys::locks(ino, kind);
        if txn.load::<Vec<LockHeld>>(&key)?.is_some_and(|held| held.is_empty()) {
            txn.delete(key);
            report(repairs, ino, format!("removed an empty lock record of inode {ino}"));
        }
    }
    Ok(())
}

/// Advances the last issued lock generation to that of the newest lock on `ino`.
pub fn generation(txn: &mut Txn<'_>, ino: Ino, repairs: &mut Repairs) -> TxnResult<()> {
    let given: LockGeneration = txn.load(keys::LOCK_GENERATION)?.unwrap_or_default();
    let last = locks::all_held(txn, ino)?.iter().map(|(_, lock)| lock.generation).max().unwrap_or_default();
    if last > given && last.0 - given.0 <= MAX_AHEAD {
        txn.put(keys::LOCK_GENERATION.to_vec(), &last)?;
        report_without_path(repairs, format!("lock generations continue after {last}"));
    }
    Ok(())
}

/// Drops the lock recalls of open files that hold no lock.
pub fn recalled(txn: &mut Txn<'_>, session: SessionId, ino: Ino, repairs: &mut Repairs) -> TxnResult<()> {
    let key = keys::recalled(session, ino);
    let Some(before) = txn.load::<Vec<LockHandle>>(&key)? else { return Ok(()) };
    let held = locks::all_held(txn, ino)?;
    let holds =
        |handle: &LockHandle| held.iter().any(|(_, lock)| (lock.session, lock.handle) == (session, *handle));
    let after: Vec<LockHandle> = before.iter().filter(|handle| holds(handle)).copied().collect();
    if after.is_empty() {
        txn.delete(key);
    } else if after != before {
        txn.put(key, &after)?;
    } else {
        return Ok(());
    }
    report(
        repairs,
        ino,
        format!("dropped the recalls of locks that session {session} does not hold on inode {ino}"),
    );
    Ok(())
}

/// Releases the state of a session that has ended. It is fenced first, like any other, because its client may still run.
pub fn session(txn: &mut Txn<'_>, session: SessionId, repairs: &mut Repairs) -> TxnResult<()> {
    if sessions::release_leftovers(txn, session)? {
        report_without_path(
            repairs,
            format!(
                "session {session} has ended: it is now fenced, its locks are released and its files are closed"
            ),
        );
    }
    Ok(())
}

/// Deletes a write lease on an inode that is not a regular file.
pub fn writer(txn: &mut Txn<'_>, ino: Ino, session: SessionId, repairs: &mut Repairs) -> TxnResult<()> {
    let inode = txn.load::<Inode>(&keys::inode(ino))?;
    let key = keys::writer(ino, session);
    if inode.is_none_or(|inode| inode.kind != FileKind::File) && txn.get(&key)?.is_some() {
        txn.delete(key);
        report(
            repairs,
            ino,
            format!("removed the write lease of session {session} on inode {ino}, which is not a file"),
        );
    }
    Ok(())
}

/// Deletes a truncation record of a file without writers, and the lease record of an inode that does not exist.
pub fn stale_file_records(txn: &mut Txn<'_>, ino: Ino, repairs: &mut Repairs) -> TxnResult<()> {
    let key = keys::legacy_truncation(ino);
    if txn.get(&key)?.is_some() && !txn.any(&keys::writers(ino))? {
        txn.delete(key);
        report(repairs, ino, format!("removed a truncation record of inode {ino}, which has no writer"));
    }
    let lease = keys::file_lease(ino);
    if txn.get(&lease)?.is_some() && txn.get(&keys::inode(ino))?.is_none() {
        txn.delete(lease);
        report_without_path(
            repairs,
            format!("removed the lease record of inode {ino}, which does not exist"),
        );
    }
    Ok(())
}
