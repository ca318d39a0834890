//! Starts a rebalance when the bricks are uneven, and first gives large bricks their chains.
//!
//! 1. Nothing begins while the set of live bricks changes, a chain lacks a copy or a host is in maintenance.
//! 2. The moves in a cluster without data cost nothing, so they begin sooner (`new_bricks_get_their_share_by_themselves`).
//! 3. A rebalance that the administrator has stopped does not begin again for a day.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};
use wire::id::BrickId;
use wire::map::ClusterMap;
use wire::meta::DesiredState;
use wire::version::Added;

use crate::bricks::Bricks;
use crate::bricks::chain::plan::{Facts, is_uneven};
use crate::bricks::chain::{growth, is_settled};
use crate::command::Op;

/// How long a rebalance that the administrator has stopped does not begin again by itself.
const STOPPED_FOR: Duration = Duration::from_secs(24 * 3600);
/// A cluster without data waits for [`crate::Config::rebalance_after`] divided by this. The loads are also compared at that
/// interval.
const EMPTY_DIVISOR: u32 = 12;

/// When the planner has last seen the live bricks change, and when it has last compared their loads.
pub struct Trigger {
    live: BTreeSet<BrickId>,
    changed: Instant,
    compared: Instant,
}

impl Trigger {
    pub fn new() -> Self {
        Self { live: BTreeSet::new(), changed: Instant::now(), compared: Instant::now() }
    }

    /// Proposes what is due.
    pub async fn check(&mut self, bricks: &Bricks, map: &ClusterMap, desired: &DesiredState, facts: &Facts) {
        if !self.is_due(bricks, map) || facts.holds_rebalance || !is_settled(map) {
            return;
        }
        self.compared = Instant::now();
        let is_stopped = bricks
            .leader
            .stopped_rebalance
            .lock()
            .as_ref()
            .is_some_and(|stopped| stopped.at.elapsed() < STOPPED_FOR);
        let may_begin = !desired.rebalancing && !*desired.manual_rebalancing && !is_stopped;
        let growing =
            map.all_pools().find_map(|pool| growth::for_large_bricks(map, pool.id, desired, &facts.space));
        let op = if let Some(size) = growing {
            info!(pool = size.pool.0, count = size.count, "adding chains for large bricks");
            Op::GrowPool(Added(size))
        } else if may_begin && is_uneven(map, desired, facts) {
            info!("the bricks are uneven; rebalancing");
            Op::Rebalance { on: true }
        } else {
            return;
        };
        if let Err(status) = bricks.ctx.propose(op).await {
            warn!(%status, "could not begin to spread the chains; retrying");
        }
    }

    fn is_due(&mut self, bricks: &Bricks, map: &ClusterMap) -> bool {
        let live = map.bricks.values().filter(|brick| brick.alive).map(|brick| brick.id).collect();
        if live != self.live {
            self.live = live;
            self.changed = Instant::now();
            return false;
        }
        let long = bricks.ctx.config.rebalance_after;
        let short = long / EMPTY_DIVISOR;
        let is_empty = || bricks.heartbeats().reports().iter().all(|(_, report)| report.chunks == 0);
        let quiet = self.changed.elapsed();
        self.compared.elapsed() >= short && (quiet >= long || (quiet >= short && is_empty()))
    }
}
