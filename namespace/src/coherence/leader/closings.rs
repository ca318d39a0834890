//! Open files that hold locks and may have just been closed.
//!
//! Linux tells a mount of each descriptor that is closed, and waits for the answer; that it was the last one, which ends `flock` and OFD
//! locks, it tells afterwards, and does not wait. A program that asks elsewhere next would meet a lock of a file that is closed.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::{LockHandle, SessionId};
use wire::meta::LockHeld;
use wire::timing::RELEASED_WITHIN;

/// Longest wait for the log to take that the locks of a closed file are gone.
const DROPPED_WITHIN: Duration = Duration::from_secs(2);

/// What is known of an open file.
#[derive(Debug, Clone, Copy)]
struct Closing {
    /// Its last descriptor is closed for certain.
    is_closed: bool,
    /// Its locks are gone by then, or stay.
    known_by: Instant,
}

/// See the module's head.
#[derive(Debug, Default)]
pub struct Closings {
    files: BTreeMap<(SessionId, LockHandle), Closing>,
}

impl Closings {
    /// A descriptor of an open file is closed.
    pub fn told(&mut self, session: SessionId, handle: LockHandle, now: Instant) {
        self.note((session, handle), Closing { is_closed: false, known_by: now + RELEASED_WITHIN }, now);
    }

    /// It was the last one: its locks go as soon as that is durable.
    pub fn closed(&mut self, session: SessionId, handle: LockHandle, now: Instant) {
        self.note((session, handle), Closing { is_closed: true, known_by: now + DROPPED_WITHIN }, now);
    }

    /// That is over.
    pub fn forget(&mut self, session: SessionId, handle: LockHandle) {
        self.files.remove(&(session, handle));
    }

    fn note(&mut self, file: (SessionId, LockHandle), closing: Closing, now: Instant) {
        self.files.retain(|_, closing| closing.known_by > now);
        self.files.insert(file, closing);
    }

    /// Until when it may turn out that all of these locks have ended, for somebody who waits `since` then; `None` if there are none, or one
    /// is known to be held. Descriptors that are closed one after the other hold nobody up for longer than one does.
    pub fn may_end<'a>(
        &self,
        locks: impl Iterator<Item = &'a LockHeld>,
        since: Instant,
        now: Instant,
    ) -> Option<Instant> {
        let known_by = |lock: &LockHeld| {
            let closing = self.files.get(&(lock.session, lock.handle))?;
            let longest = if closing.is_closed { DROPPED_WITHIN } else { RELEASED_WITHIN };
            Some(closing.known_by.min(since + longest))
        };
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
        assert_eq!(closings.may_end([].iter(), start, start), None);
        assert_eq!(
            closings.may_end(locks.iter(), start, start),
            None,
            "another file of the second was closed"
        );
        closings.told(SessionId(2), LockHandle(1), later);
        assert_eq!(closings.may_end(locks.iter(), later, later), Some(over));
        assert_eq!(closings.may_end(locks.iter(), over, over), None);
        closings.told(SessionId(3), LockHandle(1), over);
        assert_eq!(closings.files.len(), 2, "what is over is forgotten");
    }

    /// A slow disk does not make a closed file an open one.
    #[test]
    fn only_what_is_closed_for_certain_is_waited_for_longer() {
        let (mut closings, start) = (Closings::default(), Instant::now());
        let (locks, later, over) = ([held(1)], start + RELEASED_WITHIN / 2, start + RELEASED_WITHIN);
        closings.told(SessionId(1), LockHandle(1), later);
        assert_eq!(closings.may_end(locks.iter(), start, over), None);
        closings.closed(SessionId(1), LockHandle(1), later);
        assert_eq!(closings.may_end(locks.iter(), start, over), Some(start + DROPPED_WITHIN));
    }
}
