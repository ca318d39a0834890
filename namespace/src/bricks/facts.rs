//! Gathers the input of the planner from the replicated state and the leader state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::{BrickId, GroupId, PoolId};
use wire::map::{ClusterMap, ReplicaState};
use wire::meta::DesiredState;

use crate::bricks::Bricks;
use crate::bricks::chain::groups;
use crate::bricks::chain::plan::{Facts, Space};
use crate::bricks::replicated::desired_state;
use crate::error::Error;
use crate::sync::lock;

/// Whether a brick is a serving or last-serving replica of any chain. Chains of a pool with one replica do not count,
/// because the brick would stay for them and stall its other chains.
pub(super) fn serves(map: &ClusterMap, brick: BrickId) -> bool {
    let serves = |state| matches!(state, Some(ReplicaState::Serving | ReplicaState::LastServing));
    map.chains_of(brick).any(|chain| serves(chain.state_of(brick)) && !map.is_unreplicated(chain.id.pool()))
}

/// The unreachable bricks that serve no chain. The leader declares them dead once they have the current map, so the
/// planner must not resync them.
pub fn departing_bricks(bricks: &Bricks, map: &ClusterMap) -> BTreeSet<BrickId> {
    let unreachable = lock(&bricks.leader.suspects).unreachable(Instant::now());
    unreachable.into_iter().map(|((brick, _), _)| brick).filter(|brick| !serves(map, *brick)).collect()
}

impl Bricks {
    /// The placement groups of a pool that should take new layers.
    pub(crate) fn open_groups(&self, pool: PoolId) -> Vec<GroupId> {
        let reports = self.heartbeats().reports();
        let space = reports.iter().map(|(brick, report)| (*brick, Space::of(report))).collect();
        groups::open(&self.ctx.map(), pool, &space)
    }

    /// Reads the map and the desired state of the same moment.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub(super) fn map_and_desired_state(&self) -> Result<(Arc<ClusterMap>, DesiredState), Error> {
        desired_state::with_map(&*self.ctx.db, self.ctx.map())
    }

    /// Gathers the facts for a plan on this map. The map must be current: with an older one, a replica that has just
    /// begun to leave would seem to know that already.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub(super) fn facts(&self, map: &ClusterMap, desired: &DesiredState) -> Result<Facts, Error> {
        let now = Instant::now();
        let truncating = self.ctx.counters()?.pending.into_keys().collect();
        let heartbeats = lock(&self.leader.heartbeats);
        let space = heartbeats.reports().into_iter().map(|(brick, report)| (brick, Space::of(&report)));
        let limit = Duration::from_millis(desired.repair_after_ms);
        let down = heartbeats.down_since(map).into_iter();
        let lost = down.filter(|(_, since)| now.saturating_duration_since(*since) >= limit);
        let departing = departing_bricks(self, map);
        let informed = heartbeats.having_map(map).difference(&departing).copied().collect();
        let pairs = lock(&self.leader.partitions).pairs(now);
        let long = pairs.iter().filter(|(_, since)| now.saturating_duration_since(**since) >= limit);
        Ok(Facts {
            space: space.collect(),
            sizes: heartbeats.sizes(map),
            lost: lost.map(|(brick, _)| brick).collect(),
            truncating,
            having_map: informed,
            long_partitioned: long.map(|(pair, _)| *pair).collect(),
            partitioned: pairs.into_keys().collect(),
        })
    }
}
