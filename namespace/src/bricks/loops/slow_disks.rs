//! Reports [slow disks](crate::bricks::leader::slow_disks), and evicts one that stays slow.
//!
//! 1. An eviction begins only while all chains have their copies, and only if each chain of the brick can get a
//!    replacement. The leader therefore evicts one brick at a time (`slow_brick_is_named_and_then_replaced`).
//! 2. The evicted brick is admitted again as soon as a chain has no other source for its data.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::{Instant, sleep};
use tracing::{info, warn};
use wire::id::BrickId;
use wire::map::ClusterMap;

use crate::bricks::Bricks;
use crate::bricks::chain::{self, groups, plan};
use crate::bricks::loops::suspects::take_out;
use crate::context::stop::{Stop, stopped};
use crate::error::Error;

/// A disk is evicted when it has been slow for this many times [`crate::Config::slow_after`].
const EVICT_FACTOR: u32 = 12;

/// Runs until the leader term ends.
pub async fn run(bricks: Arc<Bricks>, mut stop: Stop) {
    let mut named = BTreeSet::new();
    loop {
        let round = async {
            sleep(bricks.ctx.config.plan_every).await;
            if !bricks.ctx.is_rolled_back()
                && let Err(error) = pass(&bricks, &mut named).await
            {
                bricks.ctx.store_failed(&error);
            }
        };
        tokio::select! {
            () = stopped(&mut stop) => return,
            () = round => {}
        }
    }
}

async fn pass(bricks: &Bricks, named: &mut BTreeSet<BrickId>) -> Result<(), Error> {
    let map = bricks.ctx.map();
    let reports = bricks.heartbeats().reports();
    bricks.leader.slow_disks.lock().update(&map, &reports, Instant::now());
    log_changes(bricks, named);
    let long =
        bricks.leader.slow_disks.lock().slow_for(bricks.ctx.config.slow_after * EVICT_FACTOR, Instant::now());
    let is_evicting = long.iter().any(|disk| disk.is_evicted && map.is_alive(disk.brick));
    for disk in long.iter().filter(|disk| !disk.is_evicted && !is_evicting) {
        if can_replace(bricks, disk.brick)? {
            warn!(brick = %disk.brick, "a brick's disk stays slow; its chains move to other bricks");
            bricks.leader.slow_disks.lock().evict(disk.brick);
            break;
        }
    }
    let evicted = bricks.leader.slow_disks.lock().evicted();
    for (brick, boot) in evicted {
        if is_needed(&map, brick) {
            bricks.leader.slow_disks.lock().forget(brick);
        } else if map.is_alive(brick) {
            take_out(bricks, (brick, boot), "has a slow disk").await;
        }
    }
    Ok(())
}

fn log_changes(bricks: &Bricks, named: &mut BTreeSet<BrickId>) {
    let slow = bricks.slow_disks();
    for disk in slow.iter().filter(|disk| !named.contains(&disk.brick)) {
        let service_ms = disk.service_time_us / 1000;
        warn!(brick = %disk.brick, service_ms, "a brick's disk is slow; new files avoid it");
    }
    let now: BTreeSet<BrickId> = slow.iter().map(|disk| disk.brick).collect();
    for brick in named.difference(&now) {
        info!(%brick, "a brick's disk no longer counts as slow");
    }
    *named = now;
}

/// Invariant 1.
fn can_replace(bricks: &Bricks, brick: BrickId) -> Result<bool, Error> {
    let (map, desired) = bricks.map_and_desired_state()?;
    if !chain::is_settled(&map) || !desired.maintenance.is_empty() || bricks.is_background_paused() {
        return Ok(false);
    }
    let mut facts = bricks.facts(&map, &desired)?;
    facts.lost.insert(brick);
    let mut without = ClusterMap::clone(&map);
    without.chains.values_mut().for_each(|chain| _ = chain::died(chain, &[brick]));
    Ok(!is_needed(&without, brick) && plan::stuck(&without, &desired, &facts).is_empty())
}

/// Invariant 2.
fn is_needed(map: &ClusterMap, brick: BrickId) -> bool {
    map.chains_of(brick).any(|chain| chain.head().is_none() && !groups::is_expendable(map, chain.id))
}
