//! Gives up the data that only a dead disk has, and keeps the evidence of lost data.
//!
//! 1. A chain continues only from a replica that was complete once and still has its disk. Otherwise it is lost
//!    (`chain_never_continues_from_an_empty_disk`).
//! 2. Such a chain gets a gap from the epoch at which that replica stopped serving
//!    (`outdated_replica_continues_with_a_gap`).
//! 3. A check clears only the evidence that existed at its start (`check_clears_only_what_it_has_examined`).

use crate::gates::LOSS_DETECTION;
use wire::id::{BrickId, ChainId, MapEpoch, PoolId};
use wire::map::{Chain, ClusterMap, Epochs, MissedWrites, ReplicaState};
use wire::meta::{Loss, LossReport};

use crate::bricks::chain::{self, pools};
use crate::bricks::replicated::membership;
use crate::error::Error;
use crate::store::jobs::{Queue, queued};
use crate::store::records::load;
use crate::store::{Read, keys};
use crate::txn::{Txn, TxnResult};

/// The evidence of lost data.
///
/// # Errors
/// The state cannot be read.
pub fn read(state: &dyn Read) -> Result<Loss, Error> {
    Ok(load(state, keys::LOSS)?.unwrap_or_default())
}

/// Applies a report of a client or of a check.
pub fn report(txn: &mut Txn<'_>, report: LossReport) -> TxnResult<()> {
    let mut loss = read(txn)?;
    match report {
        LossReport::Read(_) => loss.events += 1,
        LossReport::Checked { events, files } if (loss.checked..=loss.events).contains(&events) => {
            loss.checked = events;
            loss.files = files;
        }
        LossReport::Checked { .. } => return Ok(()),
    }
    txn.put(keys::LOSS.to_vec(), &loss)
}

/// The chains that lose data with a brick's disk. A fragment is expendable only if k whole chains of its group serve.
///
/// # Errors
/// The state cannot be read.
pub fn sole_copies(state: &dyn Read, map: &ClusterMap, brick: BrickId) -> Result<Vec<ChainId>, Error> {
    let refills = if map.version() < LOSS_DETECTION { Vec::new() } else { queued(state, Queue::Rebuilds)? };
    let is_whole =
        |id: ChainId| map.is_served(id) && refills.iter().all(|(job, _)| job.number != u64::from(id.0));
    let is_needed_fragment = |chain: &Chain| {
        let Some((group, _)) = map.group_of(chain.id).filter(|(group, _)| group.chains.contains(&chain.id))
        else {
            return false;
        };
        let others = group.chains.iter().filter(|other| **other != chain.id && is_whole(**other)).count();
        let code = map.pool(chain.id.pool()).and_then(|pool| pool.redundancy.code());
        chain::has_only_complete_copy(chain, brick) && code.is_some_and(|code| others < code.data.into())
    };
    let sole = map
        .chains_of(brick)
        .filter(|chain| pools::loses_data(map, chain, brick) || is_needed_fragment(chain));
    Ok(sole.map(|chain| chain.id).collect())
}

/// Gives up the data that only this brick has, in these pools. An empty list stands for all pools.
pub fn give_up(txn: &mut Txn<'_>, brick: BrickId, only: &[PoolId]) -> TxnResult<()> {
    let is_named = |chain: ChainId| only.is_empty() || only.contains(&chain.pool());
    let map = txn.map.clone();
    let mut lost = pools::lost_with(&map, brick);
    lost.retain(|chain| is_named(*chain));
    if map.version() < LOSS_DETECTION {
        membership::lose_chains(txn, brick, &lost);
        return Ok(());
    }
    let mut given_up = sole_copies(txn, &map, brick)?;
    given_up.retain(|chain| is_named(*chain));
    for chain in given_up.iter().filter_map(|id| map.chains.get(id)) {
        if let Some((successor, since)) = pools::successor(&map, chain).filter(|_| !lost.contains(&chain.id))
        {
            let changed = txn.change_map();
            let gap = Epochs { first: since, last: changed.epoch };
            changed.missed.gaps.entry(chain.id).or_default().push(gap);
            changed.chains.entry(chain.id).and_modify(|chain| chain::continue_from(chain, successor));
            txn.effects.lost_chains.push((chain.id, brick));
        }
    }
    membership::lose_chains(txn, brick, &lost);
    if !given_up.is_empty() {
        let loss = read(txn)?;
        txn.put(keys::LOSS.to_vec(), &Loss { events: loss.events + 1, ..loss })?;
    }
    Ok(())
}

/// Records the replicas that have stopped serving in the present command. An adopted map has its own records.
pub fn follow(txn: &mut Txn<'_>, before: &ClusterMap) {
    if txn.map.version() < LOSS_DETECTION || txn.map.epoch != MapEpoch(before.epoch.0 + 1) {
        return;
    }
    let missed = missed_writes(&txn.map, before);
    *txn.change_map().missed = missed;
}

fn missed_writes(map: &ClusterMap, before: &ClusterMap) -> MissedWrites {
    let is_complete =
        |state| matches!(state, ReplicaState::Serving | ReplicaState::LastServing | ReplicaState::Leaving);
    let store_in = |map: &ClusterMap, brick| map.bricks.get(&brick).map(|info| info.store);
    let mut missed = MissedWrites { gaps: map.missed.gaps.clone(), ..MissedWrites::default() };
    missed.gaps.retain(|chain, _| map.chains.get(chain).is_some_and(|chain| !chain.is_lost()));
    for chain in map.chains.values() {
        for replica in chain.members.iter().filter(|replica| !is_complete(replica.state)) {
            let key = (chain.id, replica.brick);
            let earlier = before.chains.get(&chain.id).and_then(|chain| chain.state_of(replica.brick));
            let since = match earlier {
                _ if store_in(map, replica.brick) != store_in(before, replica.brick) => None,
                Some(state) if is_complete(state) => Some(map.epoch),
                _ => before.missed.replicas.get(&key).copied(),
            };
            missed.replicas.extend(since.map(|since| (key, since)));
        }
    }
    missed
}
