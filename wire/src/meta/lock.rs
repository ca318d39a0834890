//! File locks, which apply across all mounts.

use serde::{Deserialize, Serialize};

use crate::id::{Ino, LockGeneration, LockHandle, LockOwner, SessionId};
use crate::meta::Timestamp;
use crate::version::Added;

/// The kinds of locks. As on a local filesystem, the first two do not conflict with each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockKind {
    /// A `flock` lock. It covers the whole file and belongs to an open file.
    Flock,
    /// A `fcntl` or `lockf` lock. It covers a byte range and belongs to a process (POSIX) or an open file (OFD).
    Range,
    /// The right of one session to grant a file's locks by itself (`docs/internals/locks.md`). It conflicts with every
    /// request, which recalls it. The stored locks of its file are out of date.
    Delegation(Added<6, ()>),
}

impl LockKind {
    /// See [`LockKind::Delegation`].
    pub const DELEGATION: LockKind = LockKind::Delegation(Added(()));
    /// The kinds that programs take.
    pub const OF_PROGRAMS: [LockKind; 2] = [LockKind::Flock, LockKind::Range];
    /// All kinds.
    pub const ALL: [LockKind; 3] = [LockKind::Flock, LockKind::Range, LockKind::DELEGATION];

    /// The name in listings.
    pub fn name(self) -> &'static str {
        match self {
            LockKind::Flock => "flock",
            LockKind::Range => "range",
            LockKind::Delegation(_) => "delegation",
        }
    }
}

/// The owner of every delegation.
const DELEGATE: LockOwner = LockOwner(u64::MAX);

/// Whether a lock is shared or exclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockMode {
    /// Conflicts with the exclusive locks of other owners.
    Shared,
    /// Conflicts with all locks of other owners.
    Exclusive,
}

impl LockMode {
    /// Whether overlapping locks of different owners conflict.
    pub fn excludes(self, other: LockMode) -> bool {
        self == LockMode::Exclusive || other == LockMode::Exclusive
    }
}

/// An inclusive byte range. An `end` of `u64::MAX` extends to the end of the file, however long it grows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LockRange {
    /// The first byte.
    pub start: u64,
    /// The last byte. It is not less than `start`.
    pub end: u64,
}

impl LockRange {
    /// The whole file.
    pub const ALL: LockRange = LockRange { start: 0, end: u64::MAX };

    /// Whether the ranges have a byte in common.
    pub fn overlaps(self, other: LockRange) -> bool {
        self.start <= other.end && other.start <= self.end
    }
}

/// A request for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRequest {
    /// The file.
    pub ino: Ino,
    /// The kind of lock.
    pub kind: LockKind,
    /// The owner within the session.
    pub owner: LockOwner,
    /// The open file through which the lock is requested.
    pub handle: LockHandle,
    /// The byte range. For `flock` it is the whole file.
    pub range: LockRange,
    /// Shared or exclusive.
    pub mode: LockMode,
    /// The requesting process, for listings and `F_GETLK`.
    pub pid: u32,
}

impl LockRequest {
    /// The request for a file's delegation. No open file of the session has this handle.
    pub fn for_delegation(ino: Ino, handle: LockHandle) -> LockRequest {
        let kind = LockKind::DELEGATION;
        let range = LockRange::ALL;
        let mode = LockMode::Exclusive;
        LockRequest { ino, kind, owner: DELEGATE, handle, range, mode, pid: 0 }
    }

    /// Whether the range has bytes, and is the whole file where the kind requires that.
    pub fn is_valid(&self) -> bool {
        match self.kind {
            LockKind::Flock => self.range == LockRange::ALL,
            LockKind::Range => self.range.start <= self.range.end,
            LockKind::Delegation(_) => *self == LockRequest::for_delegation(self.ino, self.handle),
        }
    }
}

/// A granted lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockHeld {
    /// The holder's session.
    pub session: SessionId,
    /// The owner within the session.
    pub owner: LockOwner,
    /// The open file through which the lock was taken.
    pub handle: LockHandle,
    /// The byte range.
    pub range: LockRange,
    /// Shared or exclusive.
    pub mode: LockMode,
    /// The requesting process, on the holder's host.
    pub pid: u32,
    /// The number of the grant, which serves as a fencing token.
    pub generation: LockGeneration,
    /// The time of the grant.
    pub since: Timestamp,
}

impl LockHeld {
    /// Whether it is a [`LockKind::Delegation`].
    pub fn is_delegation(&self) -> bool {
        self.owner == DELEGATE
    }
}

/// The locks that the holder of a delegation hands in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReturnedLocks {
    /// The file.
    pub ino: Ino,
    /// The handle of the delegation.
    pub handle: LockHandle,
    /// They replace the file's stored locks. Those with a generation that is not stored get new ones, in the same order.
    pub locks: Vec<(LockKind, LockHeld)>,
}

/// The host and mount point of a session that holds locks, for listings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockPlace {
    /// The session.
    pub session: SessionId,
    /// The host name.
    pub host: String,
    /// The mount point on that host.
    pub mount: String,
}

/// A blocked lock request, for listings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockWaiter {
    /// The waiter's session.
    pub session: SessionId,
    /// The requested lock.
    pub request: LockRequest,
    /// How long it has waited at the current leader, in milliseconds.
    pub waited_ms: u64,
    /// The conflicting lock. Generation 0 stands for the request of an earlier waiter, which is not granted yet.
    pub blocker: Option<LockHeld>,
    /// How long the conflicting lock has been held, in milliseconds by the leader's clock.
    pub held_ms: u64,
}

/// An open file that must release all its locks, because one of them was broken. It also names a delegation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockRecall {
    /// The file.
    pub ino: Ino,
    /// The open file.
    pub handle: LockHandle,
}
