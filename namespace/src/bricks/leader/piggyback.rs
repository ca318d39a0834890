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
//! 3. One that was not reached since it was stopping is not told of (`only_who_lives_on_unreached_is_told_of`).

use std::collections::BTreeMap;

use tokio::sync::oneshot;
use wire::brick::{BrickReply, BrickRequest};
use wire::id::{BootId, BrickId};
use wire::status::Status;

/// Most that one heartbeat brings.
const AT_ONCE: usize = 64;
/// A life of a brick that is heard so often after it was not reached is not about to end.
const LIVES_ON_BEATS: u64 = 3;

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
    /// Bricks that are known to be asked like this only: in which life, and how often that was heard since.
    only_so: BTreeMap<BrickId, (BootId, u64)>,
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
        (tell.send(answer).is_ok() && !self.is_only_so(brick)).then_some(brick)
    }

    /// A brick that tells what came of errands did not answer at its address.
    pub fn not_reached(&mut self, brick: BrickId, boot: BootId) {
        self.only_so.entry(brick).or_insert((boot, 0));
    }

    /// A life of a brick is heard. Whether it has just become certain that it goes on and is not reached.
    pub fn heard(&mut self, brick: BrickId, boot: BootId) -> bool {
        match self.only_so.get_mut(&brick) {
            Some((unreached, beats)) if *unreached == boot => {
                *beats += 1;
                *beats == LIVES_ON_BEATS
            }
            // A new life was reached when it was let in.
            _ => {
                self.only_so.remove(&brick);
                false
            }
        }
    }

    /// A brick has answered at its address. Whether it did not before.
    pub fn reached(&mut self, brick: BrickId) -> bool {
        self.only_so.remove(&brick).is_some()
    }

    /// Whether a brick is known to answer like this, and not at its address.
    pub fn is_only_so(&self, brick: BrickId) -> bool {
        self.only_so.contains_key(&brick)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const A: BrickId = BrickId(1);
    const B: BrickId = BrickId(2);

    /// Rule 3.
    #[test]
    fn only_who_lives_on_unreached_is_told_of() {
        let mut errands = Errands::default();
        errands.not_reached(A, BootId(1));
        errands.not_reached(B, BootId(1));
        assert_eq!([1; 5].map(|boot| errands.heard(A, BootId(boot))), [false, false, true, false, false]);
        assert_eq!([1, 2, 2, 2, 2].map(|boot| errands.heard(B, BootId(boot))), [false; 5]);
        assert!(errands.is_only_so(A) && !errands.is_only_so(B));
        errands.not_reached(A, BootId(1));
        assert_eq!([1; 5].map(|boot| errands.heard(A, BootId(boot))), [false; 5], "it is told once");
    }

    /// What a brick was asked by an earlier leader is no answer to this one.
    #[test]
    fn an_answer_to_an_earlier_leader_counts_for_nothing() {
        let mut earlier = Errands::default();
        let _asked = earlier.leave(A, BrickRequest::Ping);
        let number = earlier.take(A)[0].0;
        let mut errands = Errands::after(number);
        let mut answer = errands.leave(A, BrickRequest::Commit);
        assert_eq!(errands.carried(number, Ok(BrickReply::Done)), None);
        assert!(answer.try_recv().is_err());
    }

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
        errands.not_reached(A, BootId(1));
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
