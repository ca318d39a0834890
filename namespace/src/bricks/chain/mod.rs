//! The rules of chains: how the states of replicas change when bricks fail and return.
//!
//! The functions are pure. Each applies one event to a chain.
//!
//! 1. A chain never has both a serving and a last-serving replica (`any_history_is_lawful`).
//! 2. A replica that missed an acknowledged write never serves before a resync. Only a last-serving replica returns as
//!    serving (`only_those_who_hold_everything_serve`). Replicas that fail together are all last-serving, because no
//!    map ever allowed one to acknowledge a write without the others. The first to return serves, and resyncs the
//!    others (`of_those_who_went_together_one_is_enough`).
//! 3. The epoch grows with every change of the replicas (`any_history_is_lawful`).
//! 4. A new disk never serves before a resync, unless it replaced the only complete copy and no other replica is left.
//!    The administrator has then accepted the loss, and the chain continues with the remaining data
//!    (`only_those_who_hold_everything_serve`, `a_chain_that_was_given_up_goes_on`).
//! 5. A replica never leaves if the chain needs its copy, or if it has the last complete copy (`any_history_is_lawful`,
//!    `histories_keep_every_copy`).
//! 6. A live replica stops serving in two steps. First it is *leaving*: clients no longer read from it, but writes
//!    still wait for it. It is removed or resynced only once it is known to have that map. It would otherwise answer
//!    reads under its old map while the others acknowledge writes without it (`who_serves_leaves_in_two_steps`).
//!
//! [`growth`] creates chains, [`plan`] moves replicas, [`absence`] predicts obstacles to a repair, and [`tables`]
//! chooses the chains for new files.

pub mod absence;
pub mod growth;
pub mod plan;
pub mod tables;

use std::collections::BTreeSet;

use wire::id::{BrickId, ChainEpoch};
use wire::map::{Chain, Member, MemberState};

/// Why a replica cannot be declared resynced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotSynced {
    /// The chain is at another epoch.
    OtherEpoch,
    /// The brick is not a syncing replica of the chain.
    NotSyncing,
}

/// These bricks have died at the same moment: no map has only some of them dead. Returns whether the chain changed.
pub fn gone(chain: &mut Chain, bricks: &[BrickId]) -> bool {
    let others_serve = chain.serving().any(|b| !bricks.contains(&b));
    change(chain, |replica| {
        if !bricks.contains(&replica.brick) {
            return;
        }
        replica.state = match replica.state {
            MemberState::Serving if !others_serve => MemberState::LastServing,
            MemberState::LastServing => MemberState::LastServing,
            _ => MemberState::Offline,
        };
    })
}

