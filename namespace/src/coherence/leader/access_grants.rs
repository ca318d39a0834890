//! The leader's record of [access grants](wire::grant): their clock, the recent writers, and the revoked sessions. It does
//! no I/O.
//!
//! 1. A writer stays in the record until the bricks know that its grants are revoked, or its writes have ended
//!    (`writers_stay_until_their_revocation_is_confirmed`).

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use tokio::time::Instant;
use wire::grant::{GRANT_LIFETIME, GrantStatus, LeaderTime};
use wire::id::{Ino, SessionId};

/// How long a write grant counts. A write that a brick has admitted just before the expiry has ended by then.
const COUNTS_FOR: Duration = GRANT_LIFETIME.saturating_mul(2);

/// The record of one leader term.
#[derive(Debug)]
pub struct AccessGrants {
    clock: u64,
    started: Instant,
    /// Whether the bricks may still accept write grants of an earlier term.
    has_inherited: bool,
    /// The time of the last write grant for each file and session.
    writers: BTreeMap<(Ino, SessionId), Instant>,
    purged: Instant,
    /// See [`GrantStatus::revoked`].
    revoked: BTreeMap<SessionId, u64>,
}

/// A revocation of which the bricks have yet to learn.
#[derive(Debug)]
pub struct Revocation {
    clock: u64,
    sessions: BTreeSet<SessionId>,
}

impl AccessGrants {
    /// Starts a new clock. `has_inherited` says whether an earlier leader may have issued grants.
    pub fn new(has_inherited: bool, now: Instant) -> Self {
        Self {
            clock: RandomState::new().hash_one(()),
            started: now,
            has_inherited,
            writers: BTreeMap::new(),
            purged: now,
            revoked: BTreeMap::new(),
        }
    }

    /// A moment on the clock of this term.
    pub fn time(&self, at: Instant) -> LeaderTime {
        LeaderTime {
            clock: self.clock,
            ms: u64::try_from((at - self.started).as_millis()).unwrap_or(u64::MAX),
        }
    }

    /// The answer to a brick.
    pub fn status(&mut self, now: Instant) -> GrantStatus {
        self.purge(now);
        GrantStatus { now: self.time(now), revoked: self.revoked.clone() }
    }

    /// Records a write grant.
    pub fn add_writer(&mut self, ino: Ino, session: SessionId, now: Instant) {
        self.purge(now);
        self.writers.insert((ino, session), now);
    }

    /// The files and sessions whose write grants still count.
    pub fn writers(&self, now: Instant) -> Vec<(Ino, SessionId)> {
        self.writers.iter().filter(|(_, at)| now < **at + COUNTS_FOR).map(|(writer, _)| *writer).collect()
    }

    /// Revokes all write grants that these sessions have. Returns `None` if the bricks need not learn of anything.
    pub fn revoke(&mut self, sessions: BTreeSet<SessionId>, now: Instant) -> Option<Revocation> {
        let last = self.time(now + GRANT_LIFETIME).ms;
        self.revoked.extend(sessions.iter().map(|session| (*session, last)));
        let is_needed = !sessions.is_empty() || (self.has_inherited && now < self.started + COUNTS_FOR);
        is_needed.then_some(Revocation { clock: self.clock, sessions })
    }

    /// Notes that all bricks know of a revocation. Returns false if it is of an earlier term. The caller has issued no
    /// write grant meanwhile.
    pub fn confirm(&mut self, revocation: &Revocation) -> bool {
        let is_current = revocation.clock == self.clock;
        if is_current {
            self.has_inherited = false;
            self.writers.retain(|(_, session), _| !revocation.sessions.contains(session));
        }
        is_current
    }

    fn purge(&mut self, now: Instant) {
        if now >= self.purged + GRANT_LIFETIME {
            let ms = self.time(now).ms;
            self.revoked.retain(|_, last| ms < *last);
            self.writers.retain(|_, at| now < *at + COUNTS_FOR);
            self.purged = now;
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn writers_stay_until_their_revocation_is_confirmed() {
        let (now, file, [one, other]) = (Instant::now(), Ino(7), [1, 2].map(SessionId));
        let mut grants = AccessGrants::new(false, now);
        grants.add_writer(file, one, now);
        grants.add_writer(file, other, now);
        assert!(grants.revoke(BTreeSet::new(), now).is_none());
        let revocation = grants.revoke([one].into(), now).unwrap();
        assert_eq!(grants.status(now).revoked, BTreeMap::from([(one, grants.time(now + GRANT_LIFETIME).ms)]));
        assert_eq!(grants.writers(now).len(), 2);
        assert!(!AccessGrants::new(true, now).confirm(&revocation));
        assert!(grants.confirm(&revocation));
        assert_eq!(grants.writers(now + GRANT_LIFETIME), [(file, other)]);
        assert!(grants.status(now + COUNTS_FOR).revoked.is_empty() && grants.writers.is_empty());
    }
}
