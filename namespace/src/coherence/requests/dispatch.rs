//! Checks the session of a request about files, and passes the request to its handler.

use wire::id::{CallSeq, SessionId};
use wire::meta::{FsReply, FsRequest};
use wire::status::Status;

use crate::coherence::Coherence;
use crate::command::Caller;

/// The session and the sequence number of a request. Unlike a [`Caller`], it may have no session.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestHeader {
    pub(crate) session: Option<SessionId>,
    pub(crate) seq: CallSeq,
    pub(crate) answered_below: CallSeq,
}

impl Coherence {
    /// Handles a request about files. The caller deals with read leases and delegations.
    pub(super) async fn fs(&self, header: RequestHeader, request: FsRequest) -> Result<FsReply, Status> {
        let RequestHeader { session, seq, answered_below } = header;
        if request.is_retired() {
            return Err(Status::Malformed);
        }
        if let FsRequest::Lease(request) = request {
            let session = self.session(session)?;
            return self.lease_request(Caller { session, seq, answered_below }, request).await;
        }
        if request.is_mutation() {
            let session = self.session(session)?;
            return self.mutate(Caller { session, seq, answered_below }, request).await;
        }
        // Tools may query without a session. A session that the request names must exist.
        let session = session.map(|s| self.session(Some(s))).transpose()?;
        match request {
            FsRequest::TestLock(lock) => self.test_lock(session.ok_or(Status::Malformed)?, &lock).await,
            FsRequest::AwaitLock { lock, wait_ms } => {
                self.await_lock(session.ok_or(Status::Malformed)?, lock, wait_ms).await
            }
            FsRequest::MayDropLocks { handle } => {
                Ok(self.may_drop_locks(session.ok_or(Status::Malformed)?, handle))
            }
            FsRequest::ListLocks { ino } => {
                self.before_listing_locks(session, ino).await?;
                self.query(&request).await
            }
            FsRequest::Deposit(deposit) => self.deposit(session.ok_or(Status::Malformed)?, deposit.0).await,
            FsRequest::Watch { dir, after, max, wait_ms } => self.tree.watch(dir, after, max, wait_ms).await,
            FsRequest::AwaitMoves(after) => self.tree.await_moves(session, after.0).await,
            FsRequest::JobFiles(_) => self.tree.job_files(request).await,
            FsRequest::EntryOf(dir) => self.tree.entry_of(dir.0).await,
            _ => self.query_with_glimpses(session, &request).await,
        }
    }
}
