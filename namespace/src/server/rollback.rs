//! Serves a namespace that was rolled back: the requests that it still answers, and the adoption of the bricks' newest map.

use std::collections::BTreeSet;

use wire::id::BrickId;
use wire::meta::{AdoptRefusal, ClusterReply, ClusterRequest, MetaRequest};
use wire::status::Status;

use crate::command::Op;
use crate::server::namespace::Namespace;

/// Whether a call is answered while the state is behind: what tells of that, or ends it, and what has nothing to do with it.
pub fn is_answered_behind(request: &MetaRequest) -> bool {
    use ClusterRequest as C;
    matches!(
        request,
        MetaRequest::Cluster(
            C::Status
                | C::ComeUp { .. }
                | C::Heartbeat { .. }
                | C::NextMap { .. }
                | C::Saw { .. }
                | C::Adopt { .. }
                | C::Members
                | C::AddMember { .. }
                | C::RemoveMember { .. }
                | C::Lead { .. }
                | C::Authority
        )
    )
}

impl Namespace {
    /// Adopts the newest map that bricks have seen, if nobody else is waited for.
    pub(super) async fn adopt(&self, without: &BTreeSet<BrickId>) -> Result<ClusterReply, Status> {
        let due = self.bricks.seen_maps().due(without).cloned();
        let map = match due {
            Ok(map) => map,
            Err(waits_for) if waits_for.is_empty() => {
                return Ok(ClusterReply::AdoptRefused(AdoptRefusal::NotBehind));
            }
            Err(waits_for) => return Ok(ClusterReply::AdoptRefused(AdoptRefusal::WaitsFor(waits_for))),
        };
        let adopted = map.epoch;
        self.ctx.propose_anyway(Op::Adopt(Box::new(map))).await?;
        // Whoever was heard by the old map has its full time by the new one.
        self.reset_leader_state().map_err(|error| self.ctx.failed(&error))?;
        tracing::warn!(
            epoch = adopted.0,
            now = self.ctx.map().epoch.0,
            ?without,
            "adopted the newest map that bricks have seen: bricks and chains are as they were by that one; names made or changed \
             after this state was saved are lost"
        );
        Ok(ClusterReply::Adopted(adopted))
    }

    /// Adopts it by itself as soon as nobody is waited for.
    pub(super) async fn adopt_if_due(&self) {
        let due = self.bricks.seen_maps().due(&BTreeSet::new()).is_ok();
        if due && let Err(status) = self.adopt(&BTreeSet::new()).await {
            tracing::warn!(%status, "could not adopt the newest map that bricks have seen; trying again");
        }
    }
}
