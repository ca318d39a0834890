//! Recalls the delegations that conflict with a request. See [`crate::coherence::replicated::delegations`].
//!
//! 1. No other session reads or changes a delegated directory before its holder has flushed all steps and released it
//!    (`reader_of_a_delegated_directory_sees_all_changes`).
//! 2. After `TakeDelegations` the same holds for the files in it, which another session can reach by a descriptor or by
//!    another link (`request_for_a_file_recalls_the_delegation_of_its_directory`). A holder that only adds entries does
//!    not disturb their readers (`only_a_delegation_for_removals_covers_files`).
//! 3. A holder loses its delegations only after its deposits are applied (`a_deposited_name_outlasts_the_delegation`).

use tokio::time::Instant;
use wire::id::{Ino, SessionId};
use wire::meta::{Deposit, FsReply, FsRequest, LeasedPage, MAX_FLUSH_STEPS};
use wire::status::Status;
use wire::version::{Added, DEPOSITS};

use super::write_leases::{RECALL_TIMEOUT, RESEND_AFTER};
use crate::coherence::Coherence;
use crate::coherence::replicated::delegations::files_in;
use crate::command::{Answer, Op};

/// The inodes of a request that may be delegated directories, or files in them.
pub(crate) fn affected_inodes(request: &FsRequest) -> Vec<Ino> {
    match request {
        // A watch gets the change events when the holder flushes them.
        FsRequest::Watch { .. } => Vec::new(),
        _ => request.changed_dirs().chain(request.inode()).collect(),
    }
}

/// A session that is losing its delegations. It can deposit again when this is dropped.
struct Closing<'a>(&'a Coherence, SessionId);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        self.0.leader.deposits.lock().reopen(self.1);
    }
}

impl Coherence {
    /// Keeps a deposit, if the session still has the delegation.
    pub(super) async fn deposit(&self, session: SessionId, deposit: Deposit) -> Result<FsReply, Status> {
        if deposit.steps.len() > MAX_FLUSH_STEPS || self.ctx.map().version() < DEPOSITS {
            return Err(Status::Malformed);
        }
        let is_kept = {
            let mut deposits = self.leader.deposits.lock();
            self.leader.delegations.lock().is_held_by(session, deposit.dir)
                && deposits.accept(session, deposit)
        };
        self.still_leads().await.map(|()| if is_kept { FsReply::Done } else { FsReply::Superseded })
    }

    /// Proposes a command that takes a session's delegations away (invariant 3).
    pub(crate) async fn propose_after_deposits(&self, session: SessionId, op: Op) -> Answer {
        let deposits = self.leader.deposits.lock().close(session);
        let _closing = Closing(self, session);
        for deposit in deposits {
            let incarnation = deposit.incarnation;
            let next = deposit.end();
            match self.ctx.propose(Op::FlushDeposit(Added((session, deposit)))).await {
                Ok(_) => {}
                Err(Status::Malformed) => tracing::warn!(%session, "dropped invalid delegated operations"),
                Err(Status::SessionGone) => break,
                Err(status) => return Err(status),
            }
            self.leader.deposits.lock().flushed(session, incarnation, next);
        }
        self.ctx.propose(op).await
    }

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
        let mut delegations = self.leader.delegations.lock();
        // The reply to a retry can name a delegation that has ended since.
        if delegations.is_held_by(session, dir) {
            delegations.cover(dir, files);
            let mut leases = self.leader.read_leases.lock();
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
        let recall = || self.leader.delegations.lock().recall(session, inodes);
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
                self.leader.sessions.lock().request_revocation(holder, revoke_until);
                self.leader.recall_notifiers.notify(holder);
            }
            self.until_something_is_released(&mut releases, until).await?;
        }
    }
}
