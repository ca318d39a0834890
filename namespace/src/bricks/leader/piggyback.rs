//! Requests to bricks that send heartbeats but are unreachable from the leader, because of a firewall on either host.
//! The requests travel in heartbeat replies, and the bricks send the results back.
//!
//! ```text
//! queued ──── the brick's heartbeat ────> sent ──── the brick's result ────> answered
//!    └──────── the caller stops waiting ────┴──────────────────────────────> forgotten
//! ```
//!
//! 1. Each request is sent once and answered once (`errands_are_run_once`).
//! 2. After a brick has run a piggybacked request, the leader piggybacks the next ones without delay until it reaches
//!    the brick again (`errands_are_run_once`).
//! 3. The leader does not warn of a brick that was unreachable only because it was stopping
//!    (`only_who_lives_on_unreached_is_told_of`).

use std::collections::BTreeMap;

use tokio::sync::oneshot;
use wire::brick::{BrickReply, BrickRequest};
use wire::id::{BootId, BrickId};
use wire::status::Status;

/// The most requests in one heartbeat reply.
const MAX_PER_HEARTBEAT: usize = 64;
/// An unreachable incarnation that sends this many further heartbeats is not just stopping.
const HEARTBEATS_BEFORE_WARNING: u64 = 3;

/// A brick's result of a request.
pub type Answer = Result<BrickReply, Status>;

struct Pending {
    brick: BrickId,
    /// The request, until it is sent.
    request: Option<BrickRequest>,
    reply_to: oneshot::Sender<Answer>,
}

/// The piggybacked requests that await their results.
#[derive(Default)]
pub struct Errands {
    last: u64,
    waiting: BTreeMap<u64, Pending>,
    /// The bricks that only piggybacked requests reach, each with its incarnation and its number of heartbeats since.
    piggyback_only: BTreeMap<BrickId, (BootId, u64)>,
}

impl Errands {
    /// An empty queue whose requests get numbers above `last`.
    pub fn after(last: u64) -> Self {
        Self { last, ..Self::default() }
    }

    /// Queues a request for a brick. The receiver fails if this server loses the leadership.
    pub fn leave(&mut self, brick: BrickId, request: BrickRequest) -> oneshot::Receiver<Answer> {
        // Drops the requests whose callers have stopped waiting.
        self.waiting.retain(|_, pending| !pending.reply_to.is_closed());
        let (reply_to, answer) = oneshot::channel();
        self.last += 1;
        self.waiting.insert(self.last, Pending { brick, request: Some(request), reply_to });
        answer
    }

    /// Takes the requests for the reply to a brick's heartbeat.
    pub fn take(&mut self, brick: BrickId) -> Vec<(u64, BrickRequest)> {
        let queued = self
            .waiting
            .iter_mut()
            .filter(|(_, pending)| pending.brick == brick && !pending.reply_to.is_closed());
        queued
            .filter_map(|(number, pending)| Some((*number, pending.request.take()?)))
            .take(MAX_PER_HEARTBEAT)
            .collect()
    }

    /// Passes a result to its caller. Returns the brick if the caller was still waiting and the brick is not known to
    /// be unreachable. Such a brick may be unreachable, or only slow.
    pub fn carried(&mut self, number: u64, answer: Answer) -> Option<BrickId> {
        let Pending { brick, reply_to, .. } = self.waiting.remove(&number)?;
        (reply_to.send(answer).is_ok() && !self.is_only_so(brick)).then_some(brick)
    }

    /// Records that a brick which runs piggybacked requests did not answer at its address.
    pub fn not_reached(&mut self, brick: BrickId, boot: BootId) {
        self.piggyback_only.entry(brick).or_insert((boot, 0));
    }

