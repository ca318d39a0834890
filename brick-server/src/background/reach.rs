//! Asks bricks that are doubted for a sign of life, and tells the namespace of those that give none: it hears them, perhaps, and
//! then has to take one of the two out of the chains that they share. They are asked over connections on which no data stand in line.
//!
//! Period: [`PAUSE`] while somebody is doubted; nobody is asked while a verdict is waited for.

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

use crate::brick::Brick;

/// Longest wait for a sign of life.
const PING_DEADLINE: Duration = Duration::from_millis(750);
/// Between two rounds.
const PAUSE: Duration = Duration::from_millis(100);
/// Between two rounds while all that are doubted are known to be out of reach, and nothing waits for that.
const LONG_PAUSE: Duration = Duration::from_secs(1);
/// Waits for a newer map, of half a second each: a member leaves by two maps, each of which may take a little longer than that.
const VERDICT_LOOKS: usize = 4;

/// Runs until `stop`.
pub async fn run(brick: Arc<Brick>, mut stop: watch::Receiver<bool>) {
    let net = brick.net.apart();
    loop {
        let pause = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            pause = round(&brick, &net) => pause,
        };
        let wait = async {
            match pause {
                Some(pause) => tokio::time::sleep(pause).await,
                None => brick.reach.wake.notified().await,
            }
        };
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = wait => {}
        }
    }
}

/// Asks all that are doubted. How long to pause; `None`: until somebody is doubted.
async fn round(brick: &Brick, net: &Net) -> Option<Duration> {
    let map = brick.map();
    let mut pings = JoinSet::new();
    for other in brick.reach.doubted() {
        if !shares_a_chain(&map, brick.id, other) {
            brick.reach.forget(other);
            continue;
        }
        let (net, map) = (net.clone(), map.clone());
        pings.spawn(async move { (other, Instant::now(), answers(&net, &map, other).await) });
    }
    let mut out = Vec::new();
    while let Some(done) = pings.join_next().await {
        // What panicked told nothing.
        let Ok((other, asked, answers)) = done else { continue };
        let boot = map.bricks.get(&other).map_or(BootId(0), |info| info.boot);
        if answers {
            brick.reach.answered(other);
        } else if brick.reach.silent(other, boot, asked, Instant::now()) {
            out.push(other);
        }
    }
    out.sort_unstable();
    for other in &out {
        tell(brick, &map, *other).await;
    }
    match brick.reach.doubted().len() {
        0 => None,
        _ if waits_for(&map, brick.id, &out) => {
            follow_verdict(brick, &out).await;
            Some(PAUSE)
        }
        doubted if doubted > out.len() => Some(PAUSE),
        _ => Some(LONG_PAUSE),
    }
}

/// Whether changes in a chain of this head wait for one of these.
fn waits_for(map: &ClusterMap, head: BrickId, others: &[BrickId]) -> bool {
    let mut chains = map.chains_of(head).filter(|chain| chain.head() == Some(head));
    chains.any(|chain| chain.serving().chain(chain.leaving()).any(|member| others.contains(&member)))
}

/// Learns what the namespace decides about these as soon as it has, not with the next heartbeat.
async fn follow_verdict(brick: &Brick, out: &[BrickId]) {
    for _ in 0..VERDICT_LOOKS {
        let map = brick.map();
        if !waits_for(&map, brick.id, out) {
            return;
        }
        if brick.need_map(MapEpoch(map.epoch.0 + 1)).await.is_err() {
            // Whoever leads by now may not have heard of it.
            for other in out {
                tell(brick, &map, *other).await;
            }
        }
    }
}

/// Whether the other brick is alive and is in a chain with this one.
fn shares_a_chain(map: &ClusterMap, me: BrickId, other: BrickId) -> bool {
    let alive = map.is_alive(other);
    alive && map.chains_of(me).any(|chain| chain.state_of(other).is_some())
}

/// Whether it answers, whatever it says.
async fn answers(net: &Net, map: &ClusterMap, other: BrickId) -> bool {
    let Some(endpoint) = map.endpoint_of(other) else { return false };
    match ping(net, (other, endpoint), map.epoch, Instant::now() + PING_DEADLINE).await {
        Ok(()) | Err(CallError::Status(_)) => true,
        Err(error) => {
            tracing::debug!(%other, %error, "no sign of life");
            false
        }
    }
}

async fn tell(brick: &Brick, map: &ClusterMap, other: BrickId) {
    let Some(info) = map.bricks.get(&other) else { return };
    let request = ClusterRequest::Unreachable { by: (brick.id, brick.boot), brick: (other, info.boot) };
    if let Err(error) = brick.namespaces.ask(&brick.net, request).await {
        tracing::debug!(brick = %brick.id, %other, %error, "could not tell the namespace of a brick out of reach");
    }
}
