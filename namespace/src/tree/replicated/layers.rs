//! Changes the stacks of files: seals a writable layer, adds one, and drops what a truncation hides.
//!
//! The invariants are tested by `snapshots_and_clones_equal_their_copies`.
//!
//! 1. Clients write only to the top of a stack, and no other stack or layer refers to a top.
//! 2. A file has a top while a session holds its write lease, and that top stays the same meanwhile.
//! 3. The index of users lists every reference to a sealed layer. A layer that loses a user is queued for
//!    [`crate::reclaim`], which changes it only after a grace.
//! 4. A top has the layout of its inode. That layout changes only while the top has no chunks.
//! 5. A file whose only layer has its inode number has no record here.

use crate::gates::LOSS_DETECTION;
use wire::chunk::MAX_FILE_BYTES;
use wire::id::{Ino, MapEpoch};
use wire::layer::{Layer, MAX_LAYERS, Placement};
use wire::layout::FileLayout;
use wire::map::ClusterMap;
use wire::ranges::Ranges;
use wire::status::FsError;

use crate::bricks::replicated::truncations;
use crate::error::Error;
use crate::store::layers::{self, Backing, LayerId, SealedLayer, Stack, Ticket, User};
use crate::store::records::Inode;
use crate::store::{Read, keys};
use crate::tree::replicated::hidden;
use crate::tree::replicated::inode_numbers::next_number;
use crate::txn::{Txn, TxnResult};

/// The layers of a stack. A damaged stack fails only the requests about its file.
pub fn list(state: &dyn Read, stack: Stack, layout: FileLayout, size: u64) -> TxnResult<Vec<Layer>> {
    Ok(layers::list(state, stack, layout, size)?.ok_or(FsError::Stale)?)
}

/// The layers of a live file, as clients get them. The list is empty for a file that is not layered.
pub fn of_file(state: &dyn Read, ino: Ino, inode: &Inode) -> TxnResult<Vec<Layer>> {
    if *inode.layered {
        list_below(state, layers::stack(state, ino)?, inode, inode.size)
    } else {
        Ok(Vec::new())
    }
}

/// The layers of a stack, whose top belongs to the inode `live` if there is one.
pub fn list_below(state: &dyn Read, stack: Stack, live: &Inode, size: u64) -> TxnResult<Vec<Layer>> {
    let mut layers = list(state, stack, live.layout, size)?;
    if let Some(top) = layers.first_mut().filter(|_| stack.top.is_some()) {
        top.written = live.epochs;
    }
    Ok(layers)
}

/// Records that a job has written the chunks of a layer, under the maps since `began`.
pub fn note_job_writes(txn: &mut Txn<'_>, id: LayerId, began: MapEpoch) -> TxnResult<()> {
    let Some(layer) = layers::sealed(txn, id)?.filter(|_| txn.map.version() >= LOSS_DETECTION) else {
        return Ok(());
    };
    let mut written = txn.map.written_now(&layer.listed(), layer.size);
    written.first = written.first.min(began);
    txn.put(keys::layer(id), &SealedLayer { written: written.into(), ..layer })
}

/// Adds a user to the layer that `backing` refers to.
pub fn add_user(txn: &mut Txn<'_>, backing: Option<Backing>, user: User) -> TxnResult<()> {
    backing.map_or(Ok(()), |backing| txn.put(keys::layer_user(backing.layer, user), &user))
}

/// Removes such a user. The caller adds another one with the same content, or calls [`release`].
pub fn remove_user(txn: &mut Txn<'_>, backing: Option<Backing>, user: User) {
    if let Some(backing) = backing {
        txn.delete(keys::layer_user(backing.layer, user));
    }
}

/// A ticket for a grace that begins now.
pub fn new_ticket(txn: &mut Txn<'_>) -> Ticket {
    Ticket(next_number(txn))
}

/// Queues a layer for compaction. Its grace runs from `ticket`, or from its last release if that is later.
pub fn release(txn: &mut Txn<'_>, id: LayerId, ticket: Ticket) -> TxnResult<()> {
    let Some(layer) = layers::sealed(txn, id)? else { return Ok(()) };
    let released = layer.released.max(ticket);
    txn.delete(keys::released_layer(layer.released, id));
    txn.put(keys::released_layer(released, id), &())?;
    txn.put(keys::layer(id), &SealedLayer { released, ..layer })
}

/// Records that a layer takes part in no job any more.
pub fn end_job(txn: &mut Txn<'_>, id: LayerId) -> TxnResult<()> {
    layers::sealed(txn, id)?
        .map_or(Ok(()), |layer| txn.put(keys::layer(id), &SealedLayer { job: None, ..layer }))
}

/// Writes a sealed layer with its entries in the indexes.
pub fn put_layer(txn: &mut Txn<'_>, id: LayerId, layer: &SealedLayer) -> TxnResult<()> {
    txn.put(keys::layer(id), layer)?;
    txn.put(keys::data_owner(layer.data), &User::Layer(id))?;
    add_user(txn, layer.backing, User::Layer(id))
}

/// Deletes what [`put_layer`] has written, and the layer's place in the queue.
pub fn delete_layer(txn: &mut Txn<'_>, id: LayerId, layer: &SealedLayer) {
    txn.delete(keys::layer(id));
    txn.delete(keys::data_owner(layer.data));
    txn.delete(keys::released_layer(layer.released, id));
    remove_user(txn, layer.backing, User::Layer(id));
}

