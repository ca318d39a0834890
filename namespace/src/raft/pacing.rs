//! How soon each member gets what is new.
//!
//! A majority has to have an entry before anybody is answered, and all have to have it sooner or later. Each message costs the one who sends it and the one who
//! gets it much more than the entries in it. So as many members as are needed for a majority get what is new at once, and the others some
//! milliseconds later, many entries together.
//!
//! 1. There are always as many who get it at once as a majority needs, unless others do not answer: then everybody does
//!    (`whoever_is_needed_does_not_wait`).
//! 2. Those are chosen who answer fastest, and kept while they do (`who_becomes_slow_is_replaced`).
//! 3. With entries nobody is told that more is decided than is, or less than was [`GATHER`] ago (`what_is_decided_is_told_in_steps`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::types::LogId;
use crate::config::MemberId;

/// Least time between two messages with entries to a member that is not needed for a majority.
pub const GATHER: Duration = Duration::from_millis(10);
/// Who does not answer for so long is not counted on.
const PATIENCE: Duration = Duration::from_millis(20);
/// Who takes so many times as long as another one is replaced by that.
const SLOWER: u32 = 4;

#[derive(Debug, Default)]
struct Follower {
    /// When the message was sent that is not answered yet.
    asked: Option<Instant>,
    failed: bool,
    /// How long answers take, as an average of the last ones.
    takes: Option<Duration>,
}

impl Follower {
    fn answers(&self, now: Instant) -> bool {
        !self.failed && self.asked.is_none_or(|asked| now.duration_since(asked) < PATIENCE)
    }
}

/// See the module's head.
#[derive(Debug, Default)]
pub struct Pace {
    /// Whose answers count, but for the leader's own.
    voters: BTreeSet<MemberId>,
    followers: BTreeMap<MemberId, Follower>,
    needed: BTreeSet<MemberId>,
}

impl Pace {
    /// These are the other members that vote.
    pub fn set_voters(&mut self, voters: BTreeSet<MemberId>) {
        self.followers.retain(|id, _| voters.contains(id));
        self.voters = voters;
    }

    /// A message with entries is sent.
    pub fn asked(&mut self, member: MemberId, now: Instant) {
        self.followers.entry(member).or_default().asked = Some(now);
    }

    /// It was answered, or not.
    pub fn answered(&mut self, member: MemberId, well: bool, now: Instant) {
        let follower = self.followers.entry(member).or_default();
        follower.failed = !well;
        if let Some(asked) = follower.asked.take() {
            let took = now.duration_since(asked);
            follower.takes = Some(follower.takes.map_or(took, |takes| (7 * takes + took) / 8));
        }
    }

    /// Whether a member is to get what is new at once: a majority needs it, or it is to catch up before it votes.
    pub fn needs(&mut self, member: MemberId, now: Instant) -> bool {
        if !self.voters.contains(&member) {
            return true;
        }
        // Beside the leader.
        let wanted = self.voters.len().div_ceil(2);
        let answer: BTreeMap<MemberId, Duration> =
            self.voters.iter().filter_map(|id| self.speed(*id, now)).collect();
        self.needed.retain(|id| answer.contains_key(id));
        let fastest_other = |needed: &BTreeSet<MemberId>| {
            let others = answer.iter().filter(|(id, _)| !needed.contains(id));
            others.min_by_key(|(_, takes)| **takes).map(|(id, takes)| (*id, *takes))
        };
        while self.needed.len() < wanted {
            let Some((id, _)) = fastest_other(&self.needed) else { return true };
            self.needed.insert(id);
        }
        let slowest = self.needed.iter().map(|id| (answer[id], *id)).max();
        if let (Some((takes, slowest)), Some((other, faster))) = (slowest, fastest_other(&self.needed))
            && takes > SLOWER * faster
        {
            self.needed.remove(&slowest);
            self.needed.insert(other);
        }
        self.needed.contains(&member)
    }

