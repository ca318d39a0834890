//! Queries: requests that change nothing. The server answers them at once from the durable state.

use wire::id::Ino;
use wire::meta::{FsReply, FsRequest};
use wire::status::Status;

use crate::coherence::Coherence;
use crate::coherence::replicated::queries::look;
use crate::txn::Fail;

impl Coherence {
    /// Answers a query as the leader.
    pub(super) async fn look(&self, request: &FsRequest) -> Result<FsReply, Status> {
        self.ctx.log.read_lease().await?;
        self.ctx.metrics.read();
        if matches!(request, FsRequest::StatFs | FsRequest::Room { .. }) {
            self.bricks.until_room_is_known().await;
        }
        self.by_state(request)
    }

    /// Answers a query from this server's state, whether or not it is the leader.
    pub(crate) fn by_state(&self, request: &FsRequest) -> Result<FsReply, Status> {
        match request {
            FsRequest::StatFs => self.ctx.told(self.tree.statfs(Ino::ROOT).map_err(Fail::Store)),
            FsRequest::Room { ino } => self.ctx.told(self.tree.statfs(*ino).map_err(Fail::Store)),
            FsRequest::ReadDir { .. }
            | FsRequest::List(_)
            | FsRequest::GetInline(_)
            | FsRequest::ListXattr { .. }
            | FsRequest::ListQuotas
            | FsRequest::ListTrashes { .. } => {
                self.ctx.told(self.ctx.db.at_moment(|moment| look(moment, request)))
            }
            _ => self.ctx.told(look(&*self.ctx.db, request)),
        }
    }
}
