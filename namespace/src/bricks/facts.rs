//! Gathers the input of the planner from the replicated state and the leader state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::BrickId;
use wire::map::{ClusterMap, MemberState};
use wire::meta::Wishes;

use crate::bricks::Bricks;
use crate::bricks::chain::plan::{Facts, Space};
use crate::bricks::replicated::desired_state;
use crate::error::Error;
use crate::sync::lock;

/// Whether a brick serves a chain and is not about to leave it.
pub(super) fn serves(map: &ClusterMap, brick: BrickId) -> bool {
    let serves = |state| matches!(state, Some(MemberState::Serving | MemberState::LastServing));
    map.chains_of(brick).any(|chain| serves(chain.state_of(brick)))
}

/// Bricks out of reach that leave all their chains, and are given up once they know it: nobody is to bring them up to date.
pub fn on_their_way(bricks: &Bricks, map: &ClusterMap) -> BTreeSet<BrickId> {
    let unreached = lock(&bricks.leader.suspects).unreached(Instant::now());
    unreached.into_iter().map(|((brick, _), _)| brick).filter(|brick| !serves(map, *brick)).collect()
}

impl Bricks {
    /// The map, and what is wanted of its bricks at the same moment.
    ///
    /// # Errors
    /// If the disk fails.
    pub(super) fn map_and_wishes(&self) -> Result<(Arc<ClusterMap>, Wishes), Error> {
        desired_state::with_map(&*self.ctx.db, self.ctx.map())
    }

    /// What is known of the bricks now, for a plan by this map. By an older one, a member that has just been told to leave would count as informed.
    ///
    /// # Errors
    /// If the disk fails.
    pub(super) fn facts(&self, map: &ClusterMap, wishes: &Wishes) -> Result<Facts, Error> {
        let now = Instant::now();
        let owing = self.ctx.counters()?.owed.into_keys().collect();
        let bricks = lock(&self.leader.heartbeats);
        let space = bricks.reports().into_iter().map(|(brick, report)| (brick, Space::of(&report)));
        let limit = Duration::from_millis(wishes.repair_after_ms);
        let missed = bricks.missed(map).into_iter();
        let lost = missed.filter(|(_, since)| now.saturating_duration_since(*since) >= limit);
        let on_their_way = on_their_way(self, map);
        let informed = bricks.informed(map).difference(&on_their_way).copied().collect();
        let pairs = lock(&self.leader.partitions).pairs(now);
        let long = pairs.iter().filter(|(_, since)| now.saturating_duration_since(**since) >= limit);
        Ok(Facts {
            space: space.collect(),
            sizes: bricks.sizes(map),
            lost: lost.map(|(brick, _)| brick).collect(),
            owing,
            informed,
            estranged: long.map(|(pair, _)| *pair).collect(),
            apart: pairs.into_keys().collect(),
        })
    }
}
