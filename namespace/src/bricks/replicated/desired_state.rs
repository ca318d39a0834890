//! The desired state of the bricks, as the administrator has set it, and the commands that move toward it.
//!
//! 1. A brick number is never reused, even after the brick is removed (`brick_ids_are_never_reused`).
//! 2. A brick is removed only if that loses no data (`brick_removal_never_loses_the_only_copy`).
//! 3. The state machine checks each step again when it applies it, against the chain's epoch and the rules of [`chain`]
//!    (`stale_or_unsafe_chain_step_is_skipped`).

use std::collections::BTreeSet;
use std::sync::Arc;

use wire::id::{BootId, BrickId, ChainId, PoolId, StoreId};
use wire::map::{BrickInfo, ClusterMap};
use wire::meta::{BrickRejection, DesiredState, NewBrick, Order, PoolRejection, SettingsChange};
use wire::rate_limit::BackgroundRate;
use wire::status::Status;
use wire::version::Added;

use crate::bricks::chain::pools::{self, Copies};
use crate::bricks::chain::{self, hosts, plan};
use crate::bricks::replicated::{membership, truncations};
use crate::command::bricks::ChainStep;
use crate::error::Error;
use crate::store::maps::{decode_epoch, decode_map};
use crate::store::{Read, keys};
use crate::txn::{self, Txn, TxnResult};

/// The upper bound of the setting for concurrent resyncs on one brick.
pub const MAX_SYNCS_PER_BRICK: u32 = 64;

/// Reads the desired state. A state without that record gets the defaults.
///
/// # Errors
/// If the state cannot be read.
pub fn read(state: &dyn Read, map: &ClusterMap) -> Result<DesiredState, Error> {
    if let Some(mut desired) = txn::load::<DesiredState>(state, keys::DESIRED_STATE)? {
        // A maintenance ends when the host's last brick is removed, or moves to another host.
        desired.maintenance.retain(|host| map.bricks.values().any(|brick| brick.host == *host));
        return Ok(desired);
    }
    let next_brick = map.bricks.keys().next_back().map_or(0, |last| last.0.saturating_add(1));
    Ok(DesiredState { next_brick, ..DesiredState::new(0) })
}

/// Reads the desired state and the map of the same moment, which is `known` or a newer one. A command is stored before
/// its map is published. With an older map, a brick that has just received its number would seem removed.
///
/// # Errors
/// If the state cannot be read.
pub fn with_map(
    state: &dyn Read,
    mut known: Arc<ClusterMap>,
) -> Result<(Arc<ClusterMap>, DesiredState), Error> {
    loop {
        let desired = read(state, &known)?;
        match state.get(keys::MAP)? {
            Some(stored) if decode_epoch(keys::MAP, &stored)? > known.epoch => {
                known = Arc::new(decode_map(keys::MAP, &stored)?);
            }
            _ => return Ok((known, desired)),
        }
    }
}

/// Like [`read`], within a command.
pub fn load(txn: &Txn<'_>) -> TxnResult<DesiredState> {
    Ok(read(txn, &txn.map)?)
}

/// Writes the desired state.
pub fn store(txn: &mut Txn<'_>, desired: &DesiredState) -> TxnResult<()> {
    txn.put(keys::DESIRED_STATE.to_vec(), desired)
}

/// Allocates a brick's number. The brick counts as dead until it registers.
pub fn add(txn: &mut Txn<'_>, new: &NewBrick) -> TxnResult<BrickId> {
    let has_store_id = new.store != StoreId([0; 16]);
    if let Some(known) = txn.map.bricks.values().find(|b| has_store_id && b.store == new.store) {
        return Ok(known.id);
    }
    let mut desired = load(txn)?;
    let id = BrickId(desired.next_brick);
    desired.next_brick = desired.next_brick.checked_add(1).ok_or(Status::Malformed)?;
    store(txn, &desired)?;
    let info = BrickInfo {
        id,
        store: new.store,
        node: new.node,
        host: new.host.clone(),
        endpoint: new.endpoint,
        boot: BootId(0),
        alive: false,
    };
    txn.change_map().bricks.insert(id, info);
    Ok(id)
}

