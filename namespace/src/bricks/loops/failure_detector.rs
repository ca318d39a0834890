//! Declares bricks dead, and resolves partial partitions. [`crate::server::liveness`] runs both at every tick.
//!
//! 1. When a brick's connection ends, the leader probes its address at once. A refused connection proves that the process
//!    has ended (`brick_whose_process_exits_is_dead_at_once`).
//! 2. One command declares bricks dead that fail together, as in a power cut. A chain that loses all replicas then waits for
//!    any of them, and not for the last one (`whoever_is_back_first_serves`). The leader therefore declares no brick dead
//!    while all remaining replicas of one of its chains are close to their deadlines.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::warn;
use wire::id::BrickId;
use wire::map::ClusterMap;
use wire::net::Probed;

use crate::bricks::Bricks;
use crate::bricks::chain::would_resolve_partition;
use crate::command::Op;
use crate::command::bricks::{Incarnation, PartitionVerdict};

/// The leader notices processes that end together within this time.
const SAME_FAILURE_WINDOW: Duration = Duration::from_millis(50);

/// The bricks whose connection has closed and whose address refuses a probe.
async fn ended(bricks: &Bricks) -> BTreeSet<Incarnation> {
    let map = bricks.ctx.map();
    let disconnected = bricks.leader.heartbeats.lock().disconnected(&map);
    let mut probes = JoinSet::new();
    for (brick, boot) in disconnected {
        let Some(to) = map.endpoint_of(brick).copied() else { continue };
        let (net, within) = (bricks.ctx.net.clone(), bricks.ctx.config.probe_timeout);
        probes.spawn(async move { (brick, boot, net.probe(&to, within).await) });
    }
    let mut ended = BTreeSet::new();
    while let Some(probed) = probes.join_next().await {
        bricks.ctx.metrics.probed();
        let Ok((brick, boot, Probed::Refused)) = probed else { continue };
        // The brick may have sent a heartbeat during the probe.
        if bricks.leader.heartbeats.lock().disconnected(&bricks.ctx.map()).contains(&(brick, boot)) {
            ended.insert((brick, boot));
        }
    }
    ended
}

/// Declares these incarnations dead.
pub(super) async fn propose_dead(bricks: &Bricks, incarnations: &[Incarnation]) {
    bricks.store_high_water().await;
    for (brick, _) in incarnations {
        bricks.ctx.metrics.brick_died();
        bricks.leader.heartbeats.lock().record_death(*brick, Instant::now());
    }
    if let Err(status) = bricks.ctx.propose(Op::BricksDead(incarnations.to_vec())).await {
        warn!(?incarnations, %status, "could not declare bricks dead; retrying");
    }
}

pub(crate) async fn declare_dead(bricks: &Bricks, now: Instant) {
    let mut ended = ended(bricks).await;
    if !ended.is_empty() {
        sleep(SAME_FAILURE_WINDOW).await;
        ended.extend(self::ended(bricks).await);
    }
    let map = bricks.ctx.map();
    let mut dead = ended.clone();
    {
        let mut heartbeats = bricks.leader.heartbeats.lock();
        dead.extend(heartbeats.expired(&map, now));
        if dead.is_empty() || should_defer(&map, &dead, &heartbeats.nearly_expired(&map, now)) {
            return;
        }
        dead.iter().for_each(|(brick, boot)| heartbeats.condemn(*brick, *boot));
    }
    for incarnation in &dead {
        if ended.contains(incarnation) {
            warn!(brick = %incarnation.0, "a brick's process has ended");
        } else {
            warn!(brick = %incarnation.0, "a brick missed its heartbeat deadline and is declared dead");
        }
    }
    propose_dead(bricks, &Vec::from_iter(dead)).await;
}

/// Whether declaring `dead` would leave a chain with only serving replicas that are about to expire (invariant 2).
fn should_defer(map: &ClusterMap, dead: &BTreeSet<Incarnation>, nearly_expired: &BTreeSet<BrickId>) -> bool {
    let is_dead = |brick: &BrickId| dead.iter().any(|(of, _)| of == brick);
    map.chains.values().any(|chain| {
        let (dead, remaining): (Vec<_>, Vec<_>) = chain.serving().partition(is_dead);
        !dead.is_empty()
            && !remaining.is_empty()
            && remaining.iter().all(|brick| nearly_expired.contains(brick))
    })
}

/// Stops one brick from serving for each head that cannot reach a live replica.
pub(crate) async fn resolve_partitions(bricks: &Bricks, now: Instant) {
    let verdicts = {
        let heartbeats = bricks.leader.heartbeats.lock();
        bricks
            .leader
            .partitions
            .lock()
            .verdicts(now, |(brick, boot), then| heartbeats.has_heartbeat_after(brick, boot, then))
    };
    let map = bricks.ctx.map();
    for verdict in verdicts {
        let PartitionVerdict { head, replica, demoted } = verdict;
        let applies = map.chains.values().any(|c| would_resolve_partition(c, head, replica, demoted));
        if !applies {
            continue;
        }
        warn!(%head, %replica, %demoted, "two bricks cannot reach each other; one stops serving their chains and resyncs later");
        if let Err(status) = bricks.ctx.propose(Op::ResolvePartition(verdict)).await {
            warn!(%head, %replica, %status, "could not separate two bricks that cannot reach each other; retrying");
        }
    }
}
