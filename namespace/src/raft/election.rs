//! Lets an election complete on slow disks. It needs three flushes in turn: the candidate's vote, a voter's, and the
//! winner's. openraft allows only the election timeout for each.
//!
//! 1. A candidate waits for a vote for as long as a working disk may need to store it ([`outlast_timeout`]).
//! 2. A server that has stored a vote neither starts nor supports the next election for twice the time that this took
//!    ([`ElectionPause`]).
//!
//! `servers_with_slow_disks_elect_a_leader` tests both.

use std::future::Future;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::{JoinError, block_in_place};
use tokio::time::Instant;

use super::disk_health::HUNG_AFTER;

/// The timeout for a vote. The voter may have to finish another flush first.
pub const VOTE_DEADLINE: Duration = HUNG_AFTER.saturating_mul(2);

/// The time until which this server leaves the current election undisturbed.
#[derive(Debug, Default)]
pub struct ElectionPause(Mutex<Option<Instant>>);

impl ElectionPause {
    /// Records that a vote has just been stored, and how long that took.
    pub fn record_vote(&self, took: Duration) {
        *self.0.lock() = Some(Instant::now() + 2 * took.min(HUNG_AFTER));
    }

    /// Whether the pause lasts.
    pub fn is_active(&self) -> bool {
        self.0.lock().is_some_and(|until| Instant::now() < until)
    }
}

/// Runs `rpc` to its end without yielding, so that the caller's timeout cannot cancel it. openraft has no setting for
/// that timeout but the election timeout, which would delay every failover. The runtime must have worker threads.
///
/// # Errors
/// The runtime shuts down.
pub fn outlast_timeout<T: Send + 'static>(
    rpc: impl Future<Output = T> + Send + 'static,
) -> Result<T, JoinError> {
    let task = tokio::spawn(rpc);
    block_in_place(|| Handle::current().block_on(task))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pause_follows_the_flush_and_has_a_limit() {
        let pause = ElectionPause::default();
        assert!(!pause.is_active());
        let ms = Duration::from_millis;
        for (took, lasts) in [(ms(500), ms(1000)), (100 * HUNG_AFTER, 2 * HUNG_AFTER)] {
            pause.record_vote(took);
            tokio::time::advance(lasts - ms(1)).await;
            assert!(pause.is_active());
            tokio::time::advance(ms(1)).await;
            assert!(!pause.is_active());
        }
    }
}
