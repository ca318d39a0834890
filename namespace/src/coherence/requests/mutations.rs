//! Metadata operations: the leader proposes them, and replies when they are durable.

use tokio::time::Instant;
use wire::meta::{Access, FLAGS_XATTR, FsReply, FsRequest, LockKind};
use wire::status::Status;

use super::write_leases::RECALL_TIMEOUT;
use crate::coherence::Coherence;
use crate::coherence::leader::opens::PendingCreate;
use crate::command::{Caller, Op, Outcome};

/// A `create` in progress. It ends when this is dropped.
struct CreateGuard<'a>(&'a Coherence, PendingCreate);

impl<'a> CreateGuard<'a> {
    fn new(coherence: &'a Coherence) -> Self {
        Self(coherence, coherence.leader.opens.lock().begin_create())
    }
}

impl Drop for CreateGuard<'_> {
    fn drop(&mut self) {
        self.0.leader.opens.lock().end_create(&self.1);
    }
}

impl Coherence {
    /// Handles a mutation.
    pub(super) async fn mutate(&self, caller: Caller, request: FsRequest) -> Result<FsReply, Status> {
        let session = self.session(Some(caller.session))?;
        self.recall_for_trash(session, &request).await?;
        match request {
            FsRequest::Create { access: Access::Read, .. } => {
                let _creating = CreateGuard::new(self);
                let reply = self.propose(caller, request).await?;
                // Only a retry can find the file freed: it was unlinked after the first reply.
                self.record_open(
                    session,
                    caller.seq,
                    reply.attr().ok_or(Status::Malformed)?.ino,
                    Access::Read,
                )?;
                Ok(reply)
            }
            FsRequest::SetAttr { ino, ref changes, .. } if changes.mtime.is_some() => {
                // A later flush of earlier writes would replace this mtime.
                self.recall_writers(Some(session), ino).await?;
                self.propose(caller, request).await
            }
            FsRequest::SetXattr { ino, ref name, .. } if name == FLAGS_XATTR => {
                // A holder learns the flags with its grant, so not even an unresponsive one may keep its lease.
                let _turn = self.exclude_writers(session, ino).await?;
                self.propose(caller, request).await
            }
            FsRequest::RemoveXattr { ino, ref name, .. } if name == FLAGS_XATTR => {
                let _turn = self.enter_queue(ino, Instant::now() + RECALL_TIMEOUT).await?;
                self.recall_writers(Some(session), ino).await?;
                self.propose(caller, request).await
            }
            FsRequest::Lock(wanted) if wanted.kind == LockKind::DELEGATION => {
                self.delegate_locks(caller, wanted).await
            }
            FsRequest::Lock(wanted) => {
                self.clear_stale_conflicts(session, &wanted).await?;
                self.propose(caller, FsRequest::Lock(wanted)).await
            }
            FsRequest::DropLocks { handle, .. } => {
                self.leader.closings.lock().last_descriptor_closed(session, handle, Instant::now());
                let reply = self.propose(caller, request).await;
                self.leader.closings.lock().forget(session, handle);
                reply
            }
            FsRequest::BreakLock { ino, generation } => {
                if self.make_breakable(session, ino, generation).await? {
                    self.propose(caller, request).await?;
                    self.until_lock_released(ino, generation).await?;
                }
                Ok(FsReply::Done)
            }
            FsRequest::FlushDelegated { incarnation, first, ref steps, .. } => {
                let next = first.saturating_add(steps.len() as u64);
                let reply = self.propose(caller, request).await?;
                self.leader.deposits.lock().flushed(session, incarnation, next);
                Ok(reply)
            }
            _ => self.propose(caller, request).await,
        }
    }

    /// Proposes a request unchanged, and returns its reply.
    pub(super) async fn propose(&self, caller: Caller, request: FsRequest) -> Result<FsReply, Status> {
        match self.ctx.propose_for(caller, Op::Fs(request)).await? {
            Outcome::Fs(reply) => Ok(reply),
            _ => Err(Status::Malformed),
        }
    }
}
