//! Open files that hold locks and may have just been closed.
//!
//! Linux tells a mount of each descriptor that is closed, and waits for the answer; that it was the last one, which ends `flock` and OFD
//! locks, it tells afterwards, and does not wait. A program that asks elsewhere next would meet a lock of a file that is closed.

use std::collections::BTreeMap;

use tokio::time::Instant;
use wire::id::{LockHandle, SessionId};
use wire::meta::LockHeld;
use wire::timing::RELEASED_WITHIN;

/// See the module's head.
#[derive(Debug, Default)]
pub struct Closings {
    /// When it is known whether they are closed.
    known_by: BTreeMap<(SessionId, LockHandle), Instant>,
}

impl Closings {
    /// A descriptor of an open file is closed.
    pub fn told(&mut self, session: SessionId, handle: LockHandle, now: Instant) {
        self.known_by.retain(|_, by| *by > now);
        self.known_by.insert((session, handle), now + RELEASED_WITHIN);
    }

    /// Until when it may turn out that all of these locks have ended; `None` if there are none, or one is known to be held.
    pub fn may_end<'a>(&self, locks: impl Iterator<Item = &'a LockHeld>, now: Instant) -> Option<Instant> {
        let known_by = |lock: &LockHeld| self.known_by.get(&(lock.session, lock.handle)).copied();
        locks.map(known_by).min().flatten().filter(|by| *by > now)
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
    fn locks_are_waited_for_while_all_may_end() {
        let (mut closings, start) = (Closings::default(), Instant::now());
        let (locks, later, over) = ([held(1), held(2)], start + RELEASED_WITHIN / 2, start + RELEASED_WITHIN);
        closings.told(SessionId(1), LockHandle(1), start);
        closings.told(SessionId(2), LockHandle(2), start);
        assert_eq!(closings.may_end([].iter(), start), None);
        assert_eq!(closings.may_end(locks.iter(), start), None, "another file of the second was closed");
        closings.told(SessionId(2), LockHandle(1), later);
        assert_eq!(closings.may_end(locks.iter(), later), Some(over));
        assert_eq!(closings.may_end(locks.iter(), over), None);
        closings.told(SessionId(3), LockHandle(1), over);
        assert_eq!(closings.known_by.len(), 2, "what is over is forgotten");
    }
}
