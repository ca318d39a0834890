//! Has members join and leave chains, as [`crate::bricks::chain::plan`] says, and new files go where there is room, as
//! [`crate::bricks::chain::tables`] says.
//!
//! Period: `plan_every`, and at once when a member that leaves is known to know it. Nobody is moved before all bricks had their time to
//! be heard of after a start: who seems dead then may only not have spoken yet. Budget: the plan's own, so many copies a
//! brick at a time.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::{info, warn};
use wire::id::BrickId;
use wire::map::ClusterMap;
use wire::meta::Wishes;

use crate::bricks::Bricks;
use crate::bricks::chain::plan::{Facts, Plan, plan};
use crate::bricks::chain::tables::{self, Choice, Forms};
use crate::bricks::leader::quiesce::{FEW_CUTS, Lulls};
use crate::bricks::replicated::membership::is_coming_back;
use crate::command::bricks::Step;
use crate::command::{Op, Outcome};
use crate::context::stop::{Stop, stopped};
use crate::error::Error;
use crate::sync::lock;

/// Runs until told to stop.
pub async fn run(bricks: Arc<Bricks>, mut stop: Stop) {
    let all_heard = Instant::now() + bricks.ctx.config.brick_grace;
    let mut ticks = interval(bricks.ctx.config.plan_every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut lulls = Lulls::default();
    loop {
        tokio::select! {
            () = stopped(&mut stop) => return,
            _ = ticks.tick() => {}
            () = bricks.leader.replica_informed.notified() => {}
        }
        if bricks.ctx.is_behind() {
            continue;
        }
        let is_early = Instant::now() < all_heard;
        let passed = pass(&bricks, is_early, &mut lulls).await;
        // Afterwards: who has just caught up is waited for until it has joined.
        match passed.and_then(|()| kept_out(&bricks, is_early, u64::MAX)) {
            Ok(blocked) => drop(bricks.leader.blocked_bricks.send_replace(blocked)),
            Err(error) => {
                bricks.ctx.failed(&error);
            }
        }
    }
}

/// Plans once and has the steps taken.
async fn pass(bricks: &Bricks, is_early: bool, lulls: &mut Lulls) -> Result<(), Error> {
    let is_due = lulls.is_rested() && !bricks.leader.blocked_bricks.borrow().is_empty();
    let kept_out = if is_due { kept_out(bricks, is_early, FEW_CUTS)? } else { BTreeSet::new() };
    let _lull = if kept_out.is_empty() { None } else { Some(lulls.begin(bricks, &kept_out).await?) };
    let (map, wishes) = bricks.map_and_wishes()?;
    lock(&bricks.leader.heartbeats).forget_removed(&map);
    let facts = bricks.facts(&map, &wishes)?;
    lay_out(bricks, &map, &facts, is_early).await;
    if is_early {
        return Ok(());
    }
    let planned = plan_by_what_is_known(&map, wishes, &facts);
    if !planned.steps.is_empty() {
        for step in &planned.steps {
            match step {
                Step::Join { chain, brick, .. } => info!(%chain, %brick, "a brick is to join a chain"),
                Step::Leave { chain, brick, .. } => info!(%chain, %brick, "a brick is to leave a chain"),
                Step::Stay { chain, brick, .. } => info!(%chain, %brick, "a brick fell behind in a chain"),
            }
        }
        match bricks.ctx.propose(Op::Move(planned.steps)).await {
            Ok(Outcome::Moved(members)) => bricks.ctx.metrics.moved(members),
            Ok(_) => {}
            Err(status) => warn!(%status, "could not move members of chains; trying again"),
        }
    } else if planned.even {
        info!("all bricks have their share");
        if let Err(status) = bricks.ctx.propose(Op::Rebalance { on: false }).await {
            warn!(%status, "could not note that all bricks have their share; trying again");
        }
    }
    Ok(())
}

/// What is even is not known before the heads of all chains have said what they hold.
fn plan_by_what_is_known(map: &ClusterMap, wishes: Wishes, facts: &Facts) -> Plan {
    let known = map.chains.values().all(|c| c.head().is_none() || facts.sizes.contains_key(&c.id));
    plan(map, &Wishes { rebalancing: wishes.rebalancing && known, ..wishes }, facts)
}

/// Living bricks that would come back or join a chain now, but for cuts that they owe, `most` at most.
fn kept_out(bricks: &Bricks, is_early: bool, most: u64) -> Result<BTreeSet<BrickId>, Error> {
    let (map, wishes) = bricks.map_and_wishes()?;
    let owed = bricks.ctx.counters()?.owed.into_iter();
    let mut blocked: BTreeSet<BrickId> =
        owed.filter(|(brick, cuts)| *cuts <= most && map.is_alive(*brick)).map(|(brick, _)| brick).collect();
    let mut steps = Vec::new();
    if !blocked.is_empty() && !is_early {
        let mut facts = bricks.facts(&map, &wishes)?;
        facts.owing.retain(|brick| !blocked.contains(brick));
        steps = plan_by_what_is_known(&map, wishes, &facts).steps;
    }
    let joins = |one| steps.iter().any(|step| matches!(step, Step::Join { brick, .. } if *brick == one));
    blocked.retain(|brick| is_coming_back(&map, *brick) || joins(*brick));
    Ok(blocked)
}

/// Has new files laid out by the chains that have room, once all living bricks have said how much they have; `is_early`:
/// any brick may be living (`the_table_for_new_files_waits_for_dead_bricks_after_a_start`).
async fn lay_out(bricks: &Bricks, map: &ClusterMap, facts: &Facts, is_early: bool) {
    if map.bricks.values().any(|brick| (brick.alive || is_early) && !facts.space.contains_key(&brick.id)) {
        return;
    }
    let open = tables::open(map, &facts.space);
    if tables::choose(map, &open, Forms::Both) == Choice::Stay {
        return;
    }
    info!(chains = open.len(), of = map.chains.len(), "new files go to other chains, by the room there is");
    if let Err(status) = bricks.ctx.propose(Op::LayOut(open)).await {
        warn!(%status, "could not have new files go elsewhere; trying again");
    }
}
