//! Grants and recalls lock delegations (`docs/internals/locks.md`).
//!
//! 1. A lock, a test, a listing and a break all recall the delegation of their file
//!    (`every_request_about_locks_recalls_their_delegation`).
//! 2. An unresponsive holder is evicted as the holder of a lock is. A listing evicts nobody, and shows the delegation
//!    (`an_unresponsive_holder_of_a_delegation_is_listed_and_evicted`).

use tokio::time::{Instant, timeout_at};
use wire::id::{Ino, LockGeneration, SessionId};
use wire::meta::{FsReply, FsRequest, LockHeld, LockRecall, LockRequest};
use wire::status::Status;

use super::write_leases::RESEND_AFTER;
use crate::coherence::Coherence;
use crate::coherence::replicated::locks;
use crate::command::Caller;

impl Coherence {
    fn lock_delegation(&self, ino: Ino) -> Result<Option<LockHeld>, Status> {
        locks::delegation(&*self.ctx.db, ino).map_err(|error| self.ctx.store_failed(&error))
    }

    /// Grants a delegation. The refusal for a contested file needs no command.
    pub(super) async fn delegate_locks(
        &self,
        caller: Caller,
        wanted: LockRequest,
    ) -> Result<FsReply, Status> {
        let is_contested = locks::is_contested(&*self.ctx.db, caller.session, wanted.ino);
        if is_contested.map_err(|error| self.ctx.store_failed(&error))?
            || self.leader.lock_waits.lock().is_awaited(wanted.ino)
        {
            return Ok(FsReply::LockedBy(None));
        }
        self.propose(caller, FsRequest::Lock(wanted)).await
    }

    pub(super) fn send_lock_recall(&self, ino: Ino, delegation: &LockHeld) {
        self.leader
            .write_leases
            .lock()
            .recall_locks(delegation.session, LockRecall { ino, handle: delegation.handle });
        self.leader.recall_notifiers.notify(delegation.session);
    }

    /// Recalls a file's delegation, and waits a while for its return. Returns the holder if there still is one.
    pub(super) async fn recall_lock_delegation(
        &self,
        caller: Option<SessionId>,
        ino: Ino,
    ) -> Result<Option<SessionId>, Status> {
        let until = Instant::now() + RESEND_AFTER;
        let mut unlocked = self.leader.locks_released.subscribe();
        let Some(mut delegation) = self.lock_delegation(ino)? else { return Ok(None) };
        self.send_lock_recall(ino, &delegation);
        // The caller cannot return its own delegation before it has the reply.
        while Some(delegation.session) != caller
            && !self.is_unresponsive(delegation.session)
            && matches!(timeout_at(until, unlocked.changed()).await, Ok(Ok(())))
        {
            let Some(left) = self.lock_delegation(ino)? else { return Ok(None) };
            delegation = left;
        }
        Ok(Some(delegation.session))
    }

    /// Ends a file's delegation before a break. Returns false if that has released the lock with this generation.
    pub(super) async fn make_breakable(
        &self,
        caller: SessionId,
        ino: Ino,
        generation: LockGeneration,
    ) -> Result<bool, Status> {
        let was_held = self.is_lock_held(ino, generation)?;
        let holder = self.recall_lock_delegation(Some(caller), ino).await?;
        self.evict_unresponsive_holders(holder.into_iter().collect()).await;
        Ok(!was_held || self.is_lock_held(ino, generation)?)
    }

    /// Recalls another session's delegation. A holder that has just got it lists the file's earlier locks.
    pub(super) async fn before_listing_locks(
        &self,
        caller: Option<SessionId>,
        ino: Ino,
    ) -> Result<(), Status> {
        if self.lock_delegation(ino)?.is_none_or(|delegation| Some(delegation.session) == caller) {
            return Ok(());
        }
        let holder = self.recall_lock_delegation(caller, ino).await?;
        if holder.is_none_or(|holder| self.is_unresponsive(holder)) { Ok(()) } else { Err(Status::Busy) }
    }
}