/// The brick has returned with the same disk. Returns whether the chain changed.
pub fn back(chain: &mut Chain, brick: BrickId) -> bool {
    change(chain, |replica| {
        if replica.brick != brick {
            return;
        }
        replica.state = match replica.state {
            MemberState::LastServing => MemberState::Serving,
            MemberState::Offline => MemberState::Waiting,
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
        let serves = replica.state == MemberState::Serving && another_has_all;
        // The new incarnation has the map, but lacks the writes that were only in memory.
        if replica.brick == brick && (serves || replica.state == MemberState::Leaving) {
            replica.state = MemberState::Waiting;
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
    NotMember,
    /// Another replica has a complete copy.
    Harmless,
    /// No other replica is known to have a complete copy. The chain continues with another replica's data, or empty.
    Lost,
}

/// Whether only this brick is known to have a complete copy of the chain.
pub fn is_only_with_all(chain: &Chain, brick: BrickId) -> bool {
    let mut with_all = chain.with_all();
    with_all.next() == Some(brick) && with_all.next().is_none()
}

/// The brick has returned with another disk.
pub fn replaced(chain: &mut Chain, brick: BrickId) -> Replaced {
    if chain.state_of(brick).is_none() {
        return Replaced::NotMember;
    }
    let is_lost = is_only_with_all(chain, brick);
    let successor = is_lost.then(|| successor(chain, brick));
    let changed = change(chain, |replica| {
        if replica.brick == brick {
            replica.state = MemberState::Waiting;
        }
        if Some(replica.brick) == successor {
            replica.state = match replica.state {
                MemberState::Offline => MemberState::LastServing,
                _ => MemberState::Serving,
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
    first(MemberState::Waiting).or_else(|| first(MemberState::Offline)).unwrap_or(brick)
}

/// The head reports that the brick has finished its resync.
///
/// # Errors
/// If the report is for another epoch, or the brick was not syncing. A brick that already serves is no error, because
/// the head may repeat its report.
pub fn sync_done(chain: &mut Chain, epoch: ChainEpoch, brick: BrickId) -> Result<bool, NotSynced> {
    match chain.state_of(brick) {
        Some(MemberState::Serving) => Ok(false),
        _ if chain.epoch != epoch => Err(NotSynced::OtherEpoch),
        Some(MemberState::Syncing) => Ok(change(chain, |replica| {
            if replica.brick == brick {
                replica.state = MemberState::Serving;
            }
        })),
        _ => Err(NotSynced::NotSyncing),
    }
}

/// Appends the brick as a syncing replica, unless the chain has no head. Returns whether the chain changed.
pub fn joined(chain: &mut Chain, brick: BrickId) -> bool {
    if chain.head().is_none() || chain.state_of(brick).is_some() {
        return false;
    }
    chain.members.push(Member { brick, state: MemberState::Syncing });
    chain.epoch = ChainEpoch(chain.epoch.0 + 1);
    true
}

/// Makes a serving replica begin to leave, and removes any other, if `replicas` other replicas serve. A syncing or
/// waiting replica needs only one that serves. The caller ensures that a leaving replica has the current map (invariant
/// 6). Returns whether the chain changed.
pub fn left(chain: &mut Chain, brick: BrickId, replicas: u8) -> bool {
    let others = chain.serving().filter(|b| *b != brick).count();
    let Some(state) = chain.state_of(brick) else { return false };
    let needed = match state {
        MemberState::LastServing => return false,
        MemberState::Serving | MemberState::Leaving | MemberState::Offline => usize::from(replicas.max(1)),
        MemberState::Syncing | MemberState::Waiting => 1,
    };
    others >= needed
        && if state == MemberState::Serving { begin_leaving(chain, brick) } else { remove(chain, brick) }
}

/// The head cannot forward writes to a serving replica, so `demoted`, which is one of the two, begins to leave. Returns
/// whether the chain changed.
pub fn cut_off(chain: &mut Chain, head: BrickId, replica: BrickId, demoted: BrickId) -> bool {
    would_cut_off(chain, head, replica, demoted) && begin_leaving(chain, demoted)
}

/// Whether [`resolve_partition`] would change the chain.
pub fn would_cut_off(chain: &Chain, head: BrickId, replica: BrickId, demoted: BrickId) -> bool {
    let serves = |brick| chain.state_of(brick) == Some(MemberState::Serving);
    // The head and the replica both serve, so one of them remains.
    head != replica
        && serves(replica)
        && chain.head() == Some(head)
        && (demoted == head || demoted == replica)
}

/// Makes an unreachable brick begin to leave, if another replica serves. Returns whether the chain changed.
pub fn steps_back(chain: &mut Chain, brick: BrickId) -> bool {
    would_step_back(chain, brick) && begin_leaving(chain, brick)
}

/// Whether [`demote`] would change the chain.
pub fn would_step_back(chain: &Chain, brick: BrickId) -> bool {
    chain.state_of(brick) == Some(MemberState::Serving) && chain.serving().any(|b| b != brick)
}

/// Keeps a leaving replica that has the current map, and starts its resync. Returns whether the chain changed.
pub fn fell_behind(chain: &mut Chain, brick: BrickId) -> bool {
    change(chain, |replica| {
        if replica.brick == brick && replica.state == MemberState::Leaving {
            replica.state = MemberState::Syncing;
        }
    })
}

fn begin_leaving(chain: &mut Chain, brick: BrickId) -> bool {
    let others_serve = chain.serving().any(|b| b != brick);
    change(chain, |replica| {
        if replica.brick == brick && replica.state == MemberState::Serving && others_serve {
            replica.state = MemberState::Leaving;
        }
    })
}

/// Removes a replica without a replacement, if it does not serve and another one does. Returns whether the chain
/// changed.
pub fn expelled(chain: &mut Chain, brick: BrickId) -> bool {
    let serves = matches!(chain.state_of(brick), Some(MemberState::Serving));
    !serves && chain.head().is_some() && remove(chain, brick)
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

/// Applies `edit` to every replica, and then derives the other states. With a serving replica, the live ones resync and
/// none is last-serving. Without one, the live ones wait. Serving replicas move to the front, and the order otherwise
/// stays.
fn change(chain: &mut Chain, edit: impl FnMut(&mut Member)) -> bool {
    let before = chain.members.clone();
    chain.members.iter_mut().for_each(edit);
    let served = chain.head().is_some();
    for replica in &mut chain.members {
        replica.state = match replica.state {
            MemberState::Waiting if served => MemberState::Syncing,
            MemberState::Syncing | MemberState::Leaving if !served => MemberState::Waiting,
            // Another replica that failed at the same moment has returned first.
            MemberState::LastServing if served => MemberState::Offline,
            other => other,
        };
    }
    // The sort is stable, so a resynced replica stays behind those that served before it.
    chain.members.sort_by_key(|replica| replica.state != MemberState::Serving);
    let changed = chain.members != before;
    if changed {
        chain.epoch = ChainEpoch(chain.epoch.0 + 1);
    }
    changed
}

#[cfg(test)]
mod plan_tests;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
