//! Merges a sealed layer with the one below it, which has no other user. A worker has the bricks share the blocks.
//!
//! The first job gives the lower layer the upper one's blocks. If the upper layer has bytes past its limit, a second job
//! gives it all blocks of the lower one. The layer that has taken blocks last keeps its chunks.
//!
//! The invariants are tested by `snapshots_and_clones_equal_their_copies`.
//!
//! 1. No job changes a visible byte, so a merge can stop and repeat at any point.
//! 2. A worker gets a merge only after the live bricks have truncated the lower layer to the upper one's limit.
//! 3. The replaced chunks stay for a grace, because clients may still have them in their lists.
//! 4. A merge leaves every byte where the older lists of layers find it. A namespace that is restored from a backup has
//!    such lists (`rollback_keeps_unchanged_files_and_snapshots`).

use crate::gates::SNAPSHOT_SPACE;
use wire::job::{MergeTask, Task};
use wire::layer::Placement;
use wire::map::ClusterMap;
use wire::version::JOB_EXTENTS;

use crate::bricks::replicated::truncations;
use crate::error::Error;
use crate::jobs::replicated::table::{self, Readiness};
use crate::store::Read;
use crate::store::jobs::{Direction, JobKey, Queue, Work};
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
    enqueue(txn, lower_id, upper_id, Direction::Down)
}

/// Lets a job of a merge wait for a worker.
pub fn enqueue(txn: &mut Txn<'_>, lower: LayerId, upper: LayerId, direction: Direction) -> TxnResult<()> {
    table::add(txn, JobKey { queue: Queue::Merges, number: lower.0 }, Work::Merge { lower, upper, direction })
}

/// [`enqueue`] for a merge that has had a worker. Its upper layer may have lost its last user while the merge could not
/// be cancelled.
pub fn requeue(txn: &mut Txn<'_>, lower: LayerId, upper: LayerId, direction: Direction) -> TxnResult<()> {
    enqueue(txn, lower, upper, direction)?;
    layers::release(txn, upper, Ticket::default())
}

/// Begins a merge again after a rollback. The adoption has dropped the pending truncations of its layers.
pub fn restart(txn: &mut Txn<'_>, lower_id: LayerId, upper_id: LayerId) -> TxnResult<()> {
    if let Some((lower, upper)) = pair(txn, lower_id, upper_id)? {
        for (data, size) in [(lower.data, upper.limit()), (upper.data, upper.size)] {
            let bricks = txn.map.bricks.keys().copied().collect();
            truncations::add_pending(txn, data, lower.placement.chunk_bytes(), size, bricks)?;
        }
    }
    requeue(txn, lower_id, upper_id, Direction::Down)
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
    (lower_id, upper_id): (LayerId, LayerId),
    direction: Direction,
) -> Result<Readiness, Error> {
    let Some((lower, upper)) = pair(state, lower_id, upper_id)? else { return Ok(Readiness::Later) };
    let Placement::Replicated(layout) = lower.placement else { return Ok(Readiness::Later) };
    if truncations::is_pending(state, map, lower.data)? || truncations::is_pending(state, map, upper.data)? {
        return Ok(Readiness::Later);
    }
    let end = (map.version() >= JOB_EXTENTS).then_some(lower.size.max(upper.size)).into();
    let (source, destination) = source_and_destination(direction, lower, upper);
    Ok(Readiness::Ready(Task::Merge(MergeTask {
        layout,
        upper: source.listed(),
        lower: destination.listed(),
        end,
    })))
}

/// Completes a job. After the last one, the upper record keeps its users and has the merged chunks. The lower one is
/// left with the other chunks and without a user, so compaction frees it.
pub fn finish(
    txn: &mut Txn<'_>,
    lower_id: LayerId,
    upper_id: LayerId,
    direction: Direction,
) -> TxnResult<()> {
    let Some((lower, upper)) = pair(txn, lower_id, upper_id)? else { return Ok(()) };
    // Invariant 4: an older list hides the lower layer from the limit on.
    if direction == Direction::Down && upper.size > upper.limit() {
        return requeue(txn, lower_id, upper_id, Direction::Up);
    }
    let (source, destination) = source_and_destination(direction, lower.clone(), upper.clone());
    layers::delete_layer(txn, lower_id, &lower);
    layers::delete_layer(txn, upper_id, &upper);
    let backing = lower.backing.map(|backing| backing.up_to(upper.limit()));
    let mut written = destination.written;
    if txn.map.has_outdated(&source.listed(), source.size) {
        written.first = written.first.min(source.written.first);
    }
    let overwrites = upper.overwrites.with(&txn.map, lower.overwrites.valid_in(&txn.map).iter()).into();
    let pruned = Default::default();
    let retired = SealedLayer {
        data: source.data,
        backing: None,
        allocated_bytes: 0,
        job: None,
        overwrites,
        pruned,
        ..upper
    };
    layers::put_layer(txn, lower_id, &retired)?;
    let mut merged = SealedLayer { data: destination.data, backing, written, ..retired };
    let records_retired = txn.map.version() >= SNAPSHOT_SPACE;
    *merged.retired = records_retired.then_some(source.data);
    layers::put_layer(txn, upper_id, &merged)?;

    let now = layers::new_ticket(txn);
    layers::release(txn, lower_id, now)?;
    // The merge may have been in the way of the merged layer, and of the one below. A file that is written all the time
    // is merged at most once in a grace. A top has no record of the retired chunks, so the layer stays sealed as long as they.
    let has_grace = match users(txn, upper_id, 2)?[..] {
        [User::File(ino)] => records_retired || stack(txn, ino)?.top.is_some(),
        _ => false,
    };
    layers::release(txn, upper_id, if has_grace { now } else { Ticket::default() })?;
    backing.map_or(Ok(()), |backing| layers::release(txn, backing.layer, Ticket::default()))
}
