//! Open files that hold locks and may just have been closed.
//!
//! Linux reports each closed descriptor to the mount, and waits for the reply. The last close releases `flock` and OFD
//! locks, but Linux reports afterwards that it was the last, and does not wait. Without this table, a program that next
//! locks the file on another mount would conflict with the lock of a closed file.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::{LockHandle, SessionId};
use wire::meta::LockHeld;
use wire::timing::RELEASED_WITHIN;

/// The longest wait for the log to commit the release of a closed file's locks.
const DROPPED_WITHIN: Duration = Duration::from_secs(2);

/// An open file of which a descriptor was closed.
#[derive(Debug, Clone, Copy)]
struct Closing {
    /// Whether the last descriptor is known to be closed.
    is_closed: bool,
    /// Locks that still exist at this time count as held.
    deadline: Instant,
}

/// The open files whose locks may be about to be released.
#[derive(Debug, Default)]
pub struct Closings {
    files: BTreeMap<(SessionId, LockHandle), Closing>,
}

impl Closings {
    /// Records the close of a descriptor that may be the file's last.
    pub fn descriptor_closed(&mut self, session: SessionId, handle: LockHandle, now: Instant) {
        self.insert((session, handle), Closing { is_closed: false, deadline: now + RELEASED_WITHIN }, now);
    }

    /// Records the close of the last descriptor. The locks are released as soon as that is durable.
    pub fn last_descriptor_closed(&mut self, session: SessionId, handle: LockHandle, now: Instant) {
        self.insert((session, handle), Closing { is_closed: true, deadline: now + DROPPED_WITHIN }, now);
    }

    /// Forgets a file when the release of its locks has succeeded or failed.
    pub fn forget(&mut self, session: SessionId, handle: LockHandle) {
        self.files.remove(&(session, handle));
    }

    fn insert(&mut self, file: (SessionId, LockHandle), closing: Closing, now: Instant) {
        self.files.retain(|_, closing| closing.deadline > now);
        self.files.insert(file, closing);
    }

    /// The time until which a request that has waited from `since` should wait for the release of all `locks`. `None`
    /// if there are no locks, or one is known to be held. A series of closes delays a request no longer than one close
    /// does.
    pub fn wait_deadline<'a>(
        &self,
        locks: impl Iterator<Item = &'a LockHeld>,
        since: Instant,
        now: Instant,
    ) -> Option<Instant> {
        let deadline = |lock: &LockHeld| {
            let closing = self.files.get(&(lock.session, lock.handle))?;
            let longest = if closing.is_closed { DROPPED_WITHIN } else { RELEASED_WITHIN };
            Some(closing.deadline.min(since + longest))
        };
        locks.map(deadline).min().flatten().filter(|by| *by > now)
    }
}

#[cfg(test)]
mod tests {
    use wire::id::{LockGeneration, LockOwner};
    use wire::meta::{LockMode, LockRange, Timestamp};

    use super::*;

    fn held(session: u64) -> LockHeld {
        LockHeld {
            session: SessionId(session),
            owner: LockOwner(1),
            handle: LockHandle(1),
            range: LockRange::ALL,
            mode: LockMode::Shared,
            pid: 1,
            generation: LockGeneration(session),
            since: Timestamp::default(),
        }
    }

    #[test]
    fn request_waits_only_if_all_conflicts_are_closing() {
        let (mut closings, start) = (Closings::default(), Instant::now());
        let (locks, later, expired) =
            ([held(1), held(2)], start + RELEASED_WITHIN / 2, start + RELEASED_WITHIN);
        closings.descriptor_closed(SessionId(1), LockHandle(1), start);
        closings.descriptor_closed(SessionId(2), LockHandle(2), start);
        assert_eq!(closings.wait_deadline([].iter(), start, start), None);
        assert_eq!(
            closings.wait_deadline(locks.iter(), start, start),
            None,
            "the second session closed a different file"
        );
        closings.descriptor_closed(SessionId(2), LockHandle(1), later);
        assert_eq!(closings.wait_deadline(locks.iter(), later, later), Some(expired));
        assert_eq!(closings.wait_deadline(locks.iter(), expired, expired), None);
        closings.descriptor_closed(SessionId(3), LockHandle(1), expired);
        assert_eq!(closings.files.len(), 2, "expired entries are dropped");
    }

    /// On a slow disk, the locks of a closed file must not count as held.
    #[test]
    fn last_close_extends_the_wait() {
        let (mut closings, start) = (Closings::default(), Instant::now());
        let (locks, later, expired) = ([held(1)], start + RELEASED_WITHIN / 2, start + RELEASED_WITHIN);
        closings.descriptor_closed(SessionId(1), LockHandle(1), later);
        assert_eq!(closings.wait_deadline(locks.iter(), start, expired), None);
        closings.last_descriptor_closed(SessionId(1), LockHandle(1), later);
        assert_eq!(closings.wait_deadline(locks.iter(), start, expired), Some(start + DROPPED_WITHIN));
    }
}
