//! Calls to bricks that this service can't reach though it hears them: a firewall on its own machine that lets nothing out, or one on theirs.
//! They go with the answers to heartbeats, and bricks tell what came of them.
//!
//! ```text
//!   left ──── heartbeat of the brick ────> on its way ──── the brick tells ────> answered
//!     └──────────────── who asked has gone ──────┴────────> forgotten
//! ```
//!
//! 1. Each is given to its brick once, and answered once (`errands_are_run_once`).
//! 2. A brick that has run one, and was not reached since, is sent the next ones at once (`errands_are_run_once`).

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::oneshot;
use wire::brick::{BrickReply, BrickRequest};
use wire::id::BrickId;
use wire::status::Status;

/// Most that one heartbeat brings.
const AT_ONCE: usize = 64;

/// What a brick said.
pub type Answer = Result<BrickReply, Status>;

struct Errand {
    brick: BrickId,
    /// Until it is on its way.
    call: Option<BrickRequest>,
    tell: oneshot::Sender<Answer>,
}

/// See the module's head.
#[derive(Default)]
pub struct Errands {
    last: u64,
    waiting: BTreeMap<u64, Errand>,
    /// Bricks that are known to be asked like this only.
    only_so: BTreeSet<BrickId>,
}

impl Errands {
    /// None yet; their numbers will be above `last`.
    pub fn after(last: u64) -> Self {
        Self { last, ..Self::default() }
    }

    /// Leaves a call for a brick. The answer fails if this service does not lead any more.
    pub fn leave(&mut self, brick: BrickId, call: BrickRequest) -> oneshot::Receiver<Answer> {
        // Who asked may have gone, with the answer.
        self.waiting.retain(|_, errand| !errand.tell.is_closed());
        let (tell, answer) = oneshot::channel();
        self.last += 1;
        self.waiting.insert(self.last, Errand { brick, call: Some(call), tell });
        answer
    }

    /// What a brick is to do, which is heard now.
    pub fn take(&mut self, brick: BrickId) -> Vec<(u64, BrickRequest)> {
        let left =
            self.waiting.iter_mut().filter(|(_, errand)| errand.brick == brick && !errand.tell.is_closed());
        left.filter_map(|(number, errand)| Some((*number, errand.call.take()?))).take(AT_ONCE).collect()
    }

    /// A brick tells what came of one. The brick, if this was the first that was heard of it: it may be one that can't be reached, or one
    /// that took its time.
    pub fn carried(&mut self, number: u64, answer: Answer) -> Option<BrickId> {
        let Errand { brick, tell, .. } = self.waiting.remove(&number)?;
        (tell.send(answer).is_ok() && !self.only_so.contains(&brick)).then_some(brick)
    }

    /// A brick that tells what came of errands did not answer at its address. Whether that is news.
    pub fn not_reached(&mut self, brick: BrickId) -> bool {
        self.only_so.insert(brick)
    }

    /// A brick has answered at its address. Whether it did not before.
    pub fn reached(&mut self, brick: BrickId) -> bool {
        self.only_so.remove(&brick)
    }

    /// Whether a brick is known to answer like this, and not at its address.
    pub fn is_only_so(&self, brick: BrickId) -> bool {
        self.only_so.contains(&brick)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const A: BrickId = BrickId(1);
    const B: BrickId = BrickId(2);

    /// Rules 1 and 2.
    #[test]
    fn errands_are_run_once() {
        let mut errands = Errands::default();
        let mut first = errands.leave(A, BrickRequest::Ping);
        let gone = errands.leave(A, BrickRequest::Commit);
        let mut other = errands.leave(B, BrickRequest::Ping);
        drop(gone);
        assert_eq!(errands.take(A), [(1, BrickRequest::Ping)]);
        assert!(errands.take(A).is_empty() && !errands.is_only_so(A));
        assert_eq!(errands.carried(1, Ok(BrickReply::Done)), Some(A));
        assert_eq!(errands.carried(1, Err(Status::Busy)), None);
        assert!(!errands.is_only_so(A), "it may have taken its time");
        assert!(errands.not_reached(A) && !errands.not_reached(A));
        assert_eq!(first.try_recv().unwrap(), Ok(BrickReply::Done));
        assert!(errands.is_only_so(A) && !errands.is_only_so(B));
        assert!(errands.reached(A) && !errands.reached(A) && !errands.is_only_so(A));
        assert!(other.try_recv().is_err());
        let late = errands.leave(A, BrickRequest::Ping);
        assert_eq!(errands.take(A).len(), 1);
        drop(late);
        assert_eq!(errands.carried(4, Ok(BrickReply::Done)), None, "it was heard from the address");
        assert!(!errands.is_only_so(A));
        for _ in 0..AT_ONCE {
            drop(errands.leave(B, BrickRequest::Ping));
        }
        let many: Vec<_> = (0..=AT_ONCE).map(|_| errands.leave(B, BrickRequest::Ping)).collect();
        assert_eq!((errands.take(B).len(), errands.take(B).len(), many.len()), (AT_ONCE, 2, AT_ONCE + 1));
    }
}
