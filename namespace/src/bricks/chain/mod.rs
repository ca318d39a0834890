//! The rules of chains: how the states of replicas change when bricks fail and return.
//!
//! The functions are pure. Each applies one event to a chain.
//!
//! 1. A chain never has both a serving and a last-serving replica (`every_history_keeps_chain_states_valid`).
//! 2. A replica that missed an acknowledged write never serves before a resync. Only a last-serving replica returns as
//!    serving (`only_complete_replicas_serve`). Replicas that fail together are all last-serving, because no
//!    map ever allowed one to acknowledge a write without the others. The first to return serves, and resyncs the
//!    others (`first_last_serving_replica_to_return_serves`).
//! 3. The epoch grows with every change of the replicas (`every_history_keeps_chain_states_valid`).
//! 4. A new disk never serves before a resync, unless it replaced the only complete copy and no other replica is left.
//!    The administrator has then accepted the loss, and the chain continues with the remaining data
//!    (`only_complete_replicas_serve`, `chain_continues_after_losing_its_complete_copy`).
//! 5. A replica never leaves if the chain needs its copy, or if it has the last complete copy (`every_history_keeps_chain_states_valid`,
//!    `histories_keep_every_copy`).
//! 6. A live replica stops serving in two steps. First it is *leaving*: clients no longer read from it, but writes
//!    still wait for it. It is removed or resynced only once it is known to have that map. It would otherwise answer
//!    reads under its old map while the others acknowledge writes without it (`serving_replica_leaves_in_two_steps`).
//!
//! [`growth`] creates chains, [`plan`] moves replicas, [`absence`] predicts obstacles to a repair, and [`tables`]
//! chooses the chains for new files. [`pools`] and [`groups`] add the rules for several pools.

pub mod absence;
pub mod groups;
pub mod growth;
pub mod hosts;
pub mod plan;
pub mod pools;
pub mod tables;

use std::collections::BTreeSet;

use wire::id::{BrickId, ChainEpoch};
use wire::map::{Chain, ClusterMap, Replica, ReplicaState};

/// Why a replica cannot be declared resynced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotSynced {
    /// The chain is at another epoch.
    OtherEpoch,
    /// The brick is not a syncing replica of the chain.
    NotSyncing,
}

/// These bricks have died at the same moment: no map has only some of them dead. Returns whether the chain changed.
pub fn died(chain: &mut Chain, bricks: &[BrickId]) -> bool {
    let others_serve = chain.serving().any(|b| !bricks.contains(&b));
    change(chain, |replica| {
        if !bricks.contains(&replica.brick) {
            return;
        }
        replica.state = match replica.state {
            ReplicaState::Serving if !others_serve => ReplicaState::LastServing,
            ReplicaState::LastServing => ReplicaState::LastServing,
            _ => ReplicaState::Offline,
        };
    })
}

/// The brick has returned with the same disk. Returns whether the chain changed.
pub fn returned(chain: &mut Chain, brick: BrickId) -> bool {
    change(chain, |replica| {
        if replica.brick != brick {
            return;
        }
        replica.state = match replica.state {
            ReplicaState::LastServing => ReplicaState::Serving,
            ReplicaState::Offline => ReplicaState::Waiting,
            other => other,
        };
    })
}

/// The brick has restarted without being declared dead, and has lost the writes that were only in its memory. A serving
/// replica among the `survivors`, which kept running, still has them. The epoch always grows, so that a resync in
/// progress restarts and the replicas compare their copies.
pub fn restarted(chain: &mut Chain, brick: BrickId, survivors: &BTreeSet<BrickId>) -> bool {
    if chain.state_of(brick).is_none() {
        return false;
    }
    let another_has_all = chain.serving().any(|b| b != brick && survivors.contains(&b));
    let changed = change(chain, |replica| {
        let serves = replica.state == ReplicaState::Serving && another_has_all;
        // The new incarnation has the map, but lacks the writes that were only in memory.
        if replica.brick == brick && (serves || replica.state == ReplicaState::Leaving) {
            replica.state = ReplicaState::Waiting;
        }
    });
    if !changed {
        chain.epoch = ChainEpoch(chain.epoch.0 + 1);
    }
    true
}

/// The effect on a chain of replacing a brick's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replaced {
    /// The brick is not a replica of the chain.
    NotReplica,
    /// Another replica has a complete copy.
    Harmless,
    /// No other replica is known to have a complete copy. The chain continues with another replica's data, or empty.
    Lost,
}

