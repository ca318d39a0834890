//! Keeps the buffers small while a snapshot is about to pause the writers, so that the pause is short.
//!
//! The buffers of all files shrink, because all of them share the link and the disks.
//!
//! 1. Writers go on meanwhile, at half the speed of the link (`tests`: `a_snapshot_succeeds_over_a_slow_link`).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use wire::meta::{FsRequest, LeaseRequest};

use super::Files;
use super::inode::State;
use crate::client::rpc::PIECE_BYTES;

/// The buffers stay small for this time after a request. The leader repeats it every second.
const DRAINS_FOR: Duration = Duration::from_secs(3);
/// The window of a file during a drain. A file without buffered data takes a write of any size.
pub(super) const DRAINED_WINDOW_BYTES: u64 = 256 << 10;
/// The limit on uncommitted data during a drain.
pub(super) const DRAINED_UNCOMMITTED_BYTES: u64 = PIECE_BYTES;

/// Until when the buffers are kept small.
#[derive(Debug, Default)]
pub(super) struct Drain(Mutex<Option<Instant>>);

impl Drain {
    pub(super) fn is_on(&self) -> bool {
        self.0.lock().is_some_and(|until| Instant::now() < until)
    }
}

impl Files {
    /// Serves the leader's requests to drain. Returns whether the buffers are small.
    pub(super) fn drain(self: &Arc<Self>, numbers: &[u64]) -> bool {
        *self.drain.0.lock() = Some(Instant::now() + DRAINS_FOR);
        // A stalled file would never be drained. The pause then fails, and names the cause.
        let is_small = |state: &State| state.upkeep.window.bytes <= PIECE_BYTES || self.is_stalled(state);
        let is_drained =
            self.table.active().iter().all(|inode| is_small(&inode.state())) && !self.has_unstable_beyond(4);
        if is_drained {
            let answers = numbers.iter().map(|number| (*number, None)).collect();
            self.answer_later(FsRequest::Lease(LeaseRequest::Glimpsed(answers)));
        } else {
            self.hurry_all();
            self.commit_wanted.notify_one();
        }
        is_drained
    }
}
