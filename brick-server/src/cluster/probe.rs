//! Pings suspect bricks and reports the unreachable ones. The namespace may still hear both bricks. It then takes one
//! of them out of the chains that they share. Pings use separate connections, so they do not queue behind data.
//!
//! Period: [`PAUSE`] while a brick is suspect. No ping is sent while the loop waits for the namespace's decision.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use wire::id::{BootId, BrickId, MapEpoch};
use wire::map::ClusterMap;
use wire::meta::ClusterRequest;
use wire::net::{CallError, Net};
use wire::ping::ping;

use super::Cluster;

/// The deadline of a ping.
const PING_DEADLINE: Duration = Duration::from_millis(750);
/// The pause between rounds.
const PAUSE: Duration = Duration::from_millis(100);
/// The pause while all suspects are known to be unreachable and no write waits for them.
const LONG_PAUSE: Duration = Duration::from_secs(1);
/// How often the loop waits 0.5 s for a newer map. A replica leaves in two maps, and each may take a little longer.
const VERDICT_LOOKS: usize = 4;

/// Runs until `stop`.
pub async fn run(cluster: Arc<Cluster>, mut stop: watch::Receiver<bool>) {
    let net = cluster.net.apart();
    loop {
        let pause = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            pause = round(&cluster, &net) => pause,
        };
        let wait = async {
            match pause {
                Some(pause) => tokio::time::sleep(pause).await,
                None => cluster.reachability.wake.notified().await,
            }
        };
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = wait => {}
        }
    }
}

/// Pings all suspects. Returns the next pause, or `None` if there is no suspect.
async fn round(cluster: &Cluster, net: &Net) -> Option<Duration> {
    let map = cluster.map();
    let mut pings = JoinSet::new();
    for other in cluster.reachability.suspected() {
        if !shares_a_chain(&map, cluster.id, other) {
            cluster.reachability.forget(other);
            continue;
        }
        let (net, map) = (net.clone(), map.clone());
        pings.spawn(async move { (other, Instant::now(), answers(&net, &map, other).await) });
    }
    let mut out = Vec::new();
    while let Some(done) = pings.join_next().await {
        // A ping that panicked has no result.
        let Ok((other, asked, answers)) = done else { continue };
        let boot = map.bricks.get(&other).map_or(BootId(0), |info| info.boot);
        if answers {
            cluster.reachability.answered(other);
        } else if cluster.reachability.silent(other, boot, asked, Instant::now()) {
            out.push(other);
        }
    }
    out.sort_unstable();
    for other in &out {
        report(cluster, &map, *other).await;
    }
    match cluster.reachability.suspected().len() {
        0 => None,
        _ if waits_for(&map, cluster.id, &out) => {
            follow_verdict(cluster, &out).await;
            Some(PAUSE)
        }
        suspected if suspected > out.len() => Some(PAUSE),
        _ => Some(LONG_PAUSE),
    }
}

/// Whether writes in a chain of this head wait for one of `others`.
fn waits_for(map: &ClusterMap, head: BrickId, others: &[BrickId]) -> bool {
    let mut chains = map.chains_of(head).filter(|chain| chain.head() == Some(head));
    chains.any(|chain| chain.serving().chain(chain.leaving()).any(|replica| others.contains(&replica)))
}

/// Fetches the namespace's decision about these bricks without waiting for the next heartbeat.
async fn follow_verdict(cluster: &Cluster, out: &[BrickId]) {
    for _ in 0..VERDICT_LOOKS {
        let map = cluster.map();
        if !waits_for(&map, cluster.id, out) {
            return;
        }
        if cluster.need_map(MapEpoch(map.epoch.0 + 1)).await.is_err() {
            // A new leader may not have the report.
            for other in out {
                report(cluster, &map, *other).await;
            }
        }
    }
}

/// Whether the other brick is alive and is in a chain with this one.
fn shares_a_chain(map: &ClusterMap, me: BrickId, other: BrickId) -> bool {
    let alive = map.is_alive(other);
    alive && map.chains_of(me).any(|chain| chain.state_of(other).is_some())
}

/// Whether a brick answers a ping. An error status counts as an answer.
async fn answers(net: &Net, map: &ClusterMap, other: BrickId) -> bool {
    let Some(endpoint) = map.endpoint_of(other) else { return false };
    match ping(net, (other, endpoint), map.epoch, Instant::now() + PING_DEADLINE).await {
        Ok(()) | Err(CallError::Status(_)) => true,
        Err(error) => {
            tracing::debug!(%other, %error, "ping failed");
            false
        }
    }
}

async fn report(cluster: &Cluster, map: &ClusterMap, other: BrickId) {
    let Some(info) = map.bricks.get(&other) else { return };
    let request = ClusterRequest::Unreachable { by: (cluster.id, cluster.boot), brick: (other, info.boot) };
    if let Err(error) = cluster.namespace.ask(request).await {
        tracing::debug!(brick = %cluster.id, %other, %error, "could not report an unreachable brick to the namespace");
    }
}
