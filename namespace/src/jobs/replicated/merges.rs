//! Merges a sealed layer into the one below it, which has no other user. A worker moves the blocks.
//!
//! The invariants are tested by `snapshots_and_clones_equal_their_copies`.
//!
//! 1. A merge changes only bytes of the lower layer that the upper one hides, so it can stop and repeat at any point.
//! 2. A worker gets a merge only after the live bricks have truncated the lower layer to the upper one's limit.
//! 3. The upper layer's old chunks stay for a grace, because clients may still have them in their lists.

use wire::job::{MergeTask, Task};
use wire::layer::Placement;
use wire::map::ClusterMap;

use crate::bricks::replicated::truncations;
use crate::error::Error;
use crate::jobs::replicated::table::{self, Readiness};
use crate::store::Read;
use crate::store::jobs::{JobKey, Queue, Work};
use crate::store::keys;
use crate::store::layers::{LayerId, SealedLayer, Ticket, User, sealed, stack, users};
use crate::tree::replicated::layers;
use crate::txn::{Txn, TxnResult};

/// Both layers of a merge, unless damage has removed one.
fn pair(
    state: &dyn Read,
    lower: LayerId,
    upper: LayerId,
) -> Result<Option<(SealedLayer, SealedLayer)>, Error> {
    Ok(sealed(state, lower)?.zip(sealed(state, upper)?))
}

/// Begins to merge `upper_id` into `lower_id`, which has the same layout.
pub fn begin(txn: &mut Txn<'_>, lower_id: LayerId, upper_id: LayerId) -> TxnResult<()> {
    let Some((lower, upper)) = pair(txn, lower_id, upper_id)? else { return Ok(()) };
    truncations::record_for_layer(txn, &lower, upper.limit())?;
    // The lower layer grows to this size, and is freed up to it if the merge is cancelled.
    let (size, key) = (upper.size, JobKey { queue: Queue::Merges, number: lower_id.0 });
    txn.put(keys::layer(lower_id), &SealedLayer { size, allocated_bytes: 0, job: Some(key), ..lower })?;
    txn.put(keys::layer(upper_id), &SealedLayer { job: Some(key), ..upper })?;
    table::add(txn, key, Work::Merge { lower: lower_id, upper: upper_id })
}

/// Drops a waiting merge whose upper layer is being freed.
pub fn cancel(txn: &mut Txn<'_>, lower_id: LayerId, upper_id: LayerId) -> TxnResult<()> {
    layers::end_job(txn, lower_id)?;
    layers::end_job(txn, upper_id)
}

/// Invariant 2. A merge whose layer damage has removed is never ready.
///
/// # Errors
/// The state cannot be read.
pub fn readiness(
    state: &dyn Read,
    map: &ClusterMap,
    lower_id: LayerId,
    upper_id: LayerId,
) -> Result<Readiness, Error> {
    let Some((lower, upper)) = pair(state, lower_id, upper_id)? else { return Ok(Readiness::Later) };
    let Placement::Replicated(layout) = lower.placement else { return Ok(Readiness::Later) };
    if truncations::is_pending(state, map, lower.data)? || truncations::is_pending(state, map, upper.data)? {
        return Ok(Readiness::Later);
    }
    Ok(Readiness::Ready(Task::Merge(MergeTask { layout, upper: upper.listed(), lower: lower.listed() })))
}

/// Completes a merge. The two records swap their chunks: the upper one keeps its users and takes
/// the merged chunks. The lower one is left with the old chunks and without a user, so compaction frees it.
pub fn finish(txn: &mut Txn<'_>, lower_id: LayerId, upper_id: LayerId) -> TxnResult<()> {
    let Some((lower, upper)) = pair(txn, lower_id, upper_id)? else { return Ok(()) };
    layers::delete_layer(txn, lower_id, &lower);
    layers::delete_layer(txn, upper_id, &upper);
    let retired = SealedLayer { backing: None, allocated_bytes: 0, job: None, ..upper };
    let backing = lower.backing.map(|backing| backing.up_to(upper.limit()));
    layers::put_layer(txn, lower_id, &retired)?;
    layers::put_layer(txn, upper_id, &SealedLayer { data: lower.data, backing, ..retired })?;

    let now = layers::new_ticket(txn);
    layers::release(txn, lower_id, now)?;
    // The merge may have been in the way of the merged layer, and of the one below. A file that is written all the time
    // is merged at most once in a grace.
    let is_rewritten = match users(txn, upper_id, 2)?[..] {
        [User::File(ino)] => stack(txn, ino)?.top.is_some(),
        _ => false,
    };
    layers::release(txn, upper_id, if is_rewritten { now } else { Ticket::default() })?;
    backing.map_or(Ok(()), |backing| layers::release(txn, backing.layer, Ticket::default()))
}
