//! Metadata operations: the leader proposes them, and replies when they are durable.

use tokio::time::Instant;
use wire::meta::{Access, FLAGS_XATTR, FsReply, FsRequest};
use wire::status::Status;

use super::write_leases::PATIENCE;
use crate::coherence::Coherence;
use crate::coherence::leader::opens::Creating;
use crate::command::{Caller, Op, Outcome};
use crate::sync::lock;

/// A create under way, over when dropped.
struct Held<'a>(&'a Coherence, Creating);

impl<'a> Held<'a> {
    fn new(coherence: &'a Coherence) -> Self {
        Self(coherence, lock(&coherence.leader.opens).creating())
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        lock(&self.0.leader.opens).created(&self.1);
    }
}

impl Coherence {
    /// A verb that changes something.
    pub(super) async fn change(&self, who: Caller, request: FsRequest) -> Result<FsReply, Status> {
        let session = self.session(Some(who.session))?;
        match request {
            FsRequest::Create { access: Access::Read, .. } => {
                let _creating = Held::new(self);
                let reply = self.done(who, request).await?;
                // Only a retry can find the file gone: it was unlinked after the first answer.
                self.record_open(session, who.seq, reply.attr().ok_or(Status::Malformed)?.ino, Access::Read)?;
                Ok(reply)
            }
            FsRequest::SetAttr { ino, ref changes } if changes.mtime.is_some() => {
                // A later flush of earlier writes would replace this mtime.
                self.recall_writers(Some(session), ino).await?;
                self.done(who, request).await
            }
            FsRequest::SetXattr { ino, ref name, .. } if name == FLAGS_XATTR => {
                // A holder learns the flags with its grant, so not even an unresponsive one may keep its lease.
                let _turn = self.exclude_writers(session, ino).await?;
                self.done(who, request).await
            }
            FsRequest::RemoveXattr { ino, ref name } if name == FLAGS_XATTR => {
                let _turn = self.enter_queue(ino, Instant::now() + PATIENCE).await?;
                self.recall_writers(Some(session), ino).await?;
                self.done(who, request).await
            }
            FsRequest::Lock(wish) => {
                self.clear_the_way(session, &wish).await?;
                self.done(who, FsRequest::Lock(wish)).await
            }
            FsRequest::DropLocks { handle, .. } => {
                lock(&self.leader.closings).closed(session, handle, Instant::now());
                let reply = self.done(who, request).await;
                lock(&self.leader.closings).forget(session, handle);
                reply
            }
            FsRequest::BreakLock { ino, generation } => {
                let reply = self.done(who, request).await?;
                self.until_given_up(ino, generation).await?;
                Ok(reply)
            }
            _ => self.done(who, request).await,
        }
    }

    /// Proposes a request as it is.
    pub(super) async fn done(&self, who: Caller, request: FsRequest) -> Result<FsReply, Status> {
        match self.ctx.propose_for(who, Op::Fs(request)).await? {
            Outcome::Fs(reply) => Ok(reply),
            _ => Err(Status::Malformed),
        }
    }
}
