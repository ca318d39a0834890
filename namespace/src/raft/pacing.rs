//! Decides how soon each follower receives new entries.
//!
//! An entry must reach a quorum before the leader replies, and the other followers only eventually. A message costs
//! both sides much more than the entries in it. The leader therefore sends new entries at once to just enough followers
//! for a quorum, and to the others in batches some milliseconds later.
//!
//! 1. Enough followers for a quorum always get entries at once. If too few respond, all of them do
//!    (`followers_needed_for_quorum_are_not_delayed`).
//! 2. The leader chooses the fastest followers, and keeps them while they stay fast (`slow_follower_is_replaced`).
//! 3. The commit index that is sent with entries is never ahead of the real one, and at most [`BATCH_INTERVAL`] old
//!    (`commit_index_is_sent_in_steps`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::types::LogId;
use crate::config::ServerId;

/// The least time between two appends to a follower that the quorum does not need.
pub const BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// A follower that has not replied within this time does not count for the quorum.
const RESPONSIVE_WITHIN: Duration = Duration::from_millis(20);
/// A chosen follower is replaced if its latency is more than this many times another one's.
const REPLACE_FACTOR: u32 = 4;

#[derive(Debug, Default)]
struct Follower {
    /// When the append in flight was sent.
    sent_at: Option<Instant>,
    failed: bool,
    /// The moving average of the reply time.
    latency: Option<Duration>,
}

impl Follower {
    fn is_responsive(&self, now: Instant) -> bool {
        !self.failed && self.sent_at.is_none_or(|sent_at| now.duration_since(sent_at) < RESPONSIVE_WITHIN)
    }
}

/// Chooses the followers that get new entries at once.
#[derive(Debug, Default)]
pub struct Pacer {
    /// The voters other than the leader.
    voters: BTreeSet<ServerId>,
    followers: BTreeMap<ServerId, Follower>,
    needed: BTreeSet<ServerId>,
}

impl Pacer {
    /// Sets the voters other than the leader.
    pub fn set_voters(&mut self, voters: BTreeSet<ServerId>) {
        self.followers.retain(|id, _| voters.contains(id));
        self.voters = voters;
    }

    /// Records that an append with entries was sent.
    pub fn record_send(&mut self, server: ServerId, now: Instant) {
        self.followers.entry(server).or_default().sent_at = Some(now);
    }

    /// Records the reply to an append, or its failure.
    pub fn record_reply(&mut self, server: ServerId, succeeded: bool, now: Instant) {
        let follower = self.followers.entry(server).or_default();
        follower.failed = !succeeded;
        if let Some(sent_at) = follower.sent_at.take() {
            let took = now.duration_since(sent_at);
            follower.latency = Some(follower.latency.map_or(took, |latency| (7 * latency + took) / 8));
        }
    }

    /// Whether a follower gets new entries at once: the quorum needs it, or it is a learner that must catch up.
    pub fn needs(&mut self, server: ServerId, now: Instant) -> bool {
        if !self.voters.contains(&server) {
            return true;
        }
        // The leader is the remaining server of the quorum.
        let wanted = self.voters.len().div_ceil(2);
        let latencies: BTreeMap<ServerId, Duration> =
            self.voters.iter().filter_map(|id| self.latency_of(*id, now)).collect();
        self.needed.retain(|id| latencies.contains_key(id));
        let fastest_other = |needed: &BTreeSet<ServerId>| {
            let others = latencies.iter().filter(|(id, _)| !needed.contains(id));
            others.min_by_key(|(_, latency)| **latency).map(|(id, latency)| (*id, *latency))
        };
        while self.needed.len() < wanted {
            let Some((id, _)) = fastest_other(&self.needed) else { return true };
            self.needed.insert(id);
        }
        let slowest = self.needed.iter().map(|id| (latencies[id], *id)).max();
        if let (Some((latency, slowest)), Some((other, faster))) = (slowest, fastest_other(&self.needed))
            && latency > REPLACE_FACTOR * faster
        {
            self.needed.remove(&slowest);
            self.needed.insert(other);
        }
        self.needed.contains(&server)
    }

    /// The latency of a follower, if it is responsive.
    fn latency_of(&self, server: ServerId, now: Instant) -> Option<(ServerId, Duration)> {
        let follower = self.followers.get(&server).filter(|follower| follower.is_responsive(now))?;
        Some((server, follower.latency?))
    }
}

