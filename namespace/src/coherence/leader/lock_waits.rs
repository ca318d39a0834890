//! The queue of requests that wait for locks. It does no I/O: the caller passes in the held locks and the time.
//!
//! 1. Earlier waiters come first. A lock is not reported as free if an earlier waiter can take a conflicting one now
//!    (`earlier_waiters_come_first`).
//! 2. A waiter that repeats its request in time keeps its position (`repeated_request_keeps_its_position`).
//! 3. A deadlock is found when the last waiter of the cycle begins to wait (`deadlocks_are_detected`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use wire::id::{Ino, LockGeneration};
use wire::meta::lock_table::{Holder, conflicts};
use wire::meta::{LockHeld, LockKind, LockRange, LockRequest, Timestamp};

#[derive(Debug)]
struct Wait {
    since: Instant,
    holder: Holder,
    request: LockRequest,
    changed: Arc<Notify>,
}

/// Identifies a wait across repeated requests.
type WaitKey = (Holder, Ino, LockKind, LockRange);

fn key_of(wait: &Wait) -> WaitKey {
    (wait.holder, wait.request.ino, wait.request.kind, wait.request.range)
}

/// A wait whose request has timed out, and that a repeated request can resume.
#[derive(Debug)]
struct Paused {
    number: u64,
    since: Instant,
    at: Instant,
}

/// A request that is repeated within this time resumes its wait.
const RETRY_WITHIN: Duration = Duration::from_secs(2);

/// The waits for locks on all files.
#[derive(Debug, Default)]
pub struct LockWaits {
    next: u64,
    paused: BTreeMap<WaitKey, Paused>,
    /// The waits by number, which is their order of arrival.
    waits: BTreeMap<u64, Wait>,
}

impl LockWaits {
    /// Adds a waiter. Returns its number in the queue, and the signal that wakes it after a change.
    pub fn begin(&mut self, holder: Holder, request: LockRequest, now: Instant) -> (u64, Arc<Notify>) {
        let changed = Arc::new(Notify::new());
        let mut wait = Wait { since: now, holder, request, changed: changed.clone() };
        let paused = self.paused.remove(&key_of(&wait));
        let resumed = paused.filter(|p| now.saturating_duration_since(p.at) <= RETRY_WITHIN);
        let number = match resumed {
            Some(resumed) => {
                wait.since = resumed.since;
                resumed.number
            }
            None => {
                self.next += 1;
                self.next
            }
        };
        self.waits.insert(number, wait);
        (number, changed)
    }

    /// Removes a waiter, and wakes the others on its file. If its request has `timed_out`, the waiter's position is
    /// kept for the repeated request.
    pub fn end(&mut self, number: u64, timed_out: Option<Instant>) {
        let Some(wait) = self.waits.remove(&number) else { return };
        if let Some(at) = timed_out {
            self.paused.retain(|_, paused| at.saturating_duration_since(paused.at) <= RETRY_WITHIN);
            self.paused.insert(key_of(&wait), Paused { number, since: wait.since, at });
        }
        self.wake(wait.request.ino);
    }

    /// Cancels a wait. Its pending requests find no blocker, and return.
    pub fn withdraw(&mut self, holder: Holder, request: &LockRequest) {
        self.wake(request.ino);
        self.waits.retain(|_, wait| (wait.holder, &wait.request) != (holder, request));
    }

    /// The number, owner, request and start of each wait, oldest first.
    pub fn all(&self) -> Vec<(u64, Holder, LockRequest, Instant)> {
        self.waits.iter().map(|(number, wait)| (*number, wait.holder, wait.request, wait.since)).collect()
    }

    /// Whether any waiter wants a range that overlaps this request.
    pub fn has_waiters(&self, request: &LockRequest) -> bool {
        let is_same_file = |other: &LockRequest| (other.ino, other.kind) == (request.ino, request.kind);
        self.waits
            .values()
            .any(|wait| is_same_file(&wait.request) && wait.request.range.overlaps(request.range))
    }

