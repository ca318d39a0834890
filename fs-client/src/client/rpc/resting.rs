//! Closes the connections to bricks that a client no longer uses. Each one costs its brick a keepalive every 2 s, and a mount
//! can have several to every brick.
//!
//! 1. A running request is not disturbed, because a connection closes only after its last call
//!    (`an_idle_host_causes_few_requests_and_log_entries`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Rpc;

/// The connections close after one whole period of this length without a request to a brick.
const PERIOD: Duration = Duration::from_secs(15);

impl Rpc {
    /// Runs until the client stops.
    pub(super) async fn keep_closing_connections(self: Arc<Self>) {
        let calls = || self.metrics.brick_calls.load(Ordering::Relaxed);
        let (mut seen, mut is_connected) = (0, false);
        while self.sleep_unless_stopping(PERIOD).await {
            let now = calls();
            let is_used = std::mem::replace(&mut seen, now) != now;
            if std::mem::replace(&mut is_connected, is_used) && !is_used {
                // The next request to the namespace connects again.
                self.net.disconnect();
            }
        }
    }
}
