//! Clones a file in constant time: the source is sealed, and the destination refers to its layers.
//!
//! 1. Both files keep their own bytes, whatever happens to the other (`snapshots_and_clones_equal_their_copies`).
//! 2. A clone that the files do not allow changes nothing, so the client can copy instead
//!    (`clone_is_declined_where_it_could_lose_data`).
//! 3. A clone has all its layers in the pools of its own class (`clone_across_classes_is_declined`).

use wire::chunk::BLOCK_BYTES;
use wire::id::{Ino, PoolId, SessionId};
use wire::layer::{Layer, Placement};
use wire::layout::FileLayout;
use wire::meta::{Class, CloneFile, FileKind, FsReply, What};

use crate::coherence::replicated::write_leases;
use crate::config::CLONE_LAYERS;
use crate::store::jobs::{JobRecord, Work, job};
use crate::store::layers::{Backing, Owner, SealedLayer, Stack, owner, sealed, stack};
use crate::store::records::Inode;
use crate::store::{Read, keys};
use crate::tree::replicated::files::{regular, touch_mtime};
use crate::tree::replicated::misplaced::ClassFinder;
use crate::tree::replicated::view::View;
use crate::tree::replicated::{history, inline_data, journal, layers};
use crate::txn::{Txn, TxnResult};

/// One side of a clone.
struct File {
    inode: Inode,
    stack: Stack,
    /// The layout of the stack's top. A snapshot has a top only where it shows the live stack.
    top_layout: FileLayout,
}

impl File {
    /// Reads a file in the live state, or in a view of it.
    fn read(live: &Txn<'_>, state: &dyn Read, ino: Ino) -> TxnResult<Self> {
        let (inode, stack) = (regular(state, ino)?, stack(state, ino)?);
        let top_layout = live.load::<Inode>(&keys::inode(ino))?.map_or(inode.layout, |live| live.layout);
        Ok(Self { inode, stack, top_layout })
    }
}

/// Applies a clone from the log.
pub fn apply(txn: &mut Txn<'_>, session: SessionId, clone: &CloneFile) -> TxnResult<FsReply> {
    let source = match clone.snapshot {
        Some(snapshot) => File::read(txn, &View::with_inode(txn, snapshot, clone.from)?, clone.from)?,
        None => File::read(txn, txn, clone.from)?,
    };
    if !is_possible(txn, clone, &source)? {
        return Ok(FsReply::Superseded);
    }
    let backing = if source.stack.top.is_some() {
        let mut live = txn.inode(clone.from)?;
        layers::seal(txn, clone.from, &mut live)?
    } else {
        source.stack.backing
    };
    let Some(backing) = backing else { return Ok(FsReply::Superseded) };
    replace_data(txn, clone.to, &source.inode, backing.up_to(clone.len))?;
    write_leases::reply(txn, session, clone.to)
}

fn is_possible(txn: &Txn<'_>, clone: &CloneFile, source: &File) -> TxnResult<bool> {
    let destination = File::read(txn, txn, clone.to)?;
    let sealed_layer =
        |stack: Stack| stack.backing.filter(|_| stack.top.is_none()).map(|backing| backing.layer);
    // The destination is then a prefix of the source.
    let is_extended = destination.inode.size <= clone.len
        && sealed_layer(destination.stack).is_some_and(|layer| sealed_layer(source.stack) == Some(layer));
    let layers = layers::list(txn, source.stack, source.top_layout, source.inode.size)?;
    Ok(source.inode.has_chunks()
        && (1..=source.inode.size).contains(&clone.len)
        && (destination.inode.size == 0 || is_extended)
        && layers::can_seal(txn, &txn.map, clone.to)?
        && (source.stack.top.is_none() || layers::can_seal(txn, &txn.map, clone.from)?)
        && layers.len() < CLONE_LAYERS
        && stays_in_class(txn, clone.to, &source.inode, &layers)?)
}

/// Invariant 3.
fn stays_in_class(txn: &Txn<'_>, to: Ino, source: &Inode, layers: &[Layer]) -> TxnResult<bool> {
    if !txn.map.has_had_pools() {
        return Ok(true);
    }
    let inode = txn.inode(to)?;
    // A file without a link has only the pool of the directory in which it was made.
    let class = ClassFinder::new(txn, &txn.map, &txn.classes, &txn.trashes).of_file(to, &inode)?;
    let class = class.unwrap_or(Class { pool: inode.layout.pool(), ..Class::default() });
    for layer in layers {
        if !class.uses(layer.placement.pool())
            || next_pool(txn, layer.data)?.is_some_and(|pool| !class.uses(pool))
        {
            return Ok(false);
        }
    }
    Ok(source.layout.pool() == class.pool)
}

/// The pool to which a conversion is moving a layer.
fn next_pool(txn: &Txn<'_>, data: Ino) -> TxnResult<Option<PoolId>> {
    let Some(Owner::Layer(_, SealedLayer { job: Some(key), .. })) = owner(txn, data)? else {
        return Ok(None);
    };
    let Some(JobRecord { work: Work::Convert(conversion), .. }) = job(txn, key)? else { return Ok(None) };
    Ok(sealed(txn, conversion.target)?.map(|target| target.placement.pool()))
}

/// Gives a file the data of `source` that `backing` refers to. Its own top is empty, and is dropped.
fn replace_data(txn: &mut Txn<'_>, ino: Ino, source: &Inode, backing: Backing) -> TxnResult<()> {
    let mut inode = txn.inode(ino)?;
    history::preserve_data(txn, ino, &mut inode)?;
    if inode.is_inline() {
        inline_data::delete(txn, ino, &mut inode);
    }
    inode.size = backing.limit;
    // Release 0.3.0 has filled the holes of a coded layer, and a snapshot's inode may be from before that.
    let is_filled = sealed(txn, backing.layer)?.is_some_and(|layer| {
        matches!(layer.placement, Placement::Coded(_)) && layer.allocated_bytes >= layer.size
    });
    let whole = backing.limit.next_multiple_of(BLOCK_BYTES.into());
    inode.allocated_bytes = if is_filled { whole } else { source.allocated_bytes.min(whole) };
    inode.layout = source.layout;
    inode.data = source.data.within(0..backing.limit).into();
    inode.known_holes = source.known_holes.within(0..backing.limit).into();
    inode.epochs = Default::default();
    inode.overwrites = Default::default();
    inode.written = true;
    touch_mtime(&mut inode, txn.at);
    layers::set_stack(txn, ino, &mut inode, Stack { top: None, backing: Some(backing) })?;
    // A clone counts as a grant: cached pages become invalid, and a lost lease cannot be resumed.
    let mut lease = write_leases::get(txn, ino)?;
    lease.versions.data.0 += 1;
    lease.first = lease.versions.data;
    txn.put(keys::file_lease(ino), &lease)?;
    journal::record_inode(txn, ino, FileKind::File, What::Write)
}
