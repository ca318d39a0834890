//! Metadata operations: the leader proposes them, and replies when they are durable.

use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{Access, FLAGS_XATTR, FsReply, FsRequest};
use wire::status::Status;

use super::file_leases::PATIENCE;
use crate::machine::command::{Caller, Op, Outcome};
use crate::namespace::{Namespace, lock};
use crate::soft::opens::Creating;
use crate::store::{Read, keys};

/// A create under way, over when dropped.
struct Held<'a>(&'a Namespace, Creating);

impl<'a> Held<'a> {
    fn new(namespace: &'a Namespace) -> Self {
        Self(namespace, lock(&namespace.watchers.opens).creating())
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        lock(&self.0.watchers.opens).created(&self.1);
    }
}

impl Namespace {
    /// A verb that changes something.
    pub async fn change(&self, who: Caller, request: FsRequest) -> Result<FsReply, Status> {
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
                lock(&self.watchers.closings).closed(session, handle, Instant::now());
                let reply = self.done(who, request).await;
                lock(&self.watchers.closings).forget(session, handle);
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
        match self.propose_for(who, Op::Fs(request)).await? {
            Outcome::Fs(reply) => Ok(reply),
            _ => Err(Status::Malformed),
        }
    }

    /// Has an inode freed soon if it has no link.
    pub(super) fn reclaim_if_orphan(&self, ino: Ino) -> Result<(), Status> {
        if self.db.get(&keys::orphan(ino)).map_err(|error| self.failed(&error))?.is_some() {
            self.watchers.orphans.notify_one();
        }
        Ok(())
    }
}
