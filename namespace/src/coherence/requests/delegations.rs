//! Recalls the delegations that conflict with a request. See [`crate::coherence::replicated::delegations`].
//!
//! 1. No other session reads or changes a delegated directory before its holder has flushed all steps and released it
//!    (`reader_of_a_delegated_directory_sees_all_changes`).
//! 2. The same holds for the files in it, which another session can reach by a descriptor or by another link
//!    (`request_for_a_file_recalls_the_delegation_of_its_directory`).
//! 3. The grant of a single delegation leaves out the files that other sessions use. The holder changes those with
//!    requests (`delegation_leaves_out_the_files_in_use`).

use tokio::time::Instant;
use wire::id::{Ino, SessionId};
use wire::meta::{FsReply, FsRequest};
use wire::status::Status;
use wire::version::FILES_IN_USE;

use super::write_leases::{RECALL_TIMEOUT, RESEND_AFTER};
use crate::coherence::Coherence;
use crate::coherence::replicated::delegations::files_in;
use crate::error::Error;
use crate::store::{Read, keys};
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
    /// Has the delegations that a reply grants cover their files. Returns those files, for whose recalls the reply must
    /// wait.
    pub(super) async fn begin_delegations(
        &self,
        session: SessionId,
        reply: &mut FsReply,
    ) -> Result<Vec<Ino>, Status> {
        let failed = |error: Error| self.ctx.store_failed(&error);
        let mut covered = Vec::new();
        match reply {
            FsReply::Delegation { attr, in_use, .. } => {
                lock(&self.leader.read_leases).recall_for_delegation(attr.ino, session, Instant::now());
                let can_leave_out = self.ctx.map().version() >= FILES_IN_USE;
                for file in files_in(&*self.ctx.db, attr.ino).map_err(failed)? {
                    if can_leave_out && self.is_used_by_others(session, file).map_err(failed)? {
                        in_use.push(file);
                    } else {
                        covered.push(file);
                    }
                }
                self.cover(session, attr.ino, &covered);
            }
            // The client expects to remove all these files.
            FsReply::Delegations(delegated) => {
                for leased in &delegated.0.pages {
                    if leased.page.dir.size > 0 {
                        let files = files_in(&*self.ctx.db, leased.page.dir.ino).map_err(failed)?;
                        self.cover(session, leased.page.dir.ino, &files);
                        covered.extend(files);
                        // Other requests share this thread.
                        tokio::task::yield_now().await;
                    }
                }
            }
            _ => {}
        }
        Ok(covered)
    }

    fn is_used_by_others(&self, session: SessionId, file: Ino) -> Result<bool, Error> {
        let writers = self.ctx.db.all(&keys::writers(file))?;
        let is_written = writers.iter().any(|(key, _)| keys::second(key) != Some(session.0));
        Ok(is_written || lock(&self.leader.opens).is_open_elsewhere(session, file))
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
