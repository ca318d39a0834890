//! The conversion log, which lets an older state of the namespace find the data that later conversions have moved.
//!
//! A conversion frees the chunks of a file that nobody has changed. A restored backup would still name those chunks, and
//! read them as holes. The leader therefore stores each conversion's result on bricks, in segments that name their
//! predecessors. The cluster map names the last segment. A rolled-back state replays the segments that it lacks before
//! it adopts that map.
//!
//! The invariants are tested by `restored_state_finds_converted_files`.
//!
//! 1. No layer that a conversion has released changes before the map names a segment with that conversion.
//! 2. After the replay, each file that has not changed since the older state reads as it did then.
//! 3. A replay needs no chain or pool of the later map, and can be repeated.
//! 4. A copy goes to the layer that it has replaced, whoever uses that by now. Only the copy of a layer that is newer
//!    than the state goes to the file (`replay_follows_the_layer_and_not_the_file`).
//! 5. A conversion that the state has finished is not replayed (`replay_skips_what_the_backup_has`).

use std::collections::BTreeSet;

use wire::chunk::BLOCK_BYTES;
use wire::id::{Ino, SessionId};
use wire::layer::Placement;
use wire::layout::FileLayout;

use crate::error::Error;
use crate::jobs::replicated::{conversions, table};
use crate::store::jobs::Replacement;
use crate::store::layers::{LayerId, Owner, Ticket, owner, sealed};
use crate::store::records::{Inode, decode, load};
use crate::store::{Read, keys};
use crate::tree::replicated::{files, layers, misplaced};
use crate::txn::{Txn, TxnResult};

/// The oldest `max` conversions that no segment has yet, with their tickets.
///
/// # Errors
/// The state cannot be read.
pub fn unlogged(state: &dyn Read, max: usize) -> Result<Vec<(Ticket, Replacement)>, Error> {
    let records = state.page(keys::UNLOGGED, &keys::after(keys::UNLOGGED), max)?;
    records
        .iter()
        .map(|(key, value)| Ok((Ticket(keys::first(key).unwrap_or_default()), decode(key, value)?)))
        .collect()
}

/// The last segment whose conversions this state has, or 0.
///
/// # Errors
/// The state cannot be read.
pub fn last_segment(state: &dyn Read) -> Result<u64, Error> {
    Ok(load(state, keys::LAST_SEGMENT)?.unwrap_or_default())
}

/// Records that bricks have stored a segment with the conversions up to `through`.
pub fn logged(txn: &mut Txn<'_>, segment: u64, previous: u64, through: Ticket) -> TxnResult<()> {
    if previous != txn.map.pools.last_segment {
        return Ok(());
    }
    for (key, _) in txn.page(keys::UNLOGGED, &keys::successor(&keys::unlogged(through)), usize::MAX)? {
        txn.delete(key);
    }
    txn.change_map().pools.last_segment = segment;
    txn.put(keys::LAST_SEGMENT.to_vec(), &segment)
}

/// Applies a segment of a lost state.
pub fn replay(txn: &mut Txn<'_>, segment: u64, replacements: &[Replacement]) -> TxnResult<()> {
    let finished: BTreeSet<Ino> = unlogged(txn, usize::MAX)?.iter().map(|(_, known)| known.data).collect();
    for replacement in replacements.iter().filter(|replacement| !finished.contains(&replacement.data)) {
        if let Err(status) = txn.step(|txn| replace(txn, replacement))? {
            tracing::error!(file = %replacement.file, %status, "could not replay the conversion of a damaged file");
        }
    }
    txn.put(keys::LAST_SEGMENT.to_vec(), &segment)
}

fn replace(txn: &mut Txn<'_>, replacement: &Replacement) -> TxnResult<()> {
    let Replacement { file, scope, data, placement, size, allocated_bytes, .. } = *replacement;
    if !claim(txn, data)? {
        return Ok(());
    }
    let Some(source) = source_of(txn, replacement)? else { return Ok(()) };
    // The lost state has ended this job, one way or the other.
    if let Some(job) = sealed(txn, source)?.and_then(|layer| layer.job) {
        table::cancel(txn, job)?;
    }
    // The lost state may have changed the data, so the known bytes of this state must not pass for all of it.
    let known = sealed(txn, source)?.map(|layer| layer.known.within(0..size).touched_blocks().bytes());
    let seems_exact =
        matches!(placement, Placement::Coded(_)) && known == Some(allocated_bytes) && allocated_bytes < size;
    let allocated_bytes = allocated_bytes + if seems_exact { BLOCK_BYTES.into() } else { 0 };
    let target = conversions::add_target(txn, data, placement, size, None)?;
    conversions::swap(txn, source, target, scope, allocated_bytes)?;
    misplaced::note(txn, file)
}

/// Frees a data number from the conversion that is still writing it in this state. Returns false if that has ended.
fn claim(txn: &mut Txn<'_>, data: Ino) -> TxnResult<bool> {
    let (id, job) = match owner(txn, data)? {
        None => return Ok(true),
        Some(Owner::Layer(id, layer)) if !txn.any(&keys::layer_users(id))? => (id, layer.job),
        Some(_) => return Ok(false),
    };
    let Some(job) = job.filter(|job| job.queue.converts()) else { return Ok(false) };
    table::cancel(txn, job)?;
    if let Some(target) = sealed(txn, id)? {
        layers::delete_layer(txn, id, &target);
    }
    Ok(true)
}

/// The layer of this state that the copy replaces: the highest source that it knows, or else all data of the file.
fn source_of(txn: &mut Txn<'_>, replacement: &Replacement) -> TxnResult<Option<LayerId>> {
    for data in &replacement.sources {
        match owner(txn, *data)? {
            Some(Owner::File(ino, _)) => return seal(txn, ino, None),
            Some(Owner::Layer(id, _)) => return Ok(Some(id)),
            None => {}
        }
    }
    if replacement.scope.flattens() {
        seal(txn, replacement.file, Some(replacement.placement))
    } else {
        Ok(None)
    }
}

/// Seals a file whose writers the lost state has outlived. With the placement of a copy, the returned layer is the
/// file's own.
fn seal(txn: &mut Txn<'_>, ino: Ino, copy: Option<Placement>) -> TxnResult<Option<LayerId>> {
    if !txn.load::<Inode>(&keys::inode(ino))?.is_some_and(|inode| inode.has_chunks()) {
        return Ok(None);
    }
    for (key, _) in txn.all(&keys::writers(ino))? {
        files::close_for_write(txn, SessionId(keys::second(&key).unwrap_or_default()), ino)?;
    }
    let mut inode = txn.inode(ino)?;
    let layout = match copy {
        Some(Placement::Replicated(FileLayout { chunk_bytes, .. })) => {
            FileLayout { chunk_bytes, ..inode.layout }
        }
        _ => inode.layout,
    };
    conversions::seal(txn, (ino, &mut inode), layout, copy.is_some())
}
