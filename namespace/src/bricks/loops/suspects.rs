//! Probes the suspects ([`crate::bricks::leader::suspects`]), and takes the unreachable ones out of service.
//!
//! The loop runs every `probe_suspects_every` while there is a suspect.
//!
//! 1. A brick that sends heartbeats may serve under the map that it has. It therefore first leaves the chains that
//!    other replicas serve, and the leader declares it dead once it serves none. The brick registers again at once, and
//!    the leader admits it when it is reachable.
//! 2. The brick stays in a chain that no other replica serves, because some clients may still reach it.
//! 3. A leader that reaches no other brick either is itself partitioned, and takes no action.

use std::sync::Arc;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::warn;
use wire::id::BrickId;
use wire::map::ClusterMap;

use crate::bricks::Bricks;
use crate::bricks::chain::would_demote;
use crate::bricks::facts::serves;
use crate::bricks::loops::failure_detector::propose_dead;
use crate::command::Op;
use crate::command::bricks::Incarnation;
use crate::context::stop::{Stop, stopped};

/// The number of other bricks that the leader probes to test its own network.
const CONTROL_PROBES: usize = 8;

/// Runs until the leader term ends.
pub async fn run(bricks: Arc<Bricks>, mut stop: Stop) {
    loop {
        let has_suspects = tokio::select! {
            () = stopped(&mut stop) => return,
            has_suspects = round(&bricks) => has_suspects,
        };
        let wait = async {
            if has_suspects {
                sleep(bricks.ctx.config.probe_suspects_every).await;
            } else {
                bricks.leader.new_suspect.notified().await;
            }
        };
        tokio::select! {
            () = stopped(&mut stop) => return,
            () = wait => {}
        }
    }
}

/// Probes all suspects, and demotes the unreachable ones. Returns whether there was any suspect.
async fn round(bricks: &Arc<Bricks>) -> bool {
    let map = bricks.ctx.map();
    let suspects = bricks.leader.suspects.lock().next_probes(&map, Instant::now());
    if suspects.is_empty() {
        return false;
    }
    let mut probes = JoinSet::new();
    for incarnation in suspects {
        let Some(endpoint) = map.endpoint_of(incarnation.0).copied() else { continue };
        let (bricks, begun) = (bricks.clone(), Instant::now());
        probes.spawn(async move { (incarnation, begun, bricks.reaches(incarnation.0, &endpoint).await) });
    }
    while let Some(done) = probes.join_next().await {
        // A probe that panicked has no result.
        let Ok((incarnation, begun, answers)) = done else { continue };
        bricks.leader.suspects.lock().record_probe(incarnation, begun, answers);
    }
    let unreachable = bricks.leader.suspects.lock().unreachable(Instant::now());
    if !unreachable.is_empty()
        && !bricks.ctx.is_rolled_back()
        && reaches_another(bricks, &map, &unreachable).await
    {
        let mut steps = JoinSet::new();
        for (incarnation, _) in unreachable {
            let bricks = bricks.clone();
            steps.spawn(async move { take_out(&bricks, incarnation, "is unreachable at its address").await });
        }
        while let Some(done) = steps.join_next().await {
            if let Err(error) = done {
                warn!(%error, "could not take an unreachable brick out of its chains; retrying");
            }
        }
    }
    true
}

/// Whether the leader reaches any brick outside `unreachable` (invariant 3).
async fn reaches_another(
    bricks: &Arc<Bricks>,
    map: &ClusterMap,
    unreachable: &[(Incarnation, Instant)],
) -> bool {
    let is_other = |brick: &BrickId| !unreachable.iter().any(|((of, _), _)| of == brick);
    let others = map.bricks.values().filter(|info| info.alive && is_other(&info.id));
    let mut probes = JoinSet::new();
    for info in others.take(CONTROL_PROBES) {
        let (bricks, brick, endpoint) = (bricks.clone(), info.id, info.endpoint);
        probes.spawn(async move { bricks.reaches(brick, &endpoint).await });
    }
    while let Some(done) = probes.join_next().await {
        if matches!(done, Ok(true)) {
            return true;
        }
    }
    false
}

/// Takes a live brick out of service (invariants 1 and 2). `fault` completes a sentence about the brick.
pub(super) async fn take_out(bricks: &Bricks, (brick, boot): Incarnation, fault: &str) {
    if bricks.ctx.map().chains.values().any(|chain| would_demote(chain, brick)) {
        warn!(%brick, "a brick sends heartbeats but {fault}; other replicas take over its chains");
        if let Err(status) = bricks.ctx.propose(Op::DemoteBrick(brick)).await {
            warn!(%brick, %status, "could not move the chains of a brick to other replicas; retrying");
            return;
        }
    }
    if serves(&bricks.ctx.map(), brick) {
        return;
    }
    // The brick must learn that it is leaving. Its heartbeat confirms that it has the new map.
    let deadline = Instant::now() + bricks.ctx.config.brick_dead_after;
    let mut events = bricks.leader.heartbeat_events.subscribe();
    while !bricks.leader.heartbeats.lock().having_map(&bricks.ctx.map()).contains(&brick) {
        match timeout_at(deadline, events.changed()).await {
            Ok(Ok(())) => {}
            _ => return,
        }
    }
    if !serves(&bricks.ctx.map(), brick) {
        warn!(%brick, "a brick {fault} and is kept out meanwhile");
        propose_dead(bricks, &[(brick, boot)]).await;
    }
}
