//! Applies the addition, registration and death of bricks to the map. [`crate::bricks::chain`] has the rules for their
//! chains.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use wire::id::{BootId, BrickId, ChainEpoch, ChainId, PoolId, StoreId};
use wire::map::{BrickInfo, Chain, ClusterMap, ReplicaState};
use wire::meta::{BrickRegistration, BrickRejection};
use wire::status::Status;
use wire::version::{HOST_EVENTS, Since};

use crate::bricks::chain::tables::{self, Choice, Forms};
use crate::bricks::chain::{self, NotSynced, Replaced, growth, pools};
use crate::bricks::replicated::{desired_state, high_water, losses, truncations};
use crate::command::bricks::{Incarnation, PartitionVerdict, PoolSize};
use crate::store::{Read, keys};
use crate::txn::{Txn, TxnResult, load};

fn info(brick: &BrickRegistration) -> BrickInfo {
    BrickInfo {
        id: brick.brick,
        store: brick.store,
        node: brick.node,
        host: brick.host.clone(),
        endpoint: brick.endpoint,
        boot: brick.boot,
        alive: true,
    }
}

/// Adds bricks and creates chains of them. Existing chains and tables stay.
pub fn add(txn: &mut Txn<'_>, bricks: &[BrickRegistration]) -> TxnResult<()> {
    let mut desired = desired_state::load(txn)?;
    // An allocated number that is not in the map belongs to a removed brick.
    let is_new =
        |b: &&BrickRegistration| !txn.map.bricks.contains_key(&b.brick) && b.brick.0 >= desired.next_brick;
    let new: Vec<_> = bricks.iter().filter(is_new).collect();
    if new.is_empty() {
        return Ok(());
    }
    let map = txn.change_map();
    for brick in new {
        map.bricks.insert(brick.brick, info(brick));
        desired.next_brick = desired.next_brick.max(brick.brick.0.saturating_add(1));
    }
    desired_state::store(txn, &desired)?;
    let all: Vec<_> = txn.map.bricks_for(PoolId::DEFAULT).map(|b| (b.id, b.host.as_str())).collect();
    let due = growth::of(&txn.map, PoolId::DEFAULT, &all);
    make_chains(txn, PoolId::DEFAULT, &due)?;
    if txn.map.has_pools() { grow(txn) } else { Ok(()) }
}

/// Creates the chains and groups that are due on the live bricks, in every pool.
pub fn grow(txn: &mut Txn<'_>) -> TxnResult<()> {
    let desired = desired_state::load(txn)?;
    let pools: Vec<PoolId> = txn.map.all_pools().map(|pool| pool.id).collect();
    for pool in pools {
        let due = growth::due(&txn.map, pool, &desired);
        make_chains(txn, pool, &due)?;
    }
    Ok(())
}

/// Creates the chains or groups that a pool lacks for this size.
pub fn grow_to(txn: &mut Txn<'_>, size: PoolSize) -> TxnResult<()> {
    let due = growth::up_to(&txn.map, &desired_state::load(txn)?, size);
    make_chains(txn, size.pool, &due)
}

fn forms(txn: &Txn<'_>) -> TxnResult<Forms> {
    Ok(if txn.get(keys::COMPACT_TABLES)?.is_some() { Forms::Both } else { Forms::Listed })
}

fn make_chains(txn: &mut Txn<'_>, pool: PoolId, due: &[Vec<BrickId>]) -> TxnResult<()> {
    if !due.is_empty() {
        let forms = forms(txn)?;
        growth::create(txn.change_map(), pool, due, forms);
    }
    Ok(())
}

/// Directs the new files of each replicated pool to those of these chains that it has.
pub fn set_layout_chains(txn: &mut Txn<'_>, chains: &BTreeSet<ChainId>) -> TxnResult<()> {
    let forms = forms(txn)?;
    let replicated = txn.map.all_pools().filter(|pool| pool.redundancy.code().is_none());
    let pools: Vec<PoolId> = replicated.map(|pool| pool.id).collect();
    for pool in pools {
        let open = txn.map.chains_in(pool).map(|chain| chain.id).filter(|id| chains.contains(id)).collect();
        match tables::choose(&txn.map, &open, forms) {
            Choice::Stay => {}
            Choice::Use(version) => txn.change_map().use_table(version),
            Choice::Make => tables::make(txn.change_map(), &open, forms),
        }
    }
    Ok(())
}

