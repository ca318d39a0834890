//! Declares bricks dead, and resolves partial partitions. [`crate::server::liveness`] runs both at every tick.
//!
//! 1. When a brick's connection ends, the leader probes its address at once. A refused connection proves that the process
//!    has ended (`a_process_that_ended_is_dead_at_once`).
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
use crate::bricks::chain::would_cut_off;
use crate::command::Op;
use crate::command::bricks::{Life, Verdict};
use crate::sync::lock;

/// Processes that end together are missed within so long.
const TOGETHER: Duration = Duration::from_millis(50);

/// Bricks whose connections have ended and whose processes are not there any more.
async fn ended(bricks: &Bricks) -> BTreeSet<Life> {
    let map = bricks.ctx.map();
    let hung_up = lock(&bricks.leader.heartbeats).hung_up(&map);
    let mut probes = JoinSet::new();
    for (brick, boot) in hung_up {
        let Some(to) = map.endpoint_of(brick).copied() else { continue };
        let (net, within) = (bricks.ctx.net.clone(), bricks.ctx.config.probe_timeout);
        probes.spawn(async move { (brick, boot, net.probe(&to, within).await) });
    }
    let mut ended = BTreeSet::new();
    while let Some(probed) = probes.join_next().await {
        bricks.ctx.metrics.probed();
        let Ok((brick, boot, Probed::Refused)) = probed else { continue };
        // It may have been heard again while it was looked for.
        if lock(&bricks.leader.heartbeats).hung_up(&bricks.ctx.map()).contains(&(brick, boot)) {
            ended.insert((brick, boot));
        }
    }
    ended
}

/// Has lives of bricks count as over.
pub(super) async fn give_up(bricks: &Bricks, lives: &[Life]) {
    bricks.note_reached().await;
    for (brick, _) in lives {
        bricks.ctx.metrics.brick_died();
        lock(&bricks.leader.heartbeats).died(*brick, Instant::now());
    }
    if let Err(status) = bricks.ctx.propose(Op::BricksDead(lives.to_vec())).await {
        warn!(?lives, %status, "could not declare bricks dead; trying again");
    }
}

pub(crate) async fn declare_dead(bricks: &Bricks, now: Instant) {
    let mut ended = ended(bricks).await;
    if !ended.is_empty() {
        sleep(TOGETHER).await;
        ended.extend(self::ended(bricks).await);
    }
    let are_missed = !lock(&bricks.leader.heartbeats).nearly_dead(&bricks.ctx.map(), now).is_empty();
    if are_missed && bricks.ctx.log.read_lease().await.is_err() {
        // It is this member that is cut off.
        lock(&bricks.leader.heartbeats).reprieve(Instant::now());
        return;
    }
    let map = bricks.ctx.map();
    let mut over = ended.clone();
    {
        let mut heartbeats = lock(&bricks.leader.heartbeats);
        over.extend(heartbeats.dead(&map, now));
        if over.is_empty() || leaves_chains_to(&map, &over, &heartbeats.nearly_dead(&map, now)) {
            return;
        }
        over.iter().for_each(|(brick, boot)| heartbeats.condemn(*brick, *boot));
    }
    for life in &over {
        if ended.contains(life) {
            warn!(brick = %life.0, "a brick's process has ended");
        } else {
            warn!(brick = %life.0, "a brick was not heard in time and counts as dead");
        }
    }
    give_up(bricks, &Vec::from_iter(over)).await;
}

/// Whether without these lives some chain would be served by nobody but those that are `nearly` dead.
fn leaves_chains_to(map: &ClusterMap, over: &BTreeSet<Life>, nearly: &BTreeSet<BrickId>) -> bool {
    let is_over = |brick: &BrickId| over.iter().any(|(of, _)| of == brick);
    map.chains.values().any(|chain| {
        let (over, left): (Vec<_>, Vec<_>) = chain.serving().partition(is_over);
        !over.is_empty() && !left.is_empty() && left.iter().all(|brick| nearly.contains(brick))
    })
}

/// Where a head can't reach a living member, one of them stops serving.
pub(crate) async fn resolve_partitions(bricks: &Bricks, now: Instant) {
    let verdicts = {
        let heartbeats = lock(&bricks.leader.heartbeats);
        lock(&bricks.leader.partitions)
            .judge(now, |(brick, boot), then| heartbeats.is_heard_after(brick, boot, then))
    };
    let map = bricks.ctx.map();
    for verdict in verdicts {
        let Verdict { head, member, out } = verdict;
        let concerned = map.chains.values().any(|c| would_cut_off(c, head, member, out));
        if !concerned {
            continue;
        }
        warn!(%head, %member, %out, "two bricks can't reach each other: one of them is brought up to date later");
        if let Err(status) = bricks.ctx.propose(Op::CutOff(verdict)).await {
            warn!(%head, %member, %status, "could not part two bricks that can't reach each other; trying again");
        }
    }
}
