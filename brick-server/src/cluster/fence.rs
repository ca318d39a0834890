//! A brick fences itself before the namespace can declare it dead.
//!
//! 1. It serves nothing once its last acknowledged heartbeat was sent more than `fence_after` ago
//!    (`a_brick_cut_off_fences_itself`). Only [stale reads](crate::read::stale) are exempt.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// Whether a brick may serve.
pub struct Fence {
    /// How long an acknowledged heartbeat permits serving.
    pub after: Duration,
    started: Instant,
    /// When the last acknowledged heartbeat was sent, in milliseconds since `started`, plus one. 0 means never.
    acknowledged: AtomicU64,
    leaving: AtomicBool,
}

impl Fence {
    /// A fence that is closed until the first heartbeat is acknowledged.
    pub fn new(after: Duration) -> Fence {
        Fence {
            after,
            started: Instant::now(),
            acknowledged: AtomicU64::new(0),
            leaving: AtomicBool::new(false),
        }
    }

    /// The namespace has acknowledged a heartbeat that was sent at `sent`.
    pub fn renew(&self, sent: Instant) {
        let at = sent.saturating_duration_since(self.started).as_millis() as u64 + 1;
        self.acknowledged.fetch_max(at, Ordering::Relaxed);
    }

    /// Fences the brick until the next [`Fence::renew`].
    pub fn close(&self) {
        self.acknowledged.store(0, Ordering::Relaxed);
    }

    /// Fences the brick for the rest of this incarnation.
    pub fn leave(&self) {
        self.leaving.store(true, Ordering::Relaxed);
    }

    /// Whether the brick is shutting down.
    pub fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    /// Whether the brick must not serve.
    pub fn is_closed(&self) -> bool {
        let last = self.acknowledged.load(Ordering::Relaxed);
        let sent = Duration::from_millis(last.saturating_sub(1));
        self.is_leaving() || last == 0 || self.started.elapsed().saturating_sub(sent) > self.after
    }

    /// Whether the brick is fenced only because the namespace has stopped answering.
    pub fn has_expired(&self) -> bool {
        self.acknowledged.load(Ordering::Relaxed) != 0 && !self.is_leaving() && self.is_closed()
    }
}