    /// Counts a heartbeat. Returns true once, when it is certain that the brick keeps running and is unreachable.
    pub fn heard(&mut self, brick: BrickId, boot: BootId) -> bool {
        match self.piggyback_only.get_mut(&brick) {
            Some((unreachable, heartbeats)) if *unreachable == boot => {
                *heartbeats += 1;
                *heartbeats == HEARTBEATS_BEFORE_WARNING
            }
            // The leader reached a new incarnation when it admitted it.
            _ => {
                self.piggyback_only.remove(&brick);
                false
            }
        }
    }

    /// Records that a brick has answered at its address. Returns whether it was unreachable before.
    pub fn reached(&mut self, brick: BrickId) -> bool {
        self.piggyback_only.remove(&brick).is_some()
    }

    /// Whether only piggybacked requests are known to reach the brick.
    pub fn is_only_so(&self, brick: BrickId) -> bool {
        self.piggyback_only.contains_key(&brick)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const A: BrickId = BrickId(1);
    const B: BrickId = BrickId(2);

    /// Invariant 3.
    #[test]
    fn only_who_lives_on_unreached_is_told_of() {
        let mut queue = Errands::default();
        queue.not_reached(A, BootId(1));
        queue.not_reached(B, BootId(1));
        assert_eq!([1; 5].map(|boot| queue.heard(A, BootId(boot))), [false, false, true, false, false]);
        assert_eq!([1, 2, 2, 2, 2].map(|boot| queue.heard(B, BootId(boot))), [false; 5]);
        assert!(queue.is_only_so(A) && !queue.is_only_so(B));
        queue.not_reached(A, BootId(1));
        assert_eq!([1; 5].map(|boot| queue.heard(A, BootId(boot))), [false; 5], "the leader warns once");
    }

    #[test]
    fn an_answer_to_an_earlier_leader_counts_for_nothing() {
        let mut earlier = Errands::default();
        let _asked = earlier.leave(A, BrickRequest::Ping);
        let number = earlier.take(A)[0].0;
        let mut queue = Errands::after(number);
        let mut answer = queue.leave(A, BrickRequest::Commit);
        assert_eq!(queue.carried(number, Ok(BrickReply::Done)), None);
        assert!(answer.try_recv().is_err());
    }

    /// Invariants 1 and 2.
    #[test]
    fn errands_are_run_once() {
        let mut queue = Errands::default();
        let mut first = queue.leave(A, BrickRequest::Ping);
        let abandoned = queue.leave(A, BrickRequest::Commit);
        let mut other = queue.leave(B, BrickRequest::Ping);
        drop(abandoned);
        assert_eq!(queue.take(A), [(1, BrickRequest::Ping)]);
        assert!(queue.take(A).is_empty() && !queue.is_only_so(A));
        assert_eq!(queue.carried(1, Ok(BrickReply::Done)), Some(A));
        assert_eq!(queue.carried(1, Err(Status::Busy)), None);
        assert!(!queue.is_only_so(A), "the brick may only have been slow");
        queue.not_reached(A, BootId(1));
        assert_eq!(first.try_recv().unwrap(), Ok(BrickReply::Done));
        assert!(queue.is_only_so(A) && !queue.is_only_so(B));
        assert!(queue.reached(A) && !queue.reached(A) && !queue.is_only_so(A));
        assert!(other.try_recv().is_err());
        let late = queue.leave(A, BrickRequest::Ping);
        assert_eq!(queue.take(A).len(), 1);
        drop(late);
        assert_eq!(queue.carried(4, Ok(BrickReply::Done)), None, "the brick has answered at its address");
        assert!(!queue.is_only_so(A));
        for _ in 0..MAX_PER_HEARTBEAT {
            drop(queue.leave(B, BrickRequest::Ping));
        }
        let many: Vec<_> = (0..=MAX_PER_HEARTBEAT).map(|_| queue.leave(B, BrickRequest::Ping)).collect();
        assert_eq!(
            (queue.take(B).len(), queue.take(B).len(), many.len()),
            (MAX_PER_HEARTBEAT, 2, MAX_PER_HEARTBEAT + 1)
        );
    }
}