/// Whether only this brick is known to have a complete copy of the chain.
pub fn has_only_complete_copy(chain: &Chain, brick: BrickId) -> bool {
    let mut with_all = chain.with_all();
    with_all.next() == Some(brick) && with_all.next().is_none()
}

/// The brick has returned with another disk.
pub fn replaced(chain: &mut Chain, brick: BrickId) -> Replaced {
    if chain.state_of(brick).is_none() {
        return Replaced::NotReplica;
    }
    let is_lost = has_only_complete_copy(chain, brick);
    let successor = is_lost.then(|| successor(chain, brick));
    let changed = change(chain, |replica| {
        if replica.brick == brick {
            replica.state = ReplicaState::Waiting;
        }
        if Some(replica.brick) == successor {
            replica.state = match replica.state {
                ReplicaState::Offline => ReplicaState::LastServing,
                _ => ReplicaState::Serving,
            };
        }
    });
    if !changed {
        chain.epoch = ChainEpoch(chain.epoch.0 + 1);
    }
    if is_lost { Replaced::Lost } else { Replaced::Harmless }
}

/// The replica that continues a chain after `brick` has lost the only complete copy. The choice is a live replica, then
/// one that may return, then the empty `brick` itself.
fn successor(chain: &Chain, brick: BrickId) -> BrickId {
    let first = |state| chain.members.iter().find(|m| m.brick != brick && m.state == state).map(|m| m.brick);
    first(ReplicaState::Waiting).or_else(|| first(ReplicaState::Offline)).unwrap_or(brick)
}

/// The administrator has given up the complete copy of a chain that does not serve. An outdated replica takes its place.
pub fn continue_from(chain: &mut Chain, successor: BrickId) {
    change(chain, |replica| {
        replica.state = match (replica.brick == successor, replica.state) {
            (true, ReplicaState::Offline) => ReplicaState::LastServing,
            (true, _) => ReplicaState::Serving,
            (false, ReplicaState::Serving | ReplicaState::LastServing) => ReplicaState::Offline,
            (false, other) => other,
        };
    });
}

/// The head reports that the brick has finished its resync.
///
/// # Errors
/// If the report is for another epoch, or the brick was not syncing. A brick that already serves is no error, because
/// the head may repeat its report.
pub fn sync_done(chain: &mut Chain, epoch: ChainEpoch, brick: BrickId) -> Result<bool, NotSynced> {
    match chain.state_of(brick) {
        Some(ReplicaState::Serving) => Ok(false),
        _ if chain.epoch != epoch => Err(NotSynced::OtherEpoch),
        Some(ReplicaState::Syncing) => Ok(change(chain, |replica| {
            if replica.brick == brick {
                replica.state = ReplicaState::Serving;
            }
        })),
        _ => Err(NotSynced::NotSyncing),
    }
}

/// Appends the brick as a syncing replica, unless the chain has no head. Returns whether the chain changed.
pub fn join(chain: &mut Chain, brick: BrickId) -> bool {
    if chain.head().is_none() || chain.state_of(brick).is_some() {
        return false;
    }
    chain.members.push(Replica { brick, state: ReplicaState::Syncing });
    chain.epoch = ChainEpoch(chain.epoch.0 + 1);
    true
}

/// Makes a serving replica begin to leave, and removes any other, if `replicas` other replicas serve. A syncing or
/// waiting replica needs only one that serves. The caller ensures that a leaving replica has the current map (invariant
/// 6). Returns whether the chain changed.
pub fn leave(chain: &mut Chain, brick: BrickId, replicas: u8) -> bool {
    let others = chain.serving().filter(|b| *b != brick).count();
    let Some(state) = chain.state_of(brick) else { return false };
    let needed = match state {
        ReplicaState::LastServing => return false,
        ReplicaState::Serving | ReplicaState::Leaving | ReplicaState::Offline => usize::from(replicas.max(1)),
        ReplicaState::Syncing | ReplicaState::Waiting => 1,
    };
    others >= needed
        && if state == ReplicaState::Serving { begin_leaving(chain, brick) } else { remove(chain, brick) }
}

