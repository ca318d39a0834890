//! Asks bricks that others can't reach, and has those set aside that answer nobody ([`crate::bricks::leader::suspects`]).
//!
//! Period: `ask_every` while somebody is doubted.
//!
//! 1. A brick that is heard may serve by the map it has. So it first leaves its chains in good order, as far as others serve them, and
//!    is given up once it serves nothing. It comes up again at once, and is let in when it can be reached.
//! 2. Where nobody else serves a chain it stays: somebody may reach it.
//! 3. Who reaches no other brick either is itself out of reach, and judges nobody.

use std::sync::Arc;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::warn;
use wire::id::BrickId;
use wire::map::ClusterMap;

use crate::bricks::Bricks;
use crate::bricks::chain::would_step_back;
use crate::bricks::facts::serves;
use crate::bricks::loops::failure_detector::give_up;
use crate::command::Op;
use crate::command::bricks::Life;
use crate::context::stop::{Stop, stopped};
use crate::sync::lock;

/// Other bricks that are asked, to know whether this process reaches anybody.
const ASKED_FOR_COMPARISON: usize = 8;

/// Runs until told to stop.
pub async fn run(bricks: Arc<Bricks>, mut stop: Stop) {
    loop {
        let is_busy = tokio::select! {
            () = stopped(&mut stop) => return,
            is_busy = round(&bricks) => is_busy,
        };
        let wait = async {
            if is_busy {
                sleep(bricks.ctx.config.ask_every).await;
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

/// Asks all that are doubted, and does what follows. Whether any are.
async fn round(bricks: &Arc<Bricks>) -> bool {
    let map = bricks.ctx.map();
    let doubted = lock(&bricks.leader.suspects).doubted(&map, Instant::now());
    if doubted.is_empty() {
        return false;
    }
    let mut asks = JoinSet::new();
    for life in doubted {
        let Some(endpoint) = map.endpoint_of(life.0).copied() else { continue };
        let (bricks, begun) = (bricks.clone(), Instant::now());
        asks.spawn(async move { (life, begun, bricks.reaches(life.0, &endpoint).await) });
    }
    while let Some(done) = asks.join_next().await {
        // What panicked told nothing.
        let Ok((life, begun, answers)) = done else { continue };
        lock(&bricks.leader.suspects).asked(life, begun, answers);
    }
    let unreached = lock(&bricks.leader.suspects).unreached(Instant::now());
    if !unreached.is_empty() && !bricks.ctx.is_behind() && reaches_another(bricks, &map, &unreached).await {
        let mut steps = JoinSet::new();
        for (life, _) in unreached {
            let bricks = bricks.clone();
            steps.spawn(async move { step_back(&bricks, life).await });
        }
        while let Some(done) = steps.join_next().await {
            if let Err(error) = done {
                warn!(%error, "the chains of a brick out of reach were not seen to; trying again");
            }
        }
    }
    true
}

/// Rule 3.
async fn reaches_another(bricks: &Arc<Bricks>, map: &ClusterMap, unreached: &[(Life, Instant)]) -> bool {
    let is_other = |brick: &BrickId| !unreached.iter().any(|((of, _), _)| of == brick);
    let others = map.bricks.values().filter(|info| info.alive && is_other(&info.id));
    let mut asks = JoinSet::new();
    for info in others.take(ASKED_FOR_COMPARISON) {
        let (bricks, brick, endpoint) = (bricks.clone(), info.id, info.endpoint);
        asks.spawn(async move { bricks.reaches(brick, &endpoint).await });
    }
    while let Some(done) = asks.join_next().await {
        if matches!(done, Ok(true)) {
            return true;
        }
    }
    false
}

/// Rules 1 and 2.
async fn step_back(bricks: &Bricks, (brick, boot): Life) {
    if bricks.ctx.map().chains.values().any(|chain| would_step_back(chain, brick)) {
        warn!(%brick, "a brick that is heard can't be reached at its address: others go on with its chains");
        if let Err(status) = bricks.ctx.propose(Op::StepBack(brick)).await {
            warn!(%brick, %status, "could not have others go on with the chains of a brick; trying again");
            return;
        }
    }
    if serves(&bricks.ctx.map(), brick) {
        return;
    }
    // It leaves, and is to know that. It tells with a heartbeat.
    let deadline = Instant::now() + bricks.ctx.config.brick_dead_after;
    let mut heard = bricks.leader.heartbeat_events.subscribe();
    while !lock(&bricks.leader.heartbeats).informed(&bricks.ctx.map()).contains(&brick) {
        match timeout_at(deadline, heard.changed()).await {
            Ok(Ok(())) => {}
            _ => return,
        }
    }
    if !serves(&bricks.ctx.map(), brick) {
        warn!(%brick, "a brick that can't be reached at its address is kept out until it can");
        give_up(bricks, &[(brick, boot)]).await;
    }
}
