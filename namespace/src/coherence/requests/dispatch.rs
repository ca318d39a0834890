//! Checks the session of a request about files, and passes the request to its handler.

use wire::id::{CallSeq, SessionId};
use wire::meta::{FsReply, FsRequest};
use wire::status::Status;

use crate::coherence::Coherence;
use crate::command::Caller;

/// Who makes a call, and which of its calls it is.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Numbered {
    pub(crate) session: Option<SessionId>,
    pub(crate) seq: CallSeq,
    pub(crate) answered_below: CallSeq,
}

impl Coherence {
    /// A call about files, whoever may know what without asking.
    pub(super) async fn fs(&self, who: Numbered, request: FsRequest) -> Result<FsReply, Status> {
        let Numbered { session, seq, answered_below } = who;
        if request.is_retired() {
            return Err(Status::Malformed);
        }
        if let FsRequest::Lease(request) = request {
            let session = self.session(session)?;
            return self.lease_request(Caller { session, seq, answered_below }, request).await;
        }
        if request.is_change() {
            let session = self.session(session)?;
            return self.change(Caller { session, seq, answered_below }, request).await;
        }
        // Tools may look without a session; one that is told must live.
        let session = session.map(|s| self.session(Some(s))).transpose()?;
        match request {
            FsRequest::TestLock(wish) => self.test_lock(session.ok_or(Status::Malformed)?, &wish).await,
            FsRequest::AwaitLock { wish, wait_ms } => {
                self.await_lock(session.ok_or(Status::Malformed)?, wish, wait_ms).await
            }
            FsRequest::MayDropLocks { handle } => {
                Ok(self.may_drop_locks(session.ok_or(Status::Malformed)?, handle))
            }
            FsRequest::Watch { dir, after, most, wait_ms } => {
                self.tree.watch(dir, after, most, wait_ms).await
            }
            _ => self.look_at(session, &request).await,
        }
    }
}
