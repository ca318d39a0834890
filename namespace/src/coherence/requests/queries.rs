//! Queries: requests that change nothing. The server answers them at once from the durable state.

use wire::id::Ino;
use wire::meta::{FsReply, FsRequest};
use wire::status::Status;

use crate::coherence::Coherence;
use crate::coherence::replicated::queries::query;
use crate::txn::TxnError;

impl Coherence {
    /// Answers a query as the leader.
    pub(super) async fn query(&self, request: &FsRequest) -> Result<FsReply, Status> {
        self.ctx.log.read_lease().await?;
        self.ctx.metrics.read();
        if matches!(request, FsRequest::StatFs | FsRequest::StatFsAt { .. }) {
            self.bricks.until_free_space_known().await;
        }
        self.query_local(request)
    }

    /// Answers a query from this server's state, whether or not it is the leader.
    pub(crate) fn query_local(&self, request: &FsRequest) -> Result<FsReply, Status> {
        match request {
            FsRequest::StatFs => self.ctx.to_status(self.tree.statfs(Ino::ROOT).map_err(TxnError::Store)),
            FsRequest::StatFsAt { ino } => {
                self.ctx.to_status(self.tree.statfs(*ino).map_err(TxnError::Store))
            }
            FsRequest::ReadDir { .. }
            | FsRequest::List(_)
            | FsRequest::GetInline(_)
            | FsRequest::ListXattr { .. }
            | FsRequest::Lease(_)
            | FsRequest::ListQuotas
            | FsRequest::ListTrashes { .. } => {
                self.ctx.to_status(self.ctx.db.with_snapshot(|moment| query(moment, request)))
            }
            _ => self.ctx.to_status(query(&*self.ctx.db, request)),
        }
    }
}
