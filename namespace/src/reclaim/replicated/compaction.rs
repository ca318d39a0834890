//! Decides what becomes of a layer that has lost a user, once its grace has passed.
//!
//! | its users | result |
//! |---|---|
//! | none | Its chunks are freed. |
//! | one file without a top | It becomes that file's top again. |
//! | one file with a top | That top is sealed, and merged into it. |
//! | one layer | That layer is merged into it ([`merges`]). |
//! | several, or a snapshot | It stays. |
//!
//! A layer also stays below a layer with another placement, and outside the pool of its file's layout. Only a
//! [conversion](crate::jobs::replicated::conversions) joins those. A layer that stays loses its [`hidden`] blocks, by a
//! [pruning](prunes) or, if it is coded, by a conversion.
//!
//! The invariants are tested by `snapshots_and_clones_equal_their_copies`.
//!
//! 1. No step changes what a file or a snapshot reads, even through a list of layers from within the grace.
//! 2. Without snapshots and shared data, every file ends up with one layer, and no other chunks remain.

use wire::id::Ino;
use wire::layer::Placement;
use wire::map::ClusterMap;

use crate::bricks::replicated::truncations;
use crate::error::Error;
use crate::jobs::replicated::{log, merges, prunes, table};
use crate::store::layers::{LayerId, SealedLayer, Stack, Ticket, User, file_with, sealed, stack, users};
use crate::store::records::{Inode, load};
use crate::store::{Read, keys};
use crate::tree::replicated::{hidden, layers, misplaced};
use crate::txn::{Txn, TxnResult};

/// The next step for a released layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// It leaves the queue. Its next release, or the end of the job that is in its way, queues it again.
    Keep,
    Free,
    Unseal(Ino),
    SealAndMerge(Ino),
    Merge(LayerId),
    /// It stays queued, because a client can still write the top of this file.
    Wait(Ino),
}

fn next_step(state: &dyn Read, map: &ClusterMap, id: LayerId, layer: &SealedLayer) -> Result<Step, Error> {
    let users = users(state, id, 2)?;
    if let Some(job) = layer.job {
        let is_needless = users.is_empty() && table::can_cancel(state, job)?;
        return Ok(if is_needless { Step::Free } else { Step::Keep });
    }
    let can_merge = |upper: SealedLayer| upper.job.is_none() && upper.placement == layer.placement;
    Ok(match users[..] {
        [] => Step::Free,
        [User::File(ino)] => step_below_file(state, map, layer, ino)?,
        [User::Layer(upper)] if sealed(state, upper)?.is_some_and(can_merge) => Step::Merge(upper),
        _ => Step::Keep,
    })
}

fn step_below_file(state: &dyn Read, map: &ClusterMap, layer: &SealedLayer, ino: Ino) -> Result<Step, Error> {
    let (Some(inode), Placement::Replicated(layout)) =
        (load::<Inode>(state, &keys::inode(ino))?, layer.placement)
    else {
        return Ok(Step::Keep);
    };
    Ok(match stack(state, ino)?.top {
        None if layout.pool() == inode.layout.pool() => Step::Unseal(ino),
        Some(_) if layout == inode.layout && layers::can_seal(state, map, ino)? => Step::SealAndMerge(ino),
        Some(_) if layout == inode.layout => Step::Wait(ino),
        _ => Step::Keep,
    })
}

/// The file whose writer keeps a released layer from being merged.
///
/// # Errors
/// The state cannot be read.
pub fn blocking_file(state: &dyn Read, map: &ClusterMap, id: LayerId) -> Result<Option<Ino>, Error> {
    let Some(layer) = sealed(state, id)? else { return Ok(None) };
    Ok(match next_step(state, map, id, &layer)? {
        Step::Wait(ino) => Some(ino),
        _ => None,
    })
}