    /// How long the answers of a member take, if it answers.
    fn speed(&self, member: MemberId, now: Instant) -> Option<(MemberId, Duration)> {
        let follower = self.followers.get(&member).filter(|follower| follower.answers(now))?;
        Some((member, follower.takes?))
    }
}

/// What a member was last told to be decided, and when. It applies what it is told, and many entries together cost it much less than each by itself.
#[derive(Debug, Default)]
pub struct Decided(Option<(Option<LogId>, Instant)>);

impl Decided {
    /// What to tell with the next entries, when so much is decided.
    pub fn tell(&mut self, decided: Option<LogId>, now: Instant) -> Option<LogId> {
        self.0.take_if(|(_, told_at)| now.duration_since(*told_at) >= GATHER);
        self.0.get_or_insert((decided, now)).0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn exchange(pace: &mut Pace, member: MemberId, takes: Duration, now: Instant) {
        pace.asked(member, now);
        pace.answered(member, true, now + takes);
    }

    fn needed(pace: &mut Pace, now: Instant) -> Vec<MemberId> {
        (1..=4).filter(|member| pace.voters.contains(member) && pace.needs(*member, now)).collect()
    }

    fn of(voters: &[MemberId]) -> Pace {
        let mut pace = Pace::default();
        pace.set_voters(voters.iter().copied().collect());
        pace
    }

    /// Rule 1.
    #[test]
    fn whoever_is_needed_does_not_wait() {
        let now = Instant::now();
        let mut pace = of(&[1, 2, 3, 4]);
        assert_eq!(needed(&mut pace, now), [1, 2, 3, 4], "nobody has answered yet");
        (1..=4).for_each(|member| exchange(&mut pace, member, MS, now));
        assert_eq!(needed(&mut pace, now), [1, 2], "of five");
        pace.asked(1, now);
        assert_eq!(needed(&mut pace, now + MS), [1, 2]);
        assert_eq!(needed(&mut pace, now + PATIENCE), [2, 3], "one does not answer");
        pace.answered(2, false, now);
        pace.answered(3, false, now);
        assert_eq!(needed(&mut pace, now + PATIENCE), [1, 2, 3, 4], "too many do not");
        exchange(&mut pace, 1, MS, now);
        assert_eq!(needed(&mut pace, now + PATIENCE), [1, 4]);
        // Others leave, and one who does not vote yet joins.
        pace.set_voters(BTreeSet::from([2, 3]));
        exchange(&mut pace, 3, MS, now);
        assert_eq!(needed(&mut pace, now + PATIENCE), [3], "of three");
        assert!(pace.needs(9, now));
        exchange(&mut pace, 9, Duration::ZERO, now);
        assert_eq!(needed(&mut pace, now + PATIENCE), [3]);
        pace.set_voters(BTreeSet::from([2]));
        exchange(&mut pace, 2, MS, now);
        assert_eq!(needed(&mut pace, now + PATIENCE), [2], "of two");
    }

    /// Rule 3.
    #[test]
    fn what_is_decided_is_told_in_steps() {
        let (mut decided, begun) = (Decided::default(), Instant::now());
        let id = |index| Some(openraft::testing::log_id::<super::super::types::Types>(1, 7, index));
        for (index, after, told) in
            [(1, Duration::ZERO, 1), (2, GATHER - MS, 1), (3, GATHER, 3), (4, GATHER + MS, 3)]
        {
            assert_eq!(decided.tell(id(index), begun + after), id(told));
        }
    }

    /// Rule 2.
    #[test]
    fn who_becomes_slow_is_replaced() {
        let (mut pace, now) = (of(&[1, 2]), Instant::now());
        exchange(&mut pace, 1, 2 * MS, now);
        exchange(&mut pace, 2, MS, now);
        assert_eq!(needed(&mut pace, now), [2]);
        for _ in 0..50 {
            exchange(&mut pace, 2, 3 * MS, now);
        }
        assert_eq!(needed(&mut pace, now), [2], "as long as the other one is not much faster");
        for _ in 0..50 {
            exchange(&mut pace, 2, 15 * MS, now);
        }
        assert_eq!(needed(&mut pace, now), [1]);
    }
}