/// Starts or cancels the drain of a brick. A drain stays forced until it is cancelled.
pub fn drain(
    txn: &mut Txn<'_>,
    brick: BrickId,
    drain: bool,
    force: bool,
) -> TxnResult<Option<BrickRejection>> {
    if !txn.map.bricks.contains_key(&brick) {
        return Ok(Some(BrickRejection::Unknown));
    }
    drain_all(txn, &[brick], drain, force)
}

/// Starts or cancels the drains of all these bricks, or of none.
fn drain_all(
    txn: &mut Txn<'_>,
    bricks: &[BrickId],
    drain: bool,
    force: bool,
) -> TxnResult<Option<BrickRejection>> {
    let mut desired = load(txn)?;
    if drain {
        desired.forced.extend(bricks.iter().filter(|_| force));
        desired.draining.extend(bricks);
        if let Some(rejection) = bricks.iter().find_map(|brick| obstacle_to_drain(&txn.map, &desired, *brick))
        {
            return Ok(Some(rejection));
        }
    } else {
        desired.draining.retain(|brick| !bricks.contains(brick));
        desired.forced.retain(|brick| !bricks.contains(brick));
    }
    store(txn, &desired)?;
    Ok(None)
}

/// Applies an order. An order for a host without bricks is rejected.
pub fn order(txn: &mut Txn<'_>, order: &Order) -> TxnResult<Option<BrickRejection>> {
    let bricks_on = |map: &ClusterMap, host: &str| -> Vec<BrickId> {
        map.bricks.values().filter(|brick| brick.host == host).map(|brick| brick.id).collect()
    };
    match order {
        Order::DrainHost { host, drain, force } => match bricks_on(&txn.map, host) {
            bricks if bricks.is_empty() => Ok(Some(BrickRejection::Unknown)),
            bricks => drain_all(txn, &bricks, *drain, *force),
        },
        Order::Maintenance { host, on } => {
            if bricks_on(&txn.map, host).is_empty() {
                return Ok(Some(BrickRejection::Unknown));
            }
            let mut desired = load(txn)?;
            desired.maintenance.remove(host);
            desired.maintenance.extend(on.then(|| host.clone()));
            store(txn, &desired).map(|()| None)
        }
        Order::Background(BackgroundRate::Limited { bytes_per_second: 0 }) => Err(Status::Malformed.into()),
        Order::Background(rate) => {
            *txn.change_map().background = *rate;
            Ok(None)
        }
        Order::LimitIo(limit) => {
            let limits = limit.applied_to(&txn.map.io_limits).ok_or(Status::Malformed)?;
            *txn.change_map().io_limits = limits;
            Ok(None)
        }
        Order::Accept(Added(finding)) => {
            let mut desired = load(txn)?;
            desired.accepted.insert(finding.clone());
            if finding.len() > DesiredState::MAX_FINDING_BYTES
                || desired.accepted.len() > DesiredState::MAX_ACCEPTED
            {
                return Err(Status::Malformed.into());
            }
            store(txn, &desired).map(|()| None)
        }
        Order::EndAcceptance(Added(finding)) => {
            let mut desired = load(txn)?;
            desired.accepted.remove(finding);
            store(txn, &desired).map(|()| None)
        }
        Order::AwaitSecondDisk(_) => await_second_disk(txn, txn.map.replicas == 1).map(|()| None),
    }
}

/// Sets [`DesiredState::awaits_second_disk`].
pub fn await_second_disk(txn: &mut Txn<'_>, awaits: bool) -> TxnResult<()> {
    let desired = load(txn)?;
    if *desired.awaits_second_disk == awaits {
        return Ok(());
    }
    store(txn, &DesiredState { awaits_second_disk: awaits.into(), ..desired })
}

/// Why the other bricks could not hold the chains of this one.
pub fn obstacle_to_drain(map: &ClusterMap, desired: &DesiredState, brick: BrickId) -> Option<BrickRejection> {
    let stays = |other: &BrickInfo| other.id != brick && !desired.draining.contains(&other.id);
    let held: BTreeSet<PoolId> = map.chains_of(brick).map(|chain| chain.id.pool()).collect();
    let mut held = held.iter().filter_map(|pool| map.pool(*pool));
    let rejection = (held.clone())
        .find_map(|pool| pools::check_fit(map, &pool, Copies::Anywhere, stays).err())
        .or_else(|| held.find_map(|pool| hosts::check_kept(map, desired, &pool, |id| id == brick).err()))?;
    Some(match rejection {
        PoolRejection::TooFewBricks { found, disks: None, .. } if !map.has_pools() => {
            BrickRejection::TooFewBricks { remaining: found, replicas: map.replicas }
        }
        other => BrickRejection::Pool(Added(other)),
    })
}