/// Deletes the stack of a file with its entries in the indexes, and returns it.
fn take_stack(txn: &mut Txn<'_>, ino: Ino, inode: &Inode) -> TxnResult<Stack> {
    let stack = layers::stack_of(txn, ino, inode)?;
    if *inode.layered {
        txn.delete(keys::stack(ino));
        if let Some(top) = stack.top {
            txn.delete(keys::data_owner(top));
        }
        remove_user(txn, stack.backing, User::File(ino));
    }
    Ok(stack)
}

/// Replaces the stack of a file, and writes the inode. That recalls the read leases, under which clients keep its list.
pub fn set_stack(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode, stack: Stack) -> TxnResult<()> {
    take_stack(txn, ino, inode)?;
    *inode.layered = stack != Stack::plain(ino);
    if *inode.layered {
        txn.put(keys::stack(ino), &stack)?;
        if let Some(top) = stack.top {
            txn.put(keys::data_owner(top), &User::File(ino))?;
        }
        add_user(txn, stack.backing, User::File(ino))?;
    }
    txn.put_inode(ino, inode)
}

/// Whether no client can change a file's top any more: it has no writer, and the bricks have fenced an evicted one.
///
/// # Errors
/// The state cannot be read.
pub fn can_seal(state: &dyn Read, map: &ClusterMap, ino: Ino) -> Result<bool, Error> {
    let Some(top) = layers::stack(state, ino)?.top else { return Ok(true) };
    Ok(!state.any(&keys::writers(ino))? && !truncations::is_unfenced(state, map, top)?)
}

/// Seals the top of a file for which [`can_seal`] holds. Returns a reference to all its data, or `None` if the bricks
/// have none of it.
pub fn seal(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode) -> TxnResult<Option<Backing>> {
    if !inode.has_chunks() {
        return Ok(None);
    }
    let Stack { top, backing } = layers::stack_of(txn, ino, inode)?;
    let Some(data) = top else { return Ok(backing) };
    let layer = SealedLayer {
        data,
        placement: Placement::Replicated(inode.layout),
        size: inode.size,
        allocated_bytes: if *inode.layered { 0 } else { inode.allocated_bytes },
        backing,
        released: Ticket::default(),
        job: None,
        known: inode.data.clone(),
        written: std::mem::take(&mut inode.epochs),
        overwrites: std::mem::take(&mut inode.overwrites),
        pruned: Default::default(),
        retired: Default::default(),
    };
    let sealed = Backing { layer: LayerId(next_number(txn)), limit: inode.size };
    set_stack(txn, ino, inode, Stack { top: None, backing: Some(sealed) })?;
    put_layer(txn, sealed.layer, &layer)?;
    Ok(Some(sealed))
}

/// Gives a sealed file an empty top, so that it can be written.
pub fn ensure_top(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode) -> TxnResult<()> {
    let stack = layers::stack_of(txn, ino, inode)?;
    if stack.top.is_some() {
        return Ok(());
    }
    if list(txn, stack, inode.layout, inode.size)?.len() >= MAX_LAYERS {
        return Err(FsError::NoSpace.into());
    }
    let top = Some(Ino(next_number(txn)));
    set_stack(txn, ino, inode, Stack { top, ..stack })
}

/// Gives a file the table for new files if its layout has a lost chain, and seals its data. The file can then grow, and
/// needs its old chains only below its old size (`survivor_leaves_its_lost_chains`). The caller writes the inode.
pub fn leave_lost_chains(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode) -> TxnResult<()> {
    let (map, layout) = (txn.map.clone(), inode.layout);
    let has_lost = || layout.chains_of(&map, 0..MAX_FILE_BYTES).any(|chain| map.is_lost(chain));
    if map.version() >= LOSS_DETECTION
        && let Some(table) = map.pool(layout.pool()).and_then(|pool| pool.current)
        && table != layout.table
        && has_lost()
        && can_seal(txn, &map, ino)?
    {
        seal(txn, ino, inode)?;
        inode.layout.table = table;
    }
    Ok(())
}

/// Hides a file's sealed layers from `size` on, for a truncation. The file drops them if none stays visible.
pub fn hide_from(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode, size: u64) -> TxnResult<()> {
    let stack = layers::stack_of(txn, ino, inode)?;
    let Some(backing) = stack.backing.filter(|backing| size < backing.limit) else { return Ok(()) };
    if size > 0 {
        set_stack(txn, ino, inode, Stack { backing: Some(backing.up_to(size)), ..stack })?;
        return hidden::note(txn, backing.layer);
    }
    set_stack(txn, ino, inode, Stack { backing: None, ..stack })?;
    let ticket = new_ticket(txn);
    release(txn, backing.layer, ticket)
}

/// Records that the bricks have committed these bytes in the top of a file, and writes the inode.
pub fn note_overwrites(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode, data: &Ranges) -> TxnResult<()> {
    let backing = layers::stack_of(txn, ino, inode)?.backing;
    let Some(backing) = backing.filter(|backing| data.overlaps(0..backing.limit)) else {
        return txn.put_inode(ino, inode);
    };
    let after = inode.overwrites.with(&txn.map, data.parts_of(0..backing.limit));
    let before = std::mem::replace(&mut *inode.overwrites, after);
    txn.put_inode(ino, inode)?;
    if before == *inode.overwrites { Ok(()) } else { hidden::note(txn, backing.layer) }
}

/// Deletes the stack of a file that is being freed.
pub fn forget_file(txn: &mut Txn<'_>, ino: Ino, inode: &Inode) -> TxnResult<()> {
    let Some(backing) = take_stack(txn, ino, inode)?.backing else { return Ok(()) };
    let ticket = new_ticket(txn);
    release(txn, backing.layer, ticket)
}