    /// Whether any waiter wants a lock of a file.
    pub fn is_awaited(&self, ino: Ino) -> bool {
        self.waits.values().any(|wait| wait.request.ino == ino)
    }

    /// Wakes the waiters for the locks of a file.
    pub fn wake(&self, ino: Ino) {
        // `notify_one` stores a permit for a request that is about to wait.
        self.waits.values().filter(|wait| wait.request.ino == ino).for_each(|wait| wait.changed.notify_one());
    }

    /// The lock that blocks a waiter: one of `held`, or one that an earlier waiter is about to take.
    pub fn blocker(&self, number: u64, held: &[LockHeld]) -> Option<LockHeld> {
        let own = self.waits.get(&number)?;
        let mut held = held.to_vec();
        for wait in self.waits.range(..number).map(|(_, wait)| wait) {
            let is_same_file = (wait.request.ino, wait.request.kind) == (own.request.ino, own.request.kind);
            if is_same_file && conflicts(&held, wait.holder, &wait.request).next().is_none() {
                held.push(as_if_held(wait));
            }
        }
        conflicts(&held, own.holder, &own.request).next().copied()
    }

    /// Whether waiting for `request` would close a cycle of waiters. `held` returns the locks of a request's file and
    /// kind. Only range locks are checked, as on Linux.
    ///
    /// # Errors
    /// Those of `held`.
    pub fn would_deadlock<E>(
        &self,
        holder: Holder,
        request: &LockRequest,
        held: impl Fn(&LockRequest) -> Result<Vec<LockHeld>, E>,
    ) -> Result<bool, E> {
        if request.kind != LockKind::Range {
            return Ok(false);
        }
        let mut seen: BTreeSet<Holder> = BTreeSet::new();
        let mut waited_for = conflicting_holders(&held(request)?, holder, request);
        while let Some(other) = waited_for.pop() {
            if other == holder {
                return Ok(true);
            }
            if !seen.insert(other) {
                continue;
            }
            for wait in self.waits.values().filter(|w| w.holder == other && w.request.kind == LockKind::Range)
            {
                waited_for.extend(conflicting_holders(&held(&wait.request)?, other, &wait.request));
            }
        }
        Ok(false)
    }
}

fn conflicting_holders(held: &[LockHeld], holder: Holder, request: &LockRequest) -> Vec<Holder> {
    conflicts(held, holder, request).map(|lock| (lock.session, lock.owner)).collect()
}

