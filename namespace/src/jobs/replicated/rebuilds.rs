//! Rebuilds: jobs that fill a chain of a placement group from the group's other chains.
//!
//! The planner adds the new chain to the map, and removes it if the old brick returns. Each such chain implies a job,
//! which gets a record with its first worker.
//!
//! 1. A new chain takes its position only when it has every fragment of every layer in use, or when no missing chain
//!    can return (`rebuild_waits_for_disks_that_can_return`).
//! 2. No layer with fragments in a group comes into use during a rebuild, because its conversion fails
//!    (`files_survive_conversions_and_rebuilds`).
//! 3. A member that may lack blocks of a layer in use has a job, until a worker has restored them or the layer has no user
//!    (`chains_that_take_their_positions_incomplete_keep_their_jobs`).

use std::collections::BTreeMap;

use crate::gates::PARTIAL_REBUILDS;
use wire::id::{BrickId, ChainId, Ino};
use wire::job::{JobOutcome, RebuildTask, Task};
use wire::map::{ClusterMap, Group};
use wire::status::FsError;

use crate::bricks::replicated::groups::finish_rebuild;
use crate::error::Error;
use crate::jobs::replicated::table::{self, Readiness};
use crate::store::Read;
use crate::store::jobs::{JobKey, JobRecord, Queue, Work, job, queued};
use crate::store::layers::{Owner, owner, users};
use crate::txn::{Txn, TxnResult};

fn key_of(chain: ChainId) -> JobKey {
    JobKey { queue: Queue::Rebuilds, number: chain.0.into() }
}

fn untried(chain: ChainId) -> JobRecord {
    JobRecord { work: Work::Rebuild { chain, undecodable_layers: 0 }, assignment: None }
}

/// The job that the map implies for this key.
pub fn implied(map: &ClusterMap, key: JobKey) -> Option<JobRecord> {
    let chain = ChainId(u32::try_from(key.number).ok().filter(|_| key.queue == Queue::Rebuilds)?);
    let (group, position) = map.group_of(chain)?;
    (group.rebuilds.get(&position) == Some(&chain)).then(|| untried(chain))
}

/// A rebuild, as the leader needs it.
#[derive(Debug, Clone, Copy)]
pub struct Rebuild {
    /// The job's key.
    pub key: JobKey,
    /// Its record.
    pub record: JobRecord,
    /// What it fills.
    pub task: RebuildTask,
    /// The further chains that its group can lose.
    pub margin: usize,
}

/// The rebuilds of the map's chains, the most urgent first.
///
/// # Errors
/// The state cannot be read.
pub fn all(state: &dyn Read, map: &ClusterMap) -> Result<Vec<Rebuild>, Error> {
    let recorded: BTreeMap<JobKey, JobRecord> = queued(state, Queue::Rebuilds)?.into_iter().collect();
    let mut rebuilds = Vec::new();
    for group in map.pools.groups.values().filter(|group| !(group.rebuilds.is_empty() && recorded.is_empty()))
    {
        for (position, chain) in group.positions() {
            let (key, is_new) = (key_of(chain), group.rebuilds.get(&position) == Some(&chain));
            if let Some(record) = recorded.get(&key).copied().or_else(|| is_new.then(|| untried(chain))) {
                let margin = group.serving(map).saturating_sub(needed(map, group));
                rebuilds.push(Rebuild {
                    key,
                    record,
                    task: RebuildTask { group: group.id, position, chain },
                    margin,
                });
            }
        }
    }
    rebuilds.sort_by_key(|rebuild| rebuild.margin);
    Ok(rebuilds)
}

/// The members of groups that may lack a fragment, or blocks of one (invariant 3).
///
/// # Errors
/// The state cannot be read.
pub fn incomplete(state: &dyn Read, map: &ClusterMap) -> Result<Vec<ChainId>, Error> {
    let chains = all(state, map)?.into_iter().map(|rebuild| rebuild.task.chain);
    Ok(chains.filter(|chain| keeps_job(map, *chain)).collect())
}

/// Whether invariant 3 applies to the chain.
fn keeps_job(map: &ClusterMap, chain: ChainId) -> bool {
    map.version() >= PARTIAL_REBUILDS
        && map.group_of(chain).is_some_and(|(group, _)| group.chains.contains(&chain))
}

/// Whether a file, a snapshot or another layer uses the layer with this data number.
///
/// # Errors
/// The state cannot be read.
pub fn is_in_use(state: &dyn Read, data: Ino) -> Result<bool, Error> {
    match owner(state, data)? {
        Some(Owner::Layer(id, _)) => Ok(!users(state, id, 1)?.is_empty()),
        Some(Owner::File(..)) | None => Ok(false),
    }
}