/// Removes a brick from the map.
pub fn remove(txn: &mut Txn<'_>, brick: BrickId, force: bool) -> TxnResult<Option<BrickRejection>> {
    let Some(info) = txn.map.bricks.get(&brick) else { return Ok(Some(BrickRejection::Unknown)) };
    let alive = info.alive;
    let chains: Vec<ChainId> = txn.map.chains_of(brick).map(|c| c.id).collect();
    if !chains.is_empty() {
        if !force {
            return Ok(Some(BrickRejection::HoldsChains(chains)));
        }
        if alive {
            return Ok(Some(BrickRejection::Alive));
        }
        let mut expendable = pools::lost_with(&txn.map, brick);
        let sole = super::losses::sole_copies(txn, &txn.map, brick)?;
        expendable.retain(|id| !sole.contains(id));
        // Below that version, a replica leaves only a chain that serves.
        let needs_head = txn.map.version() < crate::gates::LOSS_DETECTION;
        let is_needed = |chain: &&wire::map::Chain| {
            chain::has_only_complete_copy(chain, brick) || (needs_head && chain.head().is_none())
        };
        let needed = txn.map.chains_of(brick).filter(is_needed).map(|chain| chain.id);
        let only: Vec<ChainId> = needed.filter(|id| !expendable.contains(id)).collect();
        if !only.is_empty() {
            return Ok(Some(BrickRejection::OnlyCopy(only)));
        }
        membership::lose_chains(txn, brick, &expendable);
        for chain in txn.change_map().chains.values_mut() {
            chain::expel(chain, brick);
        }
    }
    truncations::forget_brick(txn, brick)?;
    membership::set_accepted_loss(txn, brick, None)?;
    txn.change_map().bricks.remove(&brick);
    txn.change_map().pools.disk_classes.remove(&brick);
    let mut desired = load(txn)?;
    desired.draining.remove(&brick);
    desired.forced.remove(&brick);
    store(txn, &desired)?;
    Ok(None)
}

/// Starts or stops rebalancing. A start also creates chains for the bricks that are in none.
pub fn rebalance(txn: &mut Txn<'_>, on: bool) -> TxnResult<()> {
    if on {
        membership::grow(txn)?;
    }
    let mut desired = load(txn)?;
    desired.rebalancing = on;
    store(txn, &desired)
}

/// Changes settings.
pub fn configure(txn: &mut Txn<'_>, change: &SettingsChange) -> TxnResult<()> {
    let mut desired = load(txn)?;
    if let Some(syncs) = change.syncs_per_brick {
        if !(1..=MAX_SYNCS_PER_BRICK).contains(&syncs) {
            return Err(Status::Malformed.into());
        }
        desired.syncs_per_brick = syncs;
    }
    desired.repair_after_ms = change.repair_after_ms.unwrap_or(desired.repair_after_ms);
    *desired.restart_after_ms = change.restart_after_ms.or(*desired.restart_after_ms);
    *desired.manual_rebalancing = change.manual_rebalancing.unwrap_or(*desired.manual_rebalancing);
    store(txn, &desired)
}

/// Applies the steps of a plan. Returns how many replicas joined or left, not counting those that only began to leave.
/// Steps that no longer fit are skipped, and the next plan replaces them.
pub fn apply_steps(txn: &mut Txn<'_>, steps: &[ChainStep]) -> TxnResult<u64> {
    let desired = load(txn)?;
    let truncating: BTreeSet<BrickId> = txn.counters.pending.keys().copied().collect();
    let mut moved = 0;
    for step in steps {
        let Some(mut chain) = txn.map.chains.get(&step.chain()).cloned() else { continue };
        let before = chain.members.len();
        if plan::apply_step(&txn.map, &mut chain, &desired, &truncating, step) {
            moved += u64::from(chain.members.len() != before);
            txn.change_map().chains.insert(chain.id, chain);
        }
    }
    Ok(moved)
}
