//! Merges a sealed layer with the one below it, which has no other user. A worker has the bricks share the blocks.
//!
//! ```text
//!           begin               assign               finish
//!   idle ─────────> waiting ─────────────> running ─────────> idle
//!     ^               │  ^                    │
//!     └─── cancel ────┘  └────────────────────┘ its session ends, or a second job is due
//! ```
//!
//! The first job gives the lower layer the upper one's blocks. If the upper layer has bytes past its limit, a second job
//! gives it all blocks of the lower one. The layer that has taken blocks last keeps its chunks.
//!
//! The invariants are tested by `snapshots_and_clones_equal_their_copies`.
//!
//! 1. No job changes a visible byte, so a merge can stop and repeat at any point.
//! 2. A worker gets a merge only after the live bricks have truncated the lower layer to the upper one's limit.
//! 3. A merge gets another worker only after the session of the first has ended, with a map that fences that session.
//! 4. The replaced chunks stay for a grace, because clients may still have them in their lists.
//! 5. A merge leaves every byte where the older lists of layers find it. A namespace that is restored from a backup has
//!    such lists (`rollback_keeps_unchanged_files_and_snapshots`).

use wire::id::SessionId;
use wire::layer::{Layer, MergeJob};
use wire::map::ClusterMap;

use crate::bricks::replicated::truncations;
use crate::error::Error;
use crate::store::layers::{
    Direction, LayerId, RunningMerge, SealedLayer, Ticket, User, WaitingMerge, running_merges, sealed, stack,
    users,
};
use crate::store::records::{decode, load};
use crate::store::{Read, keys};
use crate::tree::replicated::inode_numbers::next_number;
use crate::tree::replicated::layers;
use crate::txn::{Txn, TxnResult};

/// The offset up to which a layer shows the one below it.
fn limit_of(layer: &SealedLayer) -> u64 {
    layer.backing.map_or(0, |backing| backing.limit)
}

/// Both layers of a merge, unless damage has removed one.
fn pair(
    state: &dyn Read,
    lower: LayerId,
    upper: LayerId,
) -> Result<Option<(SealedLayer, SealedLayer)>, Error> {
    Ok(sealed(state, lower)?.zip(sealed(state, upper)?))
}

/// Begins to merge `upper_id` into `lower_id`.
pub fn begin(txn: &mut Txn<'_>, lower_id: LayerId, upper_id: LayerId) -> TxnResult<()> {
    let Some((lower, upper)) = pair(txn, lower_id, upper_id)? else { return Ok(()) };
    truncations::record_for_layer(txn, &lower, limit_of(&upper))?;
    // The lower layer grows to this size, and is freed up to it if the merge is cancelled.
    let (size, merge) = (upper.size, Some(lower_id));
    txn.put(keys::layer(lower_id), &SealedLayer { size, allocated_bytes: 0, merge, ..lower })?;
    txn.put(keys::layer(upper_id), &SealedLayer { merge, ..upper })?;
    enqueue(txn, lower_id, upper_id, Direction::Down)
}

/// Lets a job wait for a worker.
pub fn enqueue(txn: &mut Txn<'_>, lower: LayerId, upper: LayerId, direction: Direction) -> TxnResult<()> {
    txn.put(keys::waiting_merge(lower), &WaitingMerge { upper, direction })
}

/// Takes a job from its worker, and lets the next one wait.
fn requeue(txn: &mut Txn<'_>, running: &RunningMerge, direction: Direction) -> TxnResult<()> {
    txn.delete(keys::running_merge(running.job.id));
    enqueue(txn, running.lower, running.upper, direction)?;
    // The upper layer may have lost its last user while the merge could not be cancelled.
    layers::release(txn, running.upper, Ticket::default())
}

/// Begins all merges again after a rollback. The workers drop their jobs when they see the adopted map, and the adoption
/// has dropped the pending truncations of their layers.
pub fn restart_all(txn: &mut Txn<'_>) -> TxnResult<()> {
    for running in running_merges(txn)? {
        requeue(txn, &running, Direction::Down)?;
    }
    for (key, value) in txn.all(keys::WAITING_MERGES)? {
        let (lower_id, waiting): (_, WaitingMerge) =
            (LayerId(keys::first(&key).unwrap_or_default()), decode(&key, &value)?);
        let Some((lower, upper)) = pair(txn, lower_id, waiting.upper)? else { continue };
        for (data, size) in [(lower.data, limit_of(&upper)), (upper.data, upper.size)] {
            let bricks = txn.map.bricks.keys().copied().collect();
            truncations::add_pending(txn, data, lower.layout.chunk_bytes, size, bricks)?;
        }
        enqueue(txn, lower_id, waiting.upper, Direction::Down)?;
    }
    Ok(())
}

