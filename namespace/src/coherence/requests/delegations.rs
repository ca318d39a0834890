//! Recalls the delegations that conflict with a request. See [`crate::coherence::replicated::delegations`].
//!
//! 1. No other session reads or changes a delegated directory before its holder has flushed all steps and released it
//!    (`who_looks_into_an_estate_sees_all_that_was_done`).

use tokio::time::Instant;
use wire::id::{Ino, SessionId};
use wire::meta::FsRequest;
use wire::status::Status;

use super::write_leases::{ASK_AGAIN, PATIENCE};
use crate::coherence::Coherence;
use crate::sync::lock;

/// The inodes of a request that may be delegated directories.
pub(crate) fn concerned(request: &FsRequest) -> Vec<Ino> {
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
    pub(crate) async fn until_everybodys(
        &self,
        session: Option<SessionId>,
        inodes: &[Ino],
    ) -> Result<bool, Status> {
        let recall = || lock(&self.leader.delegations).ask(session, inodes);
        if recall().is_empty() {
            return Ok(false);
        }
        let until = Instant::now() + PATIENCE;
        let mut releases = self.leader.releases.subscribe();
        loop {
            releases.borrow_and_update();
            let holders = recall();
            if holders.is_empty() {
                return Ok(true);
            }
            // A holder that is unresponsive loses its delegations.
            let revoke_until = Instant::now() + ASK_AGAIN * 2;
            for holder in holders {
                lock(&self.leader.sessions).need_estates(holder, revoke_until);
                self.leader.recall_notifiers.ring(holder);
            }
            self.until_something_is_released(&mut releases, until).await?;
        }
    }
}
