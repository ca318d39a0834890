//! The set of ended sessions, whose writes the bricks reject.
//!
//! Session ids are assigned in order and never reused, so the set is stored as ranges. It has at most one more range
//! than there are live sessions.
//!
//! 1. The set is never pruned, so a brick never accepts a request of an old session (`ended_sessions_stay_ended`).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::{MapEpoch, SessionId};

/// The end of a range of sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Until {
    last: SessionId,
    /// The map epoch from which every session in the range has ended.
    since: MapEpoch,
}

/// A set of ended sessions, stored as ranges of ids.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EndedSessions {
    /// The ranges by their first session. No two overlap or are adjacent.
    ranges: BTreeMap<SessionId, Until>,
}

impl EndedSessions {
    fn find(&self, session: SessionId) -> Option<&Until> {
        let (_, until) = self.ranges.range(..=session).next_back()?;
        (until.last >= session).then_some(until)
    }

    /// Whether the session has ended.
    pub fn contains_key(&self, session: &SessionId) -> bool {
        self.find(*session).is_some()
    }

    /// An epoch from which every map blocks the session. A client that takes over the session's locks or leases must
    /// use only bricks that know this epoch or a later one.
    pub fn since(&self, session: SessionId) -> Option<MapEpoch> {
        self.find(session).map(|until| until.since)
    }

    /// The ranges in order: the first session, the last session, and the epoch from which they are blocked.
    pub fn each(&self) -> impl Iterator<Item = (SessionId, SessionId, MapEpoch)> + '_ {
        self.ranges.iter().map(|(first, until)| (*first, until.last, until.since))
    }

    /// The highest epoch of any range.
    pub fn newest(&self) -> Option<MapEpoch> {
        self.ranges.values().map(|until| until.since).max()
    }

    /// Records that the session has ended from this map epoch on.
    pub fn insert(&mut self, session: SessionId, epoch: MapEpoch) {
        if self.contains_key(&session) {
            return;
        }
        let (mut first, mut until) = (session, Until { last: session, since: epoch });
        if let Some((before, neighbour)) = self.ranges.range(..session).next_back()
            && neighbour.last.0.checked_add(1) == Some(session.0)
        {
            first = *before;
            until.since = until.since.max(neighbour.since);
        }
        if let Some(next) = session.0.checked_add(1).map(SessionId)
            && let Some(neighbour) = self.ranges.remove(&next)
        {
            until.last = neighbour.last;
            until.since = until.since.max(neighbour.since);
        }
        self.ranges.insert(first, until);
    }

    /// Records that the sessions from `first` to `last`, inclusive, have ended from this map epoch on.
    pub fn insert_all(&mut self, first: SessionId, last: SessionId, epoch: MapEpoch) {
        if first > last {
            return;
        }
        let (mut first, mut until) = (first, Until { last, since: epoch });
        // The new range absorbs every range that overlaps it or is adjacent to it.
        let touches = |from: &SessionId, other: &Until, first: SessionId, last: SessionId| {
            other.last.0.saturating_add(1) >= first.0 && from.0 <= last.0.saturating_add(1)
        };
        let joined: Vec<SessionId> = self
            .ranges
            .iter()
            .filter(|(from, other)| touches(from, other, first, last))
            .map(|(from, _)| *from)
            .collect();
        for from in joined {
            let Some(other) = self.ranges.remove(&from) else { continue };
            first = first.min(from);
            until.last = until.last.max(other.last);
            until.since = until.since.max(other.since);
        }
        self.ranges.insert(first, until);
    }

    /// Adds all sessions of another set.
    pub fn extend(&mut self, other: &EndedSessions) {
        for (first, until) in &other.ranges {
            self.insert_all(*first, until.last, until.since);
        }
    }

    /// The number of ranges.
    pub fn ranges(&self) -> usize {
        self.ranges.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        /// Compares with a plain map. A session's epoch never decreases, and adjacent ranges are merged.
        #[test]
        fn ended_sessions_stay_ended(ends in prop::collection::vec(0u64..40, 0..60)) {
            let (mut ended, mut model) = (EndedSessions::default(), BTreeMap::new());
            for (epoch, session) in (1..).zip(ends) {
                ended.insert(SessionId(session), MapEpoch(epoch));
                model.entry(session).or_insert(epoch);
            }
            let mut ranges = 0;
            for session in 0..41 {
                let known = model.get(&session);
                prop_assert_eq!(ended.contains_key(&SessionId(session)), known.is_some());
                if let Some(epoch) = known {
                    prop_assert!(ended.since(SessionId(session)) >= Some(MapEpoch(*epoch)));
                    ranges += usize::from(session == 0 || !model.contains_key(&(session - 1)));
                }
            }
            prop_assert_eq!(ended.ranges(), ranges);
        }
    }

    proptest! {
        #[test]
        fn inserting_a_range_equals_inserting_each_session(ranges in prop::collection::vec((0u64..40, 0u64..6), 0..12)) {
            let (mut ended, mut one_by_one) = (EndedSessions::default(), EndedSessions::default());
            for (first, more) in &ranges {
                ended.insert_all(SessionId(*first), SessionId(first + more), MapEpoch(7));
                for session in *first..=first + more {
                    one_by_one.insert(SessionId(session), MapEpoch(7));
                }
            }
            prop_assert_eq!(&ended, &one_by_one);
            let mut both = EndedSessions::default();
            both.insert(SessionId(3), MapEpoch(9));
            both.extend(&ended);
            for session in 0..50 {
                let over = session == 3 || ended.contains_key(&SessionId(session));
                prop_assert_eq!(both.contains_key(&SessionId(session)), over);
            }
        }
    }

    #[test]
    fn largest_session_id_does_not_overflow() {
        let mut ended = EndedSessions::default();
        for session in [u64::MAX, u64::MAX - 2, u64::MAX - 1] {
            ended.insert(SessionId(session), MapEpoch(1));
        }
        assert_eq!(ended.ranges(), 1);
        assert!(ended.contains_key(&SessionId(u64::MAX)) && !ended.contains_key(&SessionId(0)));
    }
}