/// Applies the registration of a brick.
pub fn register(
    txn: &mut Txn<'_>,
    brick: &BrickRegistration,
    survivors: &BTreeSet<BrickId>,
) -> TxnResult<()> {
    let id = brick.brick;
    let Some(before) = txn.map.bricks.get(&id).cloned() else {
        // The brick may be about to be added. If its number is allocated already, it was removed.
        let removed = id.0 < desired_state::load(txn)?.next_brick;
        return Err(if removed { Status::Forbidden } else { Status::Busy }.into());
    };
    if before.alive && before == info(brick) {
        return Ok(());
    }
    let is_new_disk = before.store != StoreId([0; 16]) && before.store != brick.store;
    if is_new_disk {
        check_replacement(txn, &txn.map, brick)?;
    }
    if txn.map.version() >= HOST_EVENTS {
        follow_rename(txn, &before, &info(brick))?;
    }
    txn.change_map().bricks.insert(id, info(brick));
    high_water::consume_force_admit(txn, id)?;
    if is_new_disk {
        let mut former: BTreeSet<StoreId> = txn.load(keys::FORMER_STORES)?.unwrap_or_default();
        former.insert(before.store);
        txn.put(keys::FORMER_STORES.to_vec(), &former)?;
        set_accepted_loss(txn, id, None)?;
        truncations::forget_brick(txn, id)?;
        lose_disk(txn, id)?;
    } else if !before.alive {
        admit(txn, id)?;
    } else if before.boot != brick.boot && before.boot != BootId(0) {
        for chain in txn.change_map().chains.values_mut() {
            chain::restarted(chain, id, survivors);
        }
    }
    grow(txn)
}

/// Keeps a host in maintenance when it gets another name. A brick at another address may have moved to another host.
fn follow_rename(txn: &mut Txn<'_>, before: &BrickInfo, now: &BrickInfo) -> TxnResult<()> {
    if before.host == now.host || before.endpoint != now.endpoint {
        return Ok(());
    }
    let mut desired = desired_state::load(txn)?;
    if desired.maintenance.contains(&before.host) {
        desired.maintenance.insert(now.host.clone());
        desired_state::store(txn, &desired)?;
    }
    Ok(())
}

/// Applies the replacement of a brick's disk to its chains.
fn lose_disk(txn: &mut Txn<'_>, brick: BrickId) -> TxnResult<()> {
    losses::give_up(txn, brick, &[])?;
    let mut lost = Vec::new();
    for chain in txn.change_map().chains.values_mut() {
        if chain::replaced(chain, brick) == Replaced::Lost {
            lost.push((chain.id, brick));
        }
    }
    txn.effects.lost_chains.extend(lost);
    Ok(())
}

/// Declares chains lost with a brick. New files avoid them from this command on.
pub fn lose_chains(txn: &mut Txn<'_>, brick: BrickId, chains: &[ChainId]) {
    if chains.is_empty() {
        return;
    }
    let with_data = chains.iter().filter(|chain| !chain::groups::is_expendable(&txn.map, **chain));
    txn.effects.lost_chains.extend(with_data.map(|chain| (*chain, brick)));
    let map = txn.change_map();
    pools::lose(map, chains);
    for pool in chains.iter().map(|chain| chain.pool()).collect::<BTreeSet<_>>() {
        let current = map.pool(pool).and_then(|pool| pool.current_table()).unwrap_or_default();
        let left: BTreeSet<ChainId> = current.iter().copied().filter(|chain| !map.is_lost(*chain)).collect();
        if left.len() < current.len() {
            tables::make(map, &left, Forms::Both);
        }
    }
}

/// Checks that a disk may replace the brick's current one. A former disk would serve outdated data, and another brick's
/// disk would serve the wrong data. A disk that has the only complete copy of a chain is replaced only if the
/// administrator has accepted the loss.
pub fn check_replacement(state: &dyn Read, map: &ClusterMap, brick: &BrickRegistration) -> TxnResult<()> {
    let former: BTreeSet<StoreId> = load(state, keys::FORMER_STORES)?.unwrap_or_default();
    let is_in_use = map.bricks.values().any(|b| b.id != brick.brick && b.store == brick.store);
    if is_in_use || former.contains(&brick.store) {
        return Err(Status::OtherDisk.into());
    }
    let accepted: AcceptedLosses = load(state, keys::LOSSY_REPLACEMENTS)?.unwrap_or_default();
    let accepted = accepted.get(&brick.brick).filter(|accepted| accepted.store == brick.store);
    let only = unaccepted_losses(state, map, brick.brick, accepted)?;
    if only.is_empty() { Ok(()) } else { Err(Status::OnlyDisk.into()) }
}

/// The loss of data that the administrator has accepted for a new disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedLoss {
    /// The new disk.
    pub store: StoreId,
    /// The pools that may lose data. An empty list stands for all pools.
    pub pools: Since<5, Vec<PoolId>>,
}

type AcceptedLosses = BTreeMap<BrickId, AcceptedLoss>;

/// The chains whose data only this brick has, and whose loss is not accepted.
fn unaccepted_losses(
    state: &dyn Read,
    map: &ClusterMap,
    brick: BrickId,
    accepted: Option<&AcceptedLoss>,
) -> TxnResult<Vec<ChainId>> {
    let is_accepted = |pool| accepted.is_some_and(|loss| loss.pools.is_empty() || loss.pools.contains(&pool));
    let mut sole = losses::sole_copies(state, map, brick)?;
    sole.retain(|chain| !is_accepted(chain.pool()));
    Ok(sole)
}