/// The chains that a decode needs.
fn needed(map: &ClusterMap, group: &Group) -> usize {
    map.pool(group.id.pool())
        .and_then(|pool| pool.redundancy.code())
        .map_or(usize::MAX, |code| code.data.into())
}

/// Whether so many other chains of the group are lost that no stripe can ever be decoded.
fn is_hopeless(map: &ClusterMap, chain: ChainId) -> bool {
    map.group_of(chain).is_some_and(|(group, position)| {
        let left = (0..=u8::MAX).zip(&group.chains).filter(|(at, id)| *at != position && !map.is_lost(**id));
        left.count() < needed(map, group)
    })
}

/// Ends an obsolete rebuild. An empty chain replaces a lost one that nothing can restore, so the group takes new data.
pub fn cancel(txn: &mut Txn<'_>, chain: ChainId) -> TxnResult<()> {
    let map = txn.map.clone();
    let old = map.group_of(chain).and_then(|(group, position)| group.chains.get(usize::from(position)));
    let is_given_up = is_hopeless(&map, chain) && old.is_some_and(|old| map.is_lost(*old));
    if is_given_up && finish_rebuild(txn, chain) && keeps_job(&txn.map, chain) {
        refill(txn, chain)?;
    }
    Ok(())
}

/// A rebuild is ready while its chain and enough others serve.
pub fn readiness(map: &ClusterMap, chain: ChainId) -> Readiness {
    let is_obsolete = map.is_lost(chain) || (is_hopeless(map, chain) && !keeps_job(map, chain));
    let Some((group, position)) = map.group_of(chain).filter(|_| !is_obsolete) else {
        return Readiness::Obsolete;
    };
    let sources = (0..=u8::MAX).zip(&group.chains).filter(|(at, id)| *at != position && map.is_served(**id));
    if map.is_served(chain) && sources.count() >= needed(map, group) {
        Readiness::Ready(Task::Rebuild(RebuildTask { group: group.id, position, chain }))
    } else {
        Readiness::Later
    }
}

/// A number that changes whenever the group of a chain or one of its members does.
pub fn epochs(map: &ClusterMap, chain: ChainId) -> u64 {
    let Some((group, _)) = map.group_of(chain) else { return 0 };
    let of_chains = group.chains.iter().filter_map(|id| map.epoch_of(*id));
    of_chains.fold(group.epoch, |sum, epoch| sum.wrapping_add(epoch.0))
}

/// Adds a job that restores the fragments that a member of a group lacks.
pub fn refill(txn: &mut Txn<'_>, chain: ChainId) -> TxnResult<()> {
    txn.map.group_of(chain).ok_or(FsError::Invalid)?;
    if job(txn, key_of(chain))?.is_some() {
        Ok(())
    } else {
        table::add(txn, key_of(chain), untried(chain).work)
    }
}

/// [`refill`] for all chains of a brick whose disk is admitted in an older state.
pub fn refill_brick(txn: &mut Txn<'_>, brick: BrickId) -> TxnResult<()> {
    let map = txn.map.clone();
    let mut members = map.chains_of(brick).filter(|chain| map.group_of(chain.id).is_some());
    members.try_for_each(|chain| refill(txn, chain.id))
}

/// Puts a filled chain into its group, and adds its job again if it is incomplete (invariants 1 and 3).
/// `chain_epochs` is from the assignment.
pub fn finish(txn: &mut Txn<'_>, chain: ChainId, outcome: &JobOutcome, chain_epochs: u64) -> TxnResult<()> {
    let mut undecodable_layers = 0;
    if let JobOutcome::Undecodable { data, more } = outcome {
        undecodable_layers += u64::from(*more);
        for data in data {
            undecodable_layers += u64::from(is_in_use(txn, *data)?);
        }
    }
    let map = txn.map.clone();
    let was_asked = |id: &ChainId| map.is_served(*id) || map.is_lost(*id);
    let is_final = chain_epochs == epochs(&map, chain)
        && map.group_of(chain).is_some_and(|(group, _)| group.chains.iter().all(was_asked));
    if undecodable_layers == 0 || is_final {
        // A chain that is a member already needs no change of the map.
        finish_rebuild(txn, chain);
    }
    if undecodable_layers > 0 && (!is_final || keeps_job(&txn.map, chain)) {
        table::add(txn, key_of(chain), Work::Rebuild { chain, undecodable_layers })?;
    }
    Ok(())
}
