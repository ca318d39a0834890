//! Lets one joining host at a time decide whether the cluster needs another namespace server. It does no I/O.
//!
//! Only the leader's memory has the turn. A change of leader can therefore give a cluster one server more than it needs.

use std::time::Duration;

use tokio::time::Instant;
use wire::id::NodeId;

/// A host that has not become a voter within this time loses its turn.
const TURN_LIMIT: Duration = Duration::from_secs(120);

#[derive(Debug)]
struct Holder {
    node: NodeId,
    /// The number of voters when the turn began.
    voters: usize,
    until: Instant,
}

/// The turn to become a namespace server. It ends when the number of voters changes.
#[derive(Debug, Default)]
pub(super) struct Turn(Option<Holder>);

impl Turn {
    /// Gives a host the turn, unless another one has it. Returns whether it did.
    pub(super) fn take(&mut self, node: NodeId, voters: usize, now: Instant) -> bool {
        let is_busy = |holder: &Holder| holder.node != node && holder.voters == voters && now < holder.until;
        let is_free = !self.0.as_ref().is_some_and(is_busy);
        if is_free {
            self.0 = Some(Holder { node, voters, until: now + TURN_LIMIT });
        }
        is_free
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_lasts_until_the_voters_change_or_its_time_is_up() {
        let [first, second] = [1, 2].map(|byte| NodeId([byte; 16]));
        let now = Instant::now();
        let mut turn = Turn::default();
        assert!(turn.take(first, 1, now));
        assert!(!turn.take(second, 1, now));
        assert!(turn.take(first, 1, now), "a repeated join");
        assert!(turn.take(second, 2, now));
        assert!(!turn.take(first, 2, now + TURN_LIMIT / 2));
        assert!(turn.take(first, 2, now + TURN_LIMIT));
    }
}
