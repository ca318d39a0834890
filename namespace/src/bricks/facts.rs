//! Gathers the input of the planner from the replicated state and the leader state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::{BrickId, GroupId, PoolId};
use wire::map::{ClusterMap, ReplicaState};
use wire::meta::{DesiredState, SlowDisk};
use wire::rate_limit::BackgroundRate;

use crate::bricks::Bricks;
use crate::bricks::chain::groups;
use crate::bricks::chain::plan::{Facts, Space};
use crate::bricks::replicated::desired_state;
use crate::error::Error;

/// Whether a brick is a serving or last-serving replica of any chain. Chains of a pool with one replica do not count,
/// because the brick would stay for them and stall its other chains.
pub(super) fn serves(map: &ClusterMap, brick: BrickId) -> bool {
    let serves = |state| matches!(state, Some(ReplicaState::Serving | ReplicaState::LastServing));
    map.chains_of(brick).any(|chain| serves(chain.state_of(brick)) && !map.is_unreplicated(chain.id.pool()))
}

/// The unreachable and the evicted bricks that serve no chain. The leader declares them dead once they have the current map, so the
/// planner must not resync them.
pub fn departing_bricks(bricks: &Bricks, map: &ClusterMap) -> BTreeSet<BrickId> {
    let unreachable = bricks.leader.suspects.lock().unreachable(Instant::now());
    let evicted = bricks.leader.slow_disks.lock().evicted();
    let both = unreachable.into_iter().map(|(incarnation, _)| incarnation).chain(evicted);
    both.map(|(brick, _)| brick).filter(|brick| !serves(map, *brick)).collect()
}

impl Bricks {
    /// The placement groups of a pool that should take new layers.
    pub(crate) fn open_groups(&self, pool: PoolId) -> Vec<GroupId> {
        let reports = self.heartbeats().reports();
        let space = reports.iter().map(|(brick, report)| (*brick, Space::of(report))).collect();
        groups::open(&self.ctx.map(), pool, &space)
    }

    /// The bricks that count as slow.
    pub(super) fn slow_disks(&self) -> Vec<SlowDisk> {
        self.leader.slow_disks.lock().slow_for(self.ctx.config.slow_after, Instant::now())
    }

    /// Whether the administrator has paused background work.
    pub(super) fn is_background_paused(&self) -> bool {
        *self.ctx.map().background == BackgroundRate::Paused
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
        let slow = self.slow_disks();
        let heartbeats = self.leader.heartbeats.lock();
        let space = heartbeats.reports().into_iter().map(|(brick, report)| (brick, Space::of(&report)));
        let limit = Duration::from_millis(desired.repair_after_ms);
        let mut lost = heartbeats.lost(map, desired, now);
        lost.extend(
            slow.iter().filter(|disk| disk.is_evicted && !map.is_alive(disk.brick)).map(|disk| disk.brick),
        );
        let sizes = heartbeats.sizes(map);
        let lacks_sizes =
            map.chains.values().any(|chain| chain.head().is_some() && !sizes.contains_key(&chain.id));
        let departing = departing_bricks(self, map);
        let informed = heartbeats.having_map(map).difference(&departing).copied().collect();
        let pairs = self.leader.partitions.lock().pairs(now);
        let long = pairs.iter().filter(|(_, since)| now.saturating_duration_since(**since) >= limit);
        let stopped_moves =
            self.leader.stopped_rebalance.lock().as_ref().map(|stopped| stopped.moves.clone());
        Ok(Facts {
            space: space.collect(),
            sizes,
            lost,
            slow: slow.iter().map(|disk| disk.brick).collect(),
            holds_rebalance: lacks_sizes || self.is_background_paused() || !desired.maintenance.is_empty(),
            stopped_moves: stopped_moves.unwrap_or_default(),
            truncating,
            having_map: informed,
            long_partitioned: long.map(|(pair, _)| *pair).collect(),
            partitioned: pairs.into_keys().collect(),
        })
    }
}
