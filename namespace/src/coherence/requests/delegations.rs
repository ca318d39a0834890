//! Recalls the delegations that conflict with a request. See [`crate::coherence::replicated::delegations`].
//!
//! 1. No other session reads or changes a delegated directory before its holder has flushed all steps and released it
//!    (`reader_of_a_delegated_directory_sees_all_changes`).
//! 2. After `TakeDelegations` the same holds for the files in it, which another session can reach by a descriptor or by
//!    another link (`request_for_a_file_recalls_the_delegation_of_its_directory`). A holder that only adds entries does
//!    not disturb their readers (`only_a_delegation_for_removals_covers_files`).

use tokio::time::Instant;
use wire::id::{Ino, SessionId};
use wire::meta::{FsRequest, LeasedPage};
use wire::status::Status;

use super::write_leases::{RECALL_TIMEOUT, RESEND_AFTER};
use crate::coherence::Coherence;
use crate::coherence::replicated::delegations::files_in;
use crate::sync::lock;

/// The inodes of a request that may be delegated directories, or files in them.
pub(crate) fn affected_inodes(request: &FsRequest) -> Vec<Ino> {
    match request {
        // A watch gets the change events when the holder flushes them.
        FsRequest::Watch { .. } => Vec::new(),
        _ => request.changed_dirs().chain(request.inode()).collect(),
    }
}

impl Coherence {
    /// Has the delegations of a batch cover their files. Returns those files, for whose recalls the reply must wait.
    pub(super) async fn cover_files(
        &self,
        session: SessionId,
        pages: &[LeasedPage],
    ) -> Result<Vec<Ino>, Status> {
        let mut covered = Vec::new();
        for LeasedPage { page, .. } in pages {
            if page.dir.size > 0 {
                let files =
                    files_in(&*self.ctx.db, page.dir.ino).map_err(|error| self.ctx.store_failed(&error))?;
                self.cover(session, page.dir.ino, &files);
                covered.extend(files);
                // Other requests share this thread.
                tokio::task::yield_now().await;
            }
        }
        Ok(covered)
    }

    /// Has a delegation cover these files, and recalls the read leases of other sessions on them.
    fn cover(&self, session: SessionId, dir: Ino, files: &[Ino]) {
        // A read lease is granted under this lock, so it is either recalled here or refused.
        let mut delegations = lock(&self.leader.delegations);
        // The reply to a retry can name a delegation that has ended since.
        if delegations.is_held_by(session, dir) {
            delegations.cover(dir, files);
            let mut leases = lock(&self.leader.read_leases);
            let now = Instant::now();
            files.iter().for_each(|file| leases.recall_from_others(*file, session, now));
        }
    }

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
