//! The inodes whose lease has ended before its time. The session's kernel may cache the entries of such a directory
//! until the lease would have lapsed, see [`wire::meta::ChangedEntries`].

use std::collections::{BTreeMap, VecDeque};

use tokio::time::Instant;
use wire::id::{Ino, SessionId};

use super::waits::Wait;

#[derive(Debug)]
struct Follower {
    /// When the lease would have lapsed.
    until: Instant,
    /// The client's count of invalidations in the request for the lease.
    invalidations: u64,
    /// The number of the last recall since, or 0.
    last_recall: u64,
}

/// The sessions that follow each inode.
#[derive(Debug, Default)]
pub(super) struct Followed {
    followers: BTreeMap<(Ino, SessionId), Follower>,
    /// The same in the order of their beginning, which is nearly that of their end.
    ends: VecDeque<(Instant, (Ino, SessionId))>,
}

impl Followed {
    /// Follows an inode until its lease would have lapsed.
    pub(super) fn begin(&mut self, key: (Ino, SessionId), invalidations: u64, until: Instant, now: Instant) {
        self.prune(now);
        if until > now {
            let last_recall = self.followers.get(&key).map_or(0, |follower| follower.last_recall);
            self.followers.insert(key, Follower { until, invalidations, last_recall });
            self.ends.push_back((until, key));
        }
    }

    /// Stops following an inode, if its lease was requested by this count of `invalidations`.
    pub(super) fn end(&mut self, key: (Ino, SessionId), invalidations: u64) {
        if self.followers.get(&key).is_some_and(|follower| follower.invalidations <= invalidations) {
            self.followers.remove(&key);
        }
    }

    fn prune(&mut self, now: Instant) {
        while let Some(&(_, key)) = self.ends.front().filter(|(until, _)| *until <= now) {
            self.ends.pop_front();
            if self.followers.get(&key).is_some_and(|follower| follower.until <= now) {
                self.followers.remove(&key);
            }
        }
    }

    /// The sessions that follow an inode.
    pub(super) fn sessions(&self, ino: Ino, now: Instant) -> Vec<SessionId> {
        let followers = self.followers.range((ino, SessionId(0))..=(ino, SessionId(u64::MAX)));
        followers.filter(|(_, follower)| follower.until > now).map(|((_, session), _)| *session).collect()
    }

    pub(super) fn record_recall(&mut self, key: (Ino, SessionId), number: u64) {
        if let Some(follower) = self.followers.get_mut(&key) {
            follower.last_recall = number;
        }
    }

    /// The wait of the follower's own replies about the inode.
    pub(super) fn wait(&self, ino: Ino, session: SessionId) -> Option<Wait> {
        let follower = self.followers.get(&(ino, session))?;
        Some(Wait { session, number: follower.last_recall, until: follower.until })
    }
}