/// Announces a new disk for a brick. Only the permission to lose data is stored, because the registration checks again
/// whether data would be lost.
pub fn replace(
    txn: &mut Txn<'_>,
    brick: BrickId,
    accepted: Option<AcceptedLoss>,
) -> TxnResult<Option<BrickRejection>> {
    if !txn.map.bricks.contains_key(&brick) {
        return Ok(Some(BrickRejection::Unknown));
    }
    let only = unaccepted_losses(txn, &txn.map, brick, accepted.as_ref())?;
    if !only.is_empty() {
        return Ok(Some(BrickRejection::OnlyCopy(only)));
    }
    set_accepted_loss(txn, brick, accepted)?;
    Ok(None)
}

/// Stores the new disk for which the brick may lose data, or with `None` deletes that permission.
pub fn set_accepted_loss(txn: &mut Txn<'_>, brick: BrickId, loss: Option<AcceptedLoss>) -> TxnResult<()> {
    let before: AcceptedLosses = txn.load(keys::LOSSY_REPLACEMENTS)?.unwrap_or_default();
    let mut after = before.clone();
    match loss {
        Some(loss) => after.insert(brick, loss),
        None => after.remove(&brick),
    };
    if after == before { Ok(()) } else { txn.put(keys::LOSSY_REPLACEMENTS.to_vec(), &after) }
}

/// Readmits a live brick to its chains if it has no pending truncation.
pub fn admit(txn: &mut Txn<'_>, brick: BrickId) -> TxnResult<()> {
    if is_rejoining(&txn.map, brick) && !txn.counters.pending.contains_key(&brick) {
        for chain in txn.change_map().chains.values_mut() {
            chain::returned(chain, brick);
        }
    }
    Ok(())
}

/// Whether a brick is alive but not yet readmitted to its chains.
pub fn is_rejoining(map: &ClusterMap, brick: BrickId) -> bool {
    map.is_alive(brick)
        && map
            .chains_of(brick)
            .any(|c| matches!(c.state_of(brick), Some(ReplicaState::Offline | ReplicaState::LastServing)))
}

/// Declares bricks dead. An incarnation that the map does not name is ignored.
pub fn declare_dead(txn: &mut Txn<'_>, incarnations: &[Incarnation]) -> TxnResult<()> {
    let is_known =
        |(brick, boot): &&Incarnation| txn.map.bricks.get(brick).is_some_and(|b| b.alive && b.boot == *boot);
    let dead: Vec<BrickId> = incarnations.iter().filter(is_known).map(|(brick, _)| *brick).collect();
    if dead.is_empty() {
        return Ok(());
    }
    let map = txn.change_map();
    for brick in &dead {
        if let Some(info) = map.bricks.get_mut(brick) {
            info.alive = false;
        }
    }
    for chain in map.chains.values_mut() {
        chain::died(chain, &dead);
    }
    // Requests stop waiting for the truncations of a dead brick.
    txn.effects.truncation_progress = true;
    Ok(())
}

/// Makes one brick of a partitioned pair begin to leave the chains of the head.
pub fn resolve_partition(txn: &mut Txn<'_>, verdict: PartitionVerdict) {
    change_chains(txn, |chain| {
        chain::resolve_partition(chain, verdict.head, verdict.replica, verdict.demoted)
    });
}

/// Makes a live but unreachable brick begin to leave the chains that other replicas serve.
pub fn demote(txn: &mut Txn<'_>, brick: BrickId) {
    change_chains(txn, |chain| chain::demote(chain, brick));
}

/// Applies `change` to every chain. The map changes only if a chain does.
fn change_chains(txn: &mut Txn<'_>, mut change: impl FnMut(&mut Chain) -> bool) {
    let mut after = txn.map.chains.clone();
    let mut changed = false;
    for chain in after.values_mut() {
        changed |= change(chain);
    }
    if changed {
        txn.change_map().chains = after;
    }
}

/// Records that a replica has finished its resync.
pub fn sync_done(txn: &mut Txn<'_>, chain: ChainId, epoch: ChainEpoch, brick: BrickId) -> TxnResult<()> {
    let mut after = txn.map.chains.get(&chain).ok_or(Status::WrongMember)?.clone();
    match chain::sync_done(&mut after, epoch, brick) {
        Ok(false) => Ok(()),
        Ok(true) => {
            txn.change_map().chains.insert(chain, after);
            Ok(())
        }
        Err(NotSynced::OtherEpoch) => Err(Status::ChainChanged(after.epoch).into()),
        Err(NotSynced::NotSyncing) => Err(Status::WrongMember.into()),
    }
}
