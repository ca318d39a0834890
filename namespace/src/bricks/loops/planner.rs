//! Moves replicas as [`crate::bricks::chain::plan`] decides, and chooses the chains for new files as
//! [`crate::bricks::chain::tables`] decides.
//!
//! The loop runs every `plan_every`, and at once when a leaving replica reports the current map. It moves no replica
//! during the grace period after a start, because a brick that seems dead may not have reported yet. The plan itself
//! limits the number of concurrent resyncs on each brick.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::{info, warn};
use wire::id::BrickId;
use wire::map::{ClusterMap, Pool};
use wire::version::Added;

use crate::bricks::Bricks;
use crate::bricks::chain::plan::{Facts, Space, plan};
use crate::bricks::chain::tables::{self, Choice, Forms};
use crate::bricks::leader::quiesce::{MAX_QUIESCE_TRUNCATIONS, Quiescer};
use crate::bricks::loops::rebalancing::Trigger;
use crate::bricks::loops::second_copy;
use crate::bricks::replicated::membership::is_rejoining;
use crate::command::bricks::{ChainStep, PoolOp, RebuildStep};
use crate::command::{Op, Outcome};
use crate::context::stop::{Stop, stopped};
use crate::error::Error;

/// Runs until the leader term ends.
pub async fn run(bricks: Arc<Bricks>, mut stop: Stop) {
    let grace_end = Instant::now() + bricks.ctx.config.brick_grace;
    let mut ticks = interval(bricks.ctx.config.plan_every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut quiescer = Quiescer::default();
    let mut trigger = Trigger::new();
    loop {
        tokio::select! {
            () = stopped(&mut stop) => return,
            _ = ticks.tick() => {}
            () = bricks.leader.replica_informed.notified() => {}
        }
        if bricks.ctx.is_rolled_back() {
            continue;
        }
        let in_grace = Instant::now() < grace_end;
        let passed = pass(&bricks, in_grace, &mut quiescer, &mut trigger).await;
        // This follows the pass, so that the throttle waits for a brick that has just caught up until it has joined.
        match passed.and_then(|()| blocked_by_truncations(&bricks, in_grace, u64::MAX)) {
            Ok(blocked) => drop(bricks.leader.blocked_bricks.send_replace(blocked)),
            Err(error) => {
                bricks.ctx.store_failed(&error);
            }
        }
    }
}

/// Plans once and proposes the steps.
async fn pass(
    bricks: &Bricks,
    in_grace: bool,
    quiescer: &mut Quiescer,
    trigger: &mut Trigger,
) -> Result<(), Error> {
    let is_due = quiescer.may_begin() && !bricks.leader.blocked_bricks.borrow().is_empty();
    let blocked = if is_due {
        blocked_by_truncations(bricks, in_grace, MAX_QUIESCE_TRUNCATIONS)?
    } else {
        BTreeSet::new()
    };
    let _quiesce = if blocked.is_empty() { None } else { Some(quiescer.begin(bricks, &blocked).await?) };
    let (map, desired) = bricks.map_and_desired_state()?;
    bricks.leader.heartbeats.lock().forget_removed(&map);
    let facts = bricks.facts(&map, &desired)?;
    for pool in map.all_pools().filter(|pool| pool.redundancy.code().is_none()) {
        update_layout(bricks, (&map, &pool), &facts, in_grace).await;
    }
    second_copy::check(bricks, &map, &desired).await;
    if in_grace {
        return Ok(());
    }
    let planned = plan(&map, &desired, &facts);
    trigger.check(bricks, &map, &desired, &facts).await;
    if !planned.rebuilds.is_empty() {
        propose_rebuilds(bricks, planned.rebuilds).await;
    }
    if !planned.steps.is_empty() {
        for step in &planned.steps {
            match step {
                ChainStep::Join { chain, brick, .. } => info!(%chain, %brick, "a brick is joining a chain"),
                ChainStep::Leave { chain, brick, .. } => info!(%chain, %brick, "a brick is leaving a chain"),
                ChainStep::Stay { chain, brick, .. } => {
                    info!(%chain, %brick, "a brick fell behind in a chain and will resync")
                }
            }
        }
        match bricks.ctx.propose(Op::Move(planned.steps)).await {
            Ok(Outcome::Moved(replicas)) => bricks.ctx.metrics.moved(replicas),
            Ok(_) => {}
            Err(status) => warn!(%status, "could not move replicas of chains; retrying"),
        }
    } else if planned.even {
        info!("rebalancing is complete");
        if let Err(status) = bricks.ctx.propose(Op::Rebalance { on: false }).await {
            warn!(%status, "could not record the end of rebalancing; retrying");
        }
    }
    Ok(())
}

async fn propose_rebuilds(bricks: &Bricks, steps: Vec<RebuildStep>) {
    for step in &steps {
        match step {
            RebuildStep::Begin { old, brick } => {
                info!(chain = %old, %brick, "rebuilding a chain's fragments")
            }
            RebuildStep::Cancel { new } => info!(chain = %new, "cancelling a rebuild"),
        }
    }
    if let Err(status) = bricks.ctx.propose(Op::Pools(Added(PoolOp::Rebuild(steps)))).await {
        warn!(%status, "could not begin or cancel rebuilds; retrying");
    }
}

/// The live bricks that only their pending truncations, at most `max_pending`, keep from rejoining or joining a chain.
fn blocked_by_truncations(
    bricks: &Bricks,
    in_grace: bool,
    max_pending: u64,
) -> Result<BTreeSet<BrickId>, Error> {
    let (map, desired) = bricks.map_and_desired_state()?;
    let pending = bricks.ctx.counters()?.pending.into_iter();
    let mut blocked: BTreeSet<BrickId> = pending
        .filter(|(brick, count)| *count <= max_pending && map.is_alive(*brick))
        .map(|(brick, _)| brick)
        .collect();
    let mut steps = Vec::new();
    if !blocked.is_empty() && !in_grace {
        let mut facts = bricks.facts(&map, &desired)?;
        facts.truncating.retain(|brick| !blocked.contains(brick));
        steps = plan(&map, &desired, &facts).steps;
    }
    let joins = |one| steps.iter().any(|step| matches!(step, ChainStep::Join { brick, .. } if *brick == one));
    blocked.retain(|brick| is_rejoining(&map, *brick) || joins(*brick));
    Ok(blocked)
}

/// Directs new files to the chains with free space, once all live bricks have reported. During the grace period any
/// brick may be alive, so all must have reported (`table_for_new_files_awaits_dead_bricks_at_start`).
async fn update_layout(
    bricks: &Bricks,
    (map, pool): (&ClusterMap, &Pool<'_>),
    facts: &Facts,
    in_grace: bool,
) {
    if map.bricks.values().any(|brick| (brick.alive || in_grace) && !facts.space.contains_key(&brick.id)) {
        return;
    }
    // New files avoid a slow disk as they avoid a full one.
    let mut space = facts.space.clone();
    for brick in &facts.slow {
        space.entry(*brick).and_modify(|space| *space = Space { free_bytes: 0, ..*space });
    }
    let open = tables::open(map, pool, &space);
    if tables::choose(map, &open, Forms::Both) == Choice::Stay {
        return;
    }
    info!(
        pool = pool.name,
        chains = open.len(),
        of = map.chains_in(pool.id).count(),
        "changing the chains for new files because of free space, slow disks or failures"
    );
    if let Err(status) = bricks.ctx.propose(Op::SetLayoutChains(open)).await {
        warn!(%status, "could not change the chains for new files; retrying");
    }
}