/// The head cannot forward writes to a serving replica, so `demoted`, which is one of the two, begins to leave. Returns
/// whether the chain changed.
pub fn resolve_partition(chain: &mut Chain, head: BrickId, replica: BrickId, demoted: BrickId) -> bool {
    would_resolve_partition(chain, head, replica, demoted) && begin_leaving(chain, demoted)
}

/// Whether [`resolve_partition`] would change the chain.
pub fn would_resolve_partition(chain: &Chain, head: BrickId, replica: BrickId, demoted: BrickId) -> bool {
    let serves = |brick| chain.state_of(brick) == Some(ReplicaState::Serving);
    // The head and the replica both serve, so one of them remains.
    head != replica
        && serves(replica)
        && chain.head() == Some(head)
        && (demoted == head || demoted == replica)
}

/// Makes an unreachable brick begin to leave, if another replica serves. Returns whether the chain changed.
pub fn demote(chain: &mut Chain, brick: BrickId) -> bool {
    would_demote(chain, brick) && begin_leaving(chain, brick)
}

/// Whether [`demote`] would change the chain.
pub fn would_demote(chain: &Chain, brick: BrickId) -> bool {
    chain.state_of(brick) == Some(ReplicaState::Serving) && chain.serving().any(|b| b != brick)
}

/// Keeps a leaving replica that has the current map, and starts its resync. Returns whether the chain changed.
pub fn cancel_leave(chain: &mut Chain, brick: BrickId) -> bool {
    change(chain, |replica| {
        if replica.brick == brick && replica.state == ReplicaState::Leaving {
            replica.state = ReplicaState::Syncing;
        }
    })
}

fn begin_leaving(chain: &mut Chain, brick: BrickId) -> bool {
    let others_serve = chain.serving().any(|b| b != brick);
    change(chain, |replica| {
        if replica.brick == brick && replica.state == ReplicaState::Serving && others_serve {
            replica.state = ReplicaState::Leaving;
        }
    })
}

/// Removes a replica without a replacement, if it does not serve and another one is complete. Returns whether the chain
/// changed.
pub fn expel(chain: &mut Chain, brick: BrickId) -> bool {
    let serves = matches!(chain.state_of(brick), Some(ReplicaState::Serving));
    let has_other = chain.with_all().any(|other| other != brick);
    !serves && has_other && remove(chain, brick)
}

fn remove(chain: &mut Chain, brick: BrickId) -> bool {
    let before = chain.members.len();
    chain.members.retain(|replica| replica.brick != brick);
    let changed = chain.members.len() != before;
    if changed {
        chain.epoch = ChainEpoch(chain.epoch.0 + 1);
    }
    changed
}

/// Whether every chain has exactly its replicas, all of them serve, and no rebuild runs. Lost chains of a replicated
/// pool do not count, because they never return.
pub fn is_settled(map: &ClusterMap) -> bool {
    let is_whole = |chain: &Chain| {
        let replicas = usize::from(map.replicas_of(chain.id));
        chain.is_lost() || (chain.members.len() == replicas && chain.serving().count() == replicas)
    };
    map.chains.values().all(is_whole) && map.pools.groups.values().all(|group| group.is_whole(map))
}

/// Applies `edit` to every replica, and then derives the other states. With a serving replica, the live ones resync and
/// none is last-serving. Without one, the live ones wait. Serving replicas move to the front, and the order otherwise
/// stays.
fn change(chain: &mut Chain, edit: impl FnMut(&mut Replica)) -> bool {
    let before = chain.members.clone();
    chain.members.iter_mut().for_each(edit);
    let served = chain.head().is_some();
    for replica in &mut chain.members {
        replica.state = match replica.state {
            ReplicaState::Waiting if served => ReplicaState::Syncing,
            ReplicaState::Syncing | ReplicaState::Leaving if !served => ReplicaState::Waiting,
            // Another replica that failed at the same moment has returned first.
            ReplicaState::LastServing if served => ReplicaState::Offline,
            other => other,
        };
    }
    // The sort is stable, so a resynced replica stays behind those that served before it.
    chain.members.sort_by_key(|replica| replica.state != ReplicaState::Serving);
    let changed = chain.members != before;
    if changed {
        chain.epoch = ChainEpoch(chain.epoch.0 + 1);
    }
    changed
}

#[cfg(test)]
mod department_tests;
#[cfg(test)]
pub(crate) mod plan_tests;
#[cfg(test)]
pub(crate) mod pool_tests;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
