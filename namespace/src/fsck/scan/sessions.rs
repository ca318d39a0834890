//! Checks the state of sessions: write leases, stored replies and locks.

use std::collections::{BTreeSet, HashSet};

use wire::id::{Ino, LockGeneration, LockHandle, SessionId};
use wire::meta::{FileKind, FileLease, LockHeld};

use super::{Found, Report, each, inode, record};
use crate::coherence::replicated::locks::all_held;
use crate::command::inconsistency::Inconsistency;
use crate::error::Error;
use crate::store::{Read, keys};

pub(super) fn sessions(state: &dyn Read, report: &mut Report) -> Result<(), Error> {
    let mut known = HashSet::new();
    each(state, b"S", |key, _| {
        known.insert(SessionId(keys::first(key).unwrap_or_default()));
        Ok(())
    })?;
    each(state, b"W", |key, _| {
        let ino = Ino(keys::first(key).unwrap_or_default());
        let session = SessionId(keys::second(key).unwrap_or_default());
        report.check_repairable(known.contains(&session), || {
            (
                format!("inode {ino} is open for writing in session {session}, which has ended"),
                Inconsistency::Session(session),
            )
        });
        let is_file = match inode(state, ino)? {
            Found::Record(inode) => inode.kind == FileKind::File,
            found => found.exists(),
        };
        report.check_repairable(is_file, || {
            (
                format!("inode {ino} is open for writing but is not a file"),
                Inconsistency::Writer { ino, session },
            )
        });
        Ok(())
    })?;
    each(state, b"Q", |key, _| {
        let ino = Ino(keys::first(key).unwrap_or_default());
        let is_written = state.any(&keys::writers(ino))?;
        report.check_repairable(is_written, || {
            (
                format!("a truncation record of inode {ino}, which has no writer"),
                Inconsistency::LegacyTruncation(ino),
            )
        });
        Ok(())
    })?;
    each(state, b"v", |key, value| {
        let ino = Ino(keys::first(key).unwrap_or_default());
        record::<FileLease>(report, key, value);
        report.check_repairable(inode(state, ino)?.exists(), || {
            (
                format!("a lease record of inode {ino}, which does not exist"),
                Inconsistency::LegacyTruncation(ino),
            )
        });
        Ok(())
    })?;
    for tag in [b"A", b"U"] {
        each(state, tag, |key, _| {
            let session = SessionId(keys::first(key).unwrap_or_default());
            report.check_repairable(known.contains(&session), || {
                (
                    format!("stored replies of session {session}, which has ended"),
                    Inconsistency::Session(session),
                )
            });
            Ok(())
        })?;
    }
    Ok(())
}

/// Checks that no two locks conflict, that their inodes and sessions exist, and that each session's index of locked
/// inodes is right.
pub(super) fn locks(state: &dyn Read, report: &mut Report) -> Result<(), Error> {
    let mut holds: BTreeSet<(SessionId, Ino)> = BTreeSet::new();
    let mut unreadable: BTreeSet<Ino> = BTreeSet::new();
    let mut last = (LockGeneration(0), Ino(0));
    each(state, b"L", |key, value| {
        let ino = Ino(keys::first(key).unwrap_or_default());
        let Some(held) = record::<Vec<LockHeld>>(report, key, value) else {
            unreadable.insert(ino);
            return Ok(());
        };
        report.check_repairable(inode(state, ino)?.exists(), || {
            (format!("locks on inode {ino}, which does not exist"), Inconsistency::Locks(ino))
        });
        report.check_repairable(!held.is_empty(), || {
            (format!("an empty lock record of inode {ino}"), Inconsistency::Locks(ino))
        });
        for (at, lock) in held.iter().enumerate() {
            holds.insert((lock.session, ino));
            last = last.max((lock.generation, ino));
            let clash = held[at + 1..].iter().any(|other| {
                let same = (other.session, other.owner) == (lock.session, lock.owner);
                lock.range.overlaps(other.range) && (same || lock.mode.excludes(other.mode))
            });
            report.check(!clash, || format!("inode {ino}: conflicting locks"));
        }
        Ok(())
    })?;
    each(state, b"H", |key, _| {
        let session = SessionId(keys::first(key).unwrap_or_default());
        let ino = Ino(keys::second(key).unwrap_or_default());
        let has = holds.remove(&(session, ino)) || unreadable.contains(&ino);
        report.check_repairable(has, || {
            (
                format!("the lock index of session {session} lists inode {ino}, on which it holds no lock"),
                Inconsistency::LockIndex { session, ino },
            )
        });
        report.check_repairable(state.get(&keys::session(session))?.is_some(), || {
            (
                format!("session {session}, which has ended, holds locks on inode {ino}"),
                Inconsistency::Session(session),
            )
        });
        Ok(())
    })?;
    each(state, b"B", |key, value| {
        let session = SessionId(keys::first(key).unwrap_or_default());
        let ino = Ino(keys::second(key).unwrap_or_default());
        let Some(recalled) = record::<Vec<LockHandle>>(report, key, value) else { return Ok(()) };
        if unreadable.contains(&ino) {
            return Ok(());
        }
        let held = all_held(state, ino)?;
        let holds = |handle| held.iter().any(|(_, lock)| (lock.session, lock.handle) == (session, handle));
        report.check_repairable(!recalled.is_empty() && recalled.iter().all(|handle| holds(*handle)), || {
            (
                format!("session {session} has a recall of locks on inode {ino} that it does not hold"),
                Inconsistency::Recalled { session, ino },
            )
        });
        Ok(())
    })?;
    for (session, ino) in holds {
        report.add_problem(format!(
            "the lock index of session {session} lacks inode {ino}, on which it holds locks"
        ));
        report.add_inconsistency(Inconsistency::LockIndex { session, ino });
    }
    let given: LockGeneration = match state.get(keys::LOCK_GENERATION)? {
        Some(value) => record(report, keys::LOCK_GENERATION, &value).unwrap_or_default(),
        None => LockGeneration::default(),
    };
    report.check_repairable(last.0 <= given, || {
        (format!("lock generation {} is ahead of its counter", last.0), Inconsistency::LockGeneration(last.1))
    });
    Ok(())
}