/// Drops a waiting merge whose upper layer is being freed.
pub fn cancel(txn: &mut Txn<'_>, lower_id: LayerId) -> TxnResult<()> {
    txn.delete(keys::waiting_merge(lower_id));
    match sealed(txn, lower_id)? {
        Some(lower) => txn.put(keys::layer(lower_id), &SealedLayer { merge: None, ..lower }),
        None => Ok(()),
    }
}

/// The record and the order of the merge that waits for `lower_id`, if a worker can have it now (invariant 2).
/// The order has no id yet.
///
/// # Errors
/// The state cannot be read.
pub fn ready(
    state: &dyn Read,
    map: &ClusterMap,
    lower_id: LayerId,
) -> Result<Option<(WaitingMerge, MergeJob)>, Error> {
    let Some(waiting) = load::<WaitingMerge>(state, &keys::waiting_merge(lower_id))? else { return Ok(None) };
    let Some((lower, upper)) = pair(state, lower_id, waiting.upper)? else { return Ok(None) };
    if truncations::is_pending(state, map, lower.data)? || truncations::is_pending(state, map, upper.data)? {
        return Ok(None);
    }
    let listed = |layer: &SealedLayer| Layer { data: layer.data, limit: limit_of(layer) };
    let (source, destination) = source_and_destination(waiting.direction, lower, upper);
    let job = MergeJob {
        id: 0,
        layout: lower.layout,
        upper: listed(&source),
        lower: listed(&destination),
        map: map.epoch,
    };
    Ok(Some((waiting, job)))
}

fn source_and_destination(
    direction: Direction,
    lower: SealedLayer,
    upper: SealedLayer,
) -> (SealedLayer, SealedLayer) {
    match direction {
        Direction::Down => (upper, lower),
        Direction::Up => (lower, upper),
    }
}

/// Takes back the merges of sessions that have ended, and gives waiting merges to workers.
pub fn assign(txn: &mut Txn<'_>, assignments: &[(LayerId, SessionId)]) -> TxnResult<()> {
    for running in running_merges(txn)? {
        if txn.get(&keys::session(running.worker))?.is_none() {
            requeue(txn, &running, running.direction)?;
        }
    }
    for &(lower, worker) in assignments {
        if txn.get(&keys::session(worker))?.is_some()
            && let Some((WaitingMerge { upper, direction }, job)) = ready(txn, &txn.map, lower)?
        {
            let job = MergeJob { id: next_number(txn), ..job };
            txn.delete(keys::waiting_merge(lower));
            txn.put(keys::running_merge(job.id), &RunningMerge { lower, upper, worker, job, direction })?;
        }
    }
    Ok(())
}

/// Completes a job that this session has. After the last job, the upper record keeps its users and has the merged chunks.
/// The lower one is left with the other chunks and without a user, so compaction frees it.
pub fn finish(txn: &mut Txn<'_>, session: SessionId, job: u64) -> TxnResult<()> {
    let running: Option<RunningMerge> = txn.load(&keys::running_merge(job))?;
    let Some(running) = running.filter(|running| running.worker == session) else { return Ok(()) };
    txn.delete(keys::running_merge(job));
    let Some((lower, upper)) = pair(txn, running.lower, running.upper)? else { return Ok(()) };
    // Invariant 5: an older list hides the lower layer from the limit on.
    if running.direction == Direction::Down && upper.size > limit_of(&upper) {
        return requeue(txn, &running, Direction::Up);
    }
    let (source, destination) = source_and_destination(running.direction, lower, upper);
    layers::delete_layer(txn, running.lower, &lower);
    layers::delete_layer(txn, running.upper, &upper);
    let retired = SealedLayer { data: source.data, backing: None, allocated_bytes: 0, merge: None, ..upper };
    let backing = lower.backing.map(|backing| backing.up_to(limit_of(&upper)));
    layers::put_layer(txn, running.lower, &retired)?;
    layers::put_layer(txn, running.upper, &SealedLayer { data: destination.data, backing, ..retired })?;

    let now = layers::new_ticket(txn);
    layers::release(txn, running.lower, now)?;
    // The merge may have been in the way of the merged layer, and of the one below. A file that is written all the time
    // is merged at most once in a grace.
    let is_rewritten = match users(txn, running.upper, 2)?[..] {
        [User::File(ino)] => stack(txn, ino)?.top.is_some(),
        _ => false,
    };
    layers::release(txn, running.upper, if is_rewritten { now } else { Ticket::default() })?;
    backing.map_or(Ok(()), |backing| layers::release(txn, backing.layer, Ticket::default()))
}
