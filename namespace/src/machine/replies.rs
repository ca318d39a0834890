//! The replies that are stored for one session's retries, and the limit on them.
//!
//! A client acknowledges only the replies below its oldest unanswered request. A request that waits, for a recall or for
//! the pause of a volume, therefore lets the window fill.
//!
//! 1. A full window still admits the requests that later ones have overtaken, and those that release leases and
//!    delegations. The wait can therefore end (`full_reply_window_does_not_block_a_snapshot`).

use std::collections::BTreeMap;

use crate::gates::SNAPSHOTS;
use wire::id::CallSeq;
use wire::meta::{FsRequest, LeaseRequest};

use crate::command::{Answer, Op};
use crate::config::{REPLIES_PER_SESSION, REPLIES_WITH_RELEASES};

#[derive(Debug, Default)]
pub(super) struct ReplyWindow {
    /// The client has acknowledged the replies below this number.
    pub(super) below: CallSeq,
    pub(super) answers: BTreeMap<CallSeq, Answer>,
}

impl ReplyWindow {
    /// Whether a new request may be applied at this cluster version.
    pub(super) fn admits(&self, seq: CallSeq, op: &Op, version: u16) -> bool {
        let stored = self.answers.len();
        let is_overtaken = seq.0.saturating_sub(self.below.0) < REPLIES_PER_SESSION as u64;
        stored < REPLIES_PER_SESSION
            || version >= SNAPSHOTS && (is_overtaken || answers_recall(op) && stored < REPLIES_WITH_RELEASES)
    }
}

/// Whether a client may need this request to release a write lease or a delegation.
fn answers_recall(op: &Op) -> bool {
    use {FsRequest as F, LeaseRequest as L};
    matches!(
        op,
        Op::Fs(
            F::Lease(L::Flush(_) | L::Release(_) | L::Acquire { resume: Some(_), .. })
                | F::FlushDelegated { .. }
                | F::ReleaseDelegation { .. }
                | F::ReturnLocks(_)
        )
    )
}