/// The first `max` entries of the queue after `after` whose tickets are below `expired_below`. They stop at the first
/// conversion that the [`log`] lacks.
///
/// # Errors
/// The state cannot be read.
pub fn expired(
    state: &dyn Read,
    after: Option<(Ticket, LayerId)>,
    expired_below: Ticket,
    max: usize,
) -> Result<Vec<(Ticket, LayerId)>, Error> {
    let from = after.map_or(keys::RELEASED_LAYERS.to_vec(), |(ticket, id)| {
        keys::successor(&keys::released_layer(ticket, id))
    });
    let expired_below =
        log::unlogged(state, 1)?.first().map_or(expired_below, |(first, _)| expired_below.min(*first));
    let entries = state.page(&from, &keys::released_layer(expired_below, LayerId(0)), max)?;
    let parts = |key: &[u8]| Some((Ticket(keys::first(key)?), LayerId(keys::second(key)?)));
    Ok(entries.iter().filter_map(|(key, _)| parts(key)).collect())
}

/// Takes the next step for an entry of the queue. A later release has replaced the entry, and with it the grace.
pub fn compact(txn: &mut Txn<'_>, ticket: Ticket, id: LayerId) -> TxnResult<()> {
    let entry = keys::released_layer(ticket, id);
    if txn.get(&entry)?.is_none() {
        return Ok(());
    }
    if let Some(layer) = sealed(txn, id)? {
        match next_step(txn, &txn.map, id, &layer)? {
            Step::Wait(_) => return Ok(()),
            Step::Keep => free_hidden(txn, id, layer)?,
            Step::Free => free(txn, id, &layer)?,
            Step::Unseal(ino) => unseal(txn, id, &layer, ino)?,
            Step::SealAndMerge(ino) => seal_and_merge(txn, id, ino)?,
            Step::Merge(upper) => merges::begin(txn, id, upper)?,
        }
    }
    txn.delete(entry);
    Ok(())
}

fn free(txn: &mut Txn<'_>, id: LayerId, layer: &SealedLayer) -> TxnResult<()> {
    if let Some(job) = layer.job {
        table::cancel(txn, job)?;
    }
    layers::delete_layer(txn, id, layer);
    truncations::record_for_layer(txn, layer, 0)?;
    // The clients that read the lower layer through this one have had their grace too.
    layer.backing.map_or(Ok(()), |backing| layers::release(txn, backing.layer, layer.released))
}

fn free_hidden(txn: &mut Txn<'_>, id: LayerId, layer: SealedLayer) -> TxnResult<()> {
    let Some(blocks) = hidden::to_free(txn, &txn.map, id, &layer)?.filter(|_| layer.job.is_none()) else {
        return Ok(());
    };
    match layer.placement {
        Placement::Replicated(_) => prunes::begin(txn, id, layer, blocks),
        Placement::Coded(_) => file_with(txn, layer.data)?.map_or(Ok(()), |ino| misplaced::note(txn, ino)),
    }
}

fn unseal(txn: &mut Txn<'_>, id: LayerId, layer: &SealedLayer, ino: Ino) -> TxnResult<()> {
    let Some(mut inode) = txn.load::<Inode>(&keys::inode(ino))? else { return Ok(()) };
    layers::delete_layer(txn, id, layer);
    // The file can be a clone of a prefix. The next writer waits for this truncation.
    truncations::record_for_layer(txn, layer, inode.size)?;
    let backing = layer.backing.map(|backing| backing.up_to(inode.size));
    if let Placement::Replicated(layout) = layer.placement {
        inode.layout = layout;
    }
    inode.epochs = layer.written;
    inode.overwrites = layer.overwrites.clone();
    layers::set_stack(txn, ino, &mut inode, Stack { top: Some(layer.data), backing })?;
    backing.map_or(Ok(()), |backing| hidden::note(txn, backing.layer))
}

fn seal_and_merge(txn: &mut Txn<'_>, lower: LayerId, ino: Ino) -> TxnResult<()> {
    let Some(mut inode) = txn.load::<Inode>(&keys::inode(ino))? else { return Ok(()) };
    layers::seal(txn, ino, &mut inode)?.map_or(Ok(()), |upper| merges::begin(txn, lower, upper.layer))
}