/// The commit index that a follower last received, and when. The follower applies entries up to that index, which costs
/// much less in batches than one by one.
#[derive(Debug, Default)]
pub struct SentCommit(Option<(Option<LogId>, Instant)>);

impl SentCommit {
    /// The commit index to send with the next entries, given the real one.
    pub fn next(&mut self, committed: Option<LogId>, now: Instant) -> Option<LogId> {
        self.0.take_if(|(_, sent_at)| now.duration_since(*sent_at) >= BATCH_INTERVAL);
        self.0.get_or_insert((committed, now)).0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn exchange(pacer: &mut Pacer, server: ServerId, latency: Duration, now: Instant) {
        pacer.record_send(server, now);
        pacer.record_reply(server, true, now + latency);
    }

    fn needed(pacer: &mut Pacer, now: Instant) -> Vec<ServerId> {
        (1..=4).filter(|server| pacer.voters.contains(server) && pacer.needs(*server, now)).collect()
    }

    fn with_voters(voters: &[ServerId]) -> Pacer {
        let mut pacer = Pacer::default();
        pacer.set_voters(voters.iter().copied().collect());
        pacer
    }

    /// Invariant 1.
    #[test]
    fn followers_needed_for_quorum_are_not_delayed() {
        let now = Instant::now();
        let mut pacer = with_voters(&[1, 2, 3, 4]);
        assert_eq!(needed(&mut pacer, now), [1, 2, 3, 4], "no follower has replied yet");
        (1..=4).for_each(|server| exchange(&mut pacer, server, MS, now));
        assert_eq!(needed(&mut pacer, now), [1, 2], "five voters");
        pacer.record_send(1, now);
        assert_eq!(needed(&mut pacer, now + MS), [1, 2]);
        assert_eq!(needed(&mut pacer, now + RESPONSIVE_WITHIN), [2, 3], "one follower is unresponsive");
        pacer.record_reply(2, false, now);
        pacer.record_reply(3, false, now);
        assert_eq!(needed(&mut pacer, now + RESPONSIVE_WITHIN), [1, 2, 3, 4], "too many are unresponsive");
        exchange(&mut pacer, 1, MS, now);
        assert_eq!(needed(&mut pacer, now + RESPONSIVE_WITHIN), [1, 4]);
        // Two voters leave, and a learner joins.
        pacer.set_voters(BTreeSet::from([2, 3]));
        exchange(&mut pacer, 3, MS, now);
        assert_eq!(needed(&mut pacer, now + RESPONSIVE_WITHIN), [3], "three voters");
        assert!(pacer.needs(9, now));
        exchange(&mut pacer, 9, Duration::ZERO, now);
        assert_eq!(needed(&mut pacer, now + RESPONSIVE_WITHIN), [3]);
        pacer.set_voters(BTreeSet::from([2]));
        exchange(&mut pacer, 2, MS, now);
        assert_eq!(needed(&mut pacer, now + RESPONSIVE_WITHIN), [2], "two voters");
    }

    /// Invariant 3.
    #[test]
    fn commit_index_is_sent_in_steps() {
        let (mut committed, begun) = (SentCommit::default(), Instant::now());
        let id = |index| Some(openraft::testing::log_id::<super::super::types::Types>(1, 7, index));
        for (index, after, sent) in [
            (1, Duration::ZERO, 1),
            (2, BATCH_INTERVAL - MS, 1),
            (3, BATCH_INTERVAL, 3),
            (4, BATCH_INTERVAL + MS, 3),
        ] {
            assert_eq!(committed.next(id(index), begun + after), id(sent));
        }
    }

    /// Invariant 2.
    #[test]
    fn slow_follower_is_replaced() {
        let (mut pacer, now) = (with_voters(&[1, 2]), Instant::now());
        exchange(&mut pacer, 1, 2 * MS, now);
        exchange(&mut pacer, 2, MS, now);
        assert_eq!(needed(&mut pacer, now), [2]);
        for _ in 0..50 {
            exchange(&mut pacer, 2, 3 * MS, now);
        }
        assert_eq!(needed(&mut pacer, now), [2], "the other follower is not much faster");
        for _ in 0..50 {
            exchange(&mut pacer, 2, 15 * MS, now);
        }
        assert_eq!(needed(&mut pacer, now), [1]);
    }
}
