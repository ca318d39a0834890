//! Tracks the components that still use a server's directory.

use std::sync::Arc;
use std::time::{Duration, Instant};

/// The polling interval of [`DirGuard::wait_for_others`].
const POLL_EVERY: Duration = Duration::from_millis(5);

/// Every component that writes to a server's directory has a clone as its last field. The code that stops the server can
/// then wait until all of them have been dropped, with their threads and files.
#[derive(Debug, Clone, Default)]
pub struct DirGuard(Arc<()>);

impl DirGuard {
    /// Waits until all other clones are dropped. Returns whether that happened within `timeout`.
    pub async fn wait_for_others(self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while Arc::strong_count(&self.0) > 1 {
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
        true
    }
}
