//! Recalls the delegations that conflict with a request. See [`crate::coherence::replicated::delegations`].
//!
//! 1. No other session reads or changes a delegated directory before its holder has flushed all steps and released it
//!    (`reader_of_a_delegated_directory_sees_all_changes`).

use tokio::time::Instant;
use wire::id::{Ino, SessionId};
use wire::meta::FsRequest;
use wire::status::Status;

use super::write_leases::{RECALL_TIMEOUT, RESEND_AFTER};
use crate::coherence::Coherence;
use crate::sync::lock;

/// The inodes of a request that may be delegated directories.
pub(crate) fn affected_inodes(request: &FsRequest) -> Vec<Ino> {
    match request {
        // A watch gets the change events when the holder flushes them.
        FsRequest::Watch { .. } => Vec::new(),
        _ => request.changed_dirs().chain(request.inode()).collect(),
    }
}

impl Coherence {
    /// Waits until none of `inodes` is delegated to another session. Returns whether one was.
    ///
    /// # Errors
    /// [`Status::Busy`] if a holder takes too long. The client repeats its request.
    pub(crate) async fn recall_delegations(
        &self,
        session: Option<SessionId>,
        inodes: &[Ino],
    ) -> Result<bool, Status> {
        let recall = || lock(&self.leader.delegations).recall(session, inodes);
        if recall().is_empty() {
            return Ok(false);
        }
        let until = Instant::now() + RECALL_TIMEOUT;
        let mut releases = self.leader.releases.subscribe();
        loop {
            releases.borrow_and_update();
            let holders = recall();
            if holders.is_empty() {
                return Ok(true);
            }
            // A holder that is unresponsive loses its delegations.
            let revoke_until = Instant::now() + RESEND_AFTER * 2;
            for holder in holders {
                lock(&self.leader.sessions).request_revocation(holder, revoke_until);
                self.leader.recall_notifiers.notify(holder);
            }
            self.until_something_is_released(&mut releases, until).await?;
        }
    }
}
