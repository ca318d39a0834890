//! Serves a rolled-back namespace: the requests that it still accepts, and the adoption of the bricks' newest map.

use std::collections::BTreeSet;

use wire::id::BrickId;
use wire::meta::{AdoptRejection, ClusterReply, ClusterRequest, MetaRequest};
use wire::status::Status;
use wire::version::Added;

use crate::command::Op;
use crate::server::namespace::Namespace;

/// Whether a request is served while the state is rolled back: it reports or ends the rollback, or does not depend on it.
pub fn is_served_after_rollback(request: &MetaRequest) -> bool {
    use ClusterRequest as C;
    matches!(
        request,
        MetaRequest::Cluster(
            C::Status
                | C::Register { .. }
                | C::Heartbeat { .. }
                | C::NextMap { .. }
                | C::ReportMap { .. }
                | C::Adopt { .. }
                | C::Servers
                | C::AddServer { .. }
                | C::RemoveServer { .. }
                | C::TransferLeadership { .. }
                | C::Authority
        )
    )
}

impl Namespace {
    /// Adopts the newest map that bricks have seen, once all bricks except those in `without` have reported. The
    /// conversion log comes first, unless it is incomplete and `lose_data` is not set.
    pub(super) async fn adopt(
        &self,
        without: &BTreeSet<BrickId>,
        lose_data: bool,
    ) -> Result<ClusterReply, Status> {
        let due = self.bricks.seen_maps().map_to_adopt(without).cloned();
        let map = match due {
            Ok(map) => map,
            Err(waits_for) if waits_for.is_empty() => {
                return Ok(ClusterReply::AdoptRejected(AdoptRejection::NotRolledBack));
            }
            Err(waits_for) => return Ok(ClusterReply::AdoptRejected(AdoptRejection::WaitsFor(waits_for))),
        };
        let reachable = self.bricks.seen_maps().with_present_endpoints(&map);
        if !self.jobs.replay_log(&reachable, lose_data).await? {
            return Ok(ClusterReply::AdoptRejected(AdoptRejection::LacksConversions(Added(()))));
        }
        let adopted = map.epoch;
        self.ctx.propose_anyway(Op::Adopt(Box::new(map))).await?;
        // The new map gives every brick and session its full time to report.
        self.reset_leader_state().map_err(|error| self.ctx.store_failed(&error))?;
        tracing::warn!(
            epoch = adopted.0,
            now = self.ctx.map().epoch.0,
            ?without,
            "adopted the newest map that bricks have seen: bricks and chains follow that map; metadata changes made \
             after this state was saved are lost"
        );
        Ok(ClusterReply::Adopted(adopted))
    }

    /// Adopts the newest map automatically, once all bricks have reported.
    pub(super) async fn adopt_if_due(&self) {
        let due = self.bricks.seen_maps().map_to_adopt(&BTreeSet::new()).is_ok();
        let pauses = self.jobs.log_missed().is_some_and(|at| at.elapsed() < self.ctx.config.sweep);
        if due
            && !pauses
            && let Err(status) = self.adopt(&BTreeSet::new(), false).await
        {
            tracing::warn!(%status, "could not adopt the newest map that bricks have seen; trying again");
        }
    }
}
