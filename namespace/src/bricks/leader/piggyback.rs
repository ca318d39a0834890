//! Requests to bricks that send heartbeats but are unreachable from the leader, because of a firewall on either host.
//! The requests travel in heartbeat replies, and the bricks send the results back.
//!
//! ```text
//! queued ──── the brick's heartbeat ────> sent ──── the brick's result ────> answered
//!    └──────── the caller stops waiting ────┴──────────────────────────────> forgotten
//! ```
//!
//! 1. Each request is sent once and answered once (`piggybacked_request_is_sent_and_answered_once`).
//! 2. After a brick has run a piggybacked request, the leader piggybacks the next ones without delay until it reaches
//!    the brick again (`piggybacked_request_is_sent_and_answered_once`).
//! 3. The leader does not warn of a brick that was unreachable only because it was stopping
//!    (`only_a_running_unreachable_brick_is_reported`).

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
pub type BrickResult = Result<BrickReply, Status>;

struct Pending {
    brick: BrickId,
    /// The request, until it is sent.
    request: Option<BrickRequest>,
    reply_to: oneshot::Sender<BrickResult>,
}

/// The piggybacked requests that await their results.
#[derive(Default)]
pub struct PiggybackQueue {
    last: u64,
    waiting: BTreeMap<u64, Pending>,
    /// The bricks that only piggybacked requests reach, each with its incarnation and its number of heartbeats since.
    piggyback_only: BTreeMap<BrickId, (BootId, u64)>,
}

impl PiggybackQueue {
    /// An empty queue whose requests get numbers above `last`.
    pub fn after(last: u64) -> Self {
        Self { last, ..Self::default() }
    }

    /// Queues a request for a brick. The receiver fails if this server loses the leadership.
    pub fn push(&mut self, brick: BrickId, request: BrickRequest) -> oneshot::Receiver<BrickResult> {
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
    pub fn complete(&mut self, number: u64, answer: BrickResult) -> Option<BrickId> {
        let Pending { brick, reply_to, .. } = self.waiting.remove(&number)?;
        (reply_to.send(answer).is_ok() && !self.is_piggyback_only(brick)).then_some(brick)
    }

    /// Records that a brick which runs piggybacked requests did not answer at its address.
    pub fn mark_unreachable(&mut self, brick: BrickId, boot: BootId) {
        self.piggyback_only.entry(brick).or_insert((boot, 0));
    }

    /// Counts a heartbeat. Returns true once, when it is certain that the brick keeps running and is unreachable.
    pub fn count_heartbeat(&mut self, brick: BrickId, boot: BootId) -> bool {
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
    pub fn mark_reachable(&mut self, brick: BrickId) -> bool {
        self.piggyback_only.remove(&brick).is_some()
    }

    /// Whether only piggybacked requests are known to reach the brick.
    pub fn is_piggyback_only(&self, brick: BrickId) -> bool {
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
    fn only_a_running_unreachable_brick_is_reported() {
        let mut queue = PiggybackQueue::default();
        queue.mark_unreachable(A, BootId(1));
        queue.mark_unreachable(B, BootId(1));
        assert_eq!(
            [1; 5].map(|boot| queue.count_heartbeat(A, BootId(boot))),
            [false, false, true, false, false]
        );
        assert_eq!([1, 2, 2, 2, 2].map(|boot| queue.count_heartbeat(B, BootId(boot))), [false; 5]);
        assert!(queue.is_piggyback_only(A) && !queue.is_piggyback_only(B));
        queue.mark_unreachable(A, BootId(1));
        assert_eq!(
            [1; 5].map(|boot| queue.count_heartbeat(A, BootId(boot))),
            [false; 5],
            "the leader warns once"
        );
    }

    #[test]
    fn result_for_an_earlier_leader_is_ignored() {
        let mut earlier = PiggybackQueue::default();
        let _asked = earlier.push(A, BrickRequest::Ping);
        let number = earlier.take(A)[0].0;
        let mut queue = PiggybackQueue::after(number);
        let mut answer = queue.push(A, BrickRequest::Commit);
        assert_eq!(queue.complete(number, Ok(BrickReply::Done)), None);
        assert!(answer.try_recv().is_err());
    }

    /// Invariants 1 and 2.
    #[test]
    fn piggybacked_request_is_sent_and_answered_once() {
        let mut queue = PiggybackQueue::default();
        let mut first = queue.push(A, BrickRequest::Ping);
        let abandoned = queue.push(A, BrickRequest::Commit);
        let mut other = queue.push(B, BrickRequest::Ping);
        drop(abandoned);
        assert_eq!(queue.take(A), [(1, BrickRequest::Ping)]);
        assert!(queue.take(A).is_empty() && !queue.is_piggyback_only(A));
        assert_eq!(queue.complete(1, Ok(BrickReply::Done)), Some(A));
        assert_eq!(queue.complete(1, Err(Status::Busy)), None);
        assert!(!queue.is_piggyback_only(A), "the brick may only have been slow");
        queue.mark_unreachable(A, BootId(1));
        assert_eq!(first.try_recv().unwrap(), Ok(BrickReply::Done));
        assert!(queue.is_piggyback_only(A) && !queue.is_piggyback_only(B));
        assert!(queue.mark_reachable(A) && !queue.mark_reachable(A) && !queue.is_piggyback_only(A));
        assert!(other.try_recv().is_err());
        let late = queue.push(A, BrickRequest::Ping);
        assert_eq!(queue.take(A).len(), 1);
        drop(late);
        assert_eq!(queue.complete(4, Ok(BrickReply::Done)), None, "the brick has answered at its address");
        assert!(!queue.is_piggyback_only(A));
        for _ in 0..MAX_PER_HEARTBEAT {
            drop(queue.push(B, BrickRequest::Ping));
        }
        let many: Vec<_> = (0..=MAX_PER_HEARTBEAT).map(|_| queue.push(B, BrickRequest::Ping)).collect();
        assert_eq!(
            (queue.take(B).len(), queue.take(B).len(), many.len()),
            (MAX_PER_HEARTBEAT, 2, MAX_PER_HEARTBEAT + 1)
        );
    }
}