fn as_if_held(wait: &Wait) -> LockHeld {
    let LockRequest { owner, handle, range, mode, pid, .. } = wait.request;
    let (session, generation, since) = (wait.holder.0, LockGeneration(0), Timestamp::default());
    LockHeld { session, owner, handle, range, mode, pid, generation, since }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::convert::Infallible;

    use wire::id::{LockHandle, LockOwner, SessionId};
    use wire::meta::LockMode;

    use super::*;

    fn holder(owner: u64) -> Holder {
        (SessionId(1), LockOwner(owner))
    }

    fn request(ino: u64, owner: u64, mode: LockMode) -> LockRequest {
        LockRequest {
            ino: Ino(ino),
            kind: LockKind::Range,
            owner: LockOwner(owner),
            handle: LockHandle(1),
            range: LockRange { start: 5, end: 9 },
            mode,
            pid: 1,
        }
    }

    fn held(owner: u64, mode: LockMode) -> LockHeld {
        as_if_held(&Wait {
            since: Instant::now(),
            holder: holder(owner),
            request: request(1, owner, mode),
            changed: Arc::default(),
        })
    }

    #[test]
    fn withdrawn_wait_causes_no_deadlock() {
        let mut waits = LockWaits::default();
        // Each owner holds the file with its own number, and wants the other file.
        let (first, second) = (request(2, 1, LockMode::Exclusive), request(1, 2, LockMode::Exclusive));
        let holds =
            |request: &LockRequest| Ok::<_, Infallible>(vec![held(request.ino.0, LockMode::Exclusive)]);
        waits.begin(holder(1), first, Instant::now());
        waits.withdraw(holder(2), &second);
        assert_eq!(waits.would_deadlock(holder(2), &second, holds), Ok(true));
        waits.withdraw(holder(1), &first);
        assert_eq!(waits.would_deadlock(holder(2), &second, holds), Ok(false));
    }

    /// Readers do not overtake a writer that can take the lock. Readers ahead of the writer all proceed at once.
    #[test]
    fn earlier_waiters_come_first() {
        use LockMode::{Exclusive, Shared};
        let (mut waits, now) = (LockWaits::default(), Instant::now());
        let mut enqueue = |owner, mode| waits.begin(holder(owner), request(1, owner, mode), now).0;
        let (a, b, writer, c) =
            (enqueue(1, Shared), enqueue(2, Shared), enqueue(3, Exclusive), enqueue(4, Shared));
        let other_file = waits.begin(holder(5), request(2, 5, Exclusive), now).0;
        let free = |waits: &LockWaits, held: &[LockHeld]| {
            [a, b, writer, c, other_file].map(|number| waits.blocker(number, held).is_none())
        };
        let exclusive = [held(9, Exclusive)];
        assert_eq!(free(&waits, &exclusive), [false, false, false, false, false]);
        // The other file has no locks.
        assert!(waits.blocker(other_file, &[]).is_none());
        assert_eq!(free(&waits, &[])[..4], [true, true, false, true]);
        // While a reader holds the lock, the writer cannot take it, so the readers behind the writer proceed too.
        assert_eq!(free(&waits, &[held(9, Shared)])[..4], [true, true, false, true]);
        waits.end(a, None);
        waits.end(b, None);
        assert_eq!(free(&waits, &[])[..4], [true, true, true, false]);
        waits.end(writer, None);
        assert!(waits.blocker(c, &[]).is_none());
    }

    /// Only the waiter that closes the cycle gets the error.
    #[test]
    fn deadlocks_are_detected() {
        use LockMode::Exclusive;
        for length in 1..5u64 {
            let mut waits = LockWaits::default();
            // Owner n holds file n, and waits for the next one's.
            let of = |request: &LockRequest| Ok::<_, Infallible>(vec![held(request.ino.0, Exclusive)]);
            for owner in 0..length {
                let next = (owner + 1) % length;
                let wanted = request(next, owner, Exclusive);
                let is_deadlock = waits.would_deadlock(holder(owner), &wanted, of).unwrap();
                assert_eq!(is_deadlock, length > 1 && owner + 1 == length, "{owner} of {length}");
                let flock = LockRequest { kind: LockKind::Flock, ..wanted };
                assert!(!waits.would_deadlock(holder(owner), &flock, of).unwrap());
                waits.begin(holder(owner), wanted, Instant::now());
            }
        }
    }

    /// A waiter that returns late, or whose wait has ended without a timeout, goes to the end of the queue.
    #[test]
    fn repeated_request_keeps_its_position() {
        let (mut waits, start) = (LockWaits::default(), Instant::now());
        let wanted = |owner| request(1, owner, LockMode::Exclusive);
        let first = waits.begin(holder(1), wanted(1), start).0;
        let second = waits.begin(holder(2), wanted(2), start + RETRY_WITHIN / 2).0;
        let order =
            |waits: &LockWaits| waits.all().iter().map(|(_, holder, _, _)| holder.1.0).collect::<Vec<_>>();
        waits.end(first, Some(start + RETRY_WITHIN));
        assert_eq!(waits.begin(holder(1), wanted(1), start + RETRY_WITHIN * 2).0, first);
        assert_eq!((order(&waits), waits.all()[0].3), (vec![1, 2], start));
        waits.end(first, Some(start + RETRY_WITHIN * 2));
        waits.begin(holder(1), wanted(1), start + RETRY_WITHIN * 4);
        assert_eq!((order(&waits), waits.all()[1].3), (vec![2, 1], start + RETRY_WITHIN * 4));
        waits.end(second, None);
        waits.begin(holder(2), wanted(2), start + RETRY_WITHIN * 4);
        assert_eq!(order(&waits), [1, 2]);
    }
}
