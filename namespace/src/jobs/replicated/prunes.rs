//! Prunings: jobs that free the [hidden](crate::tree::replicated::hidden) blocks of a replicated layer in place. They
//! share the queue, the workers and the rules of [merges](super::merges).
//!
//! 1. No pruning changes a visible byte (`snapshots_and_clones_equal_their_copies`).
//! 2. The layer stops counting the blocks as known data before any brick frees them
//!    (`clones_free_what_all_have_hidden`).

use wire::job::{PruneTask, Task};
use wire::layer::Placement;
use wire::ranges::Ranges;
use wire::version::Added;

use crate::error::Error;
use crate::jobs::replicated::table::{self, Readiness};
use crate::store::jobs::{JobKey, Queue, Work};
use crate::store::layers::{LayerId, SealedLayer, Ticket, sealed};
use crate::store::{Read, keys};
use crate::tree::replicated::layers;
use crate::txn::{Txn, TxnResult};

/// Begins to free these blocks of a layer. Its users do not show them in the lower layers either.
pub fn begin(txn: &mut Txn<'_>, id: LayerId, mut layer: SealedLayer, hidden: Ranges) -> TxnResult<()> {
    let key = JobKey { queue: Queue::Merges, number: id.0 };
    hidden.iter().for_each(|range| layer.known.remove(range));
    layer.overwrites = layer.overwrites.with(&txn.map, hidden.parts_of(0..layer.limit())).into();
    let pruned = hidden.into();
    txn.put(keys::layer(id), &SealedLayer { allocated_bytes: 0, job: Some(key), pruned, ..layer })?;
    table::add(txn, key, Work::Prune(Added(id)))
}

/// The order for a pruning. One whose layer damage has removed is never ready.
///
/// # Errors
/// The state cannot be read.
pub fn readiness(state: &dyn Read, id: LayerId) -> Result<Readiness, Error> {
    Ok(match sealed(state, id)? {
        Some(SealedLayer { data, placement: Placement::Replicated(layout), pruned, .. }) => {
            Readiness::Ready(Task::Prune(Added(PruneTask { data, layout, hidden: pruned.0 })))
        }
        _ => Readiness::Later,
    })
}

/// Completes a pruning. It may have held up the compaction of its layer and of the next lower one.
pub fn finish(txn: &mut Txn<'_>, id: LayerId) -> TxnResult<()> {
    layers::end_job(txn, id)?;
    layers::release(txn, id, Ticket::default())?;
    let backing = sealed(txn, id)?.and_then(|layer| layer.backing);
    backing.map_or(Ok(()), |backing| layers::release(txn, backing.layer, Ticket::default()))
}

/// Drops a pruning, whose blocks then do not count as freed.
pub fn cancel(txn: &mut Txn<'_>, id: LayerId) -> TxnResult<()> {
    if let Some(layer) = sealed(txn, id)? {
        txn.put(keys::layer(id), &SealedLayer { pruned: Default::default(), ..layer })?;
    }
    finish(txn, id)
}
