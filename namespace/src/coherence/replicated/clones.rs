//! Clones a file in constant time: the source is sealed, and the destination refers to its layers.
//!
//! 1. Both files keep their own bytes, whatever happens to the other (`snapshots_and_clones_equal_their_copies`).
//! 2. A clone that the files do not allow changes nothing, so the client can copy instead
//!    (`clone_is_declined_where_it_could_lose_data`).

use wire::chunk::BLOCK_BYTES;
use wire::id::{Ino, SessionId};
use wire::meta::{CloneFile, FileKind, FsReply, What};

use crate::coherence::replicated::write_leases;
use crate::config::CLONE_LAYERS;
use crate::store::layers::{Backing, Stack, stack};
use crate::store::records::Inode;
use crate::store::{Read, keys};
use crate::tree::replicated::files::{regular, touch_mtime};
use crate::tree::replicated::view::View;
use crate::tree::replicated::{history, inline_data, journal, layers};
use crate::txn::{Txn, TxnResult};

/// One side of a clone.
struct File {
    inode: Inode,
    stack: Stack,
}

impl File {
    fn read(state: &dyn Read, ino: Ino) -> TxnResult<Self> {
        Ok(Self { inode: regular(state, ino)?, stack: stack(state, ino)? })
    }
}

/// Applies a clone from the log.
pub fn apply(txn: &mut Txn<'_>, session: SessionId, clone: &CloneFile) -> TxnResult<FsReply> {
    let source = match clone.snapshot {
        Some(snapshot) => File::read(&View::with_inode(txn, snapshot, clone.from)?, clone.from)?,
        None => File::read(txn, clone.from)?,
    };
    if !is_possible(txn, clone, &source)? {
        return Ok(FsReply::Superseded);
    }
    let backing = if source.stack.top.is_some() {
        // A snapshot has a top only where it shows the live stack.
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
    let destination = File::read(txn, clone.to)?;
    let sealed_layer =
        |stack: Stack| stack.backing.filter(|_| stack.top.is_none()).map(|backing| backing.layer);
    // The destination is then a prefix of the source.
    let is_extended = destination.inode.size <= clone.len
        && sealed_layer(destination.stack).is_some_and(|layer| sealed_layer(source.stack) == Some(layer));
    Ok(source.inode.has_chunks()
        && (1..=source.inode.size).contains(&clone.len)
        && (destination.inode.size == 0 || is_extended)
        && layers::can_seal(txn, &txn.map, clone.to)?
        && (source.stack.top.is_none() || layers::can_seal(txn, &txn.map, clone.from)?)
        && layers::list(txn, source.stack, source.inode.size)?.len() < CLONE_LAYERS)
}

/// Gives a file the data of `source` that `backing` refers to. Its own top is empty, and is dropped.
fn replace_data(txn: &mut Txn<'_>, ino: Ino, source: &Inode, backing: Backing) -> TxnResult<()> {
    let mut inode = txn.inode(ino)?;
    history::preserve_data(txn, ino, &mut inode)?;
    if inode.is_inline() {
        inline_data::delete(txn, ino, &mut inode);
    }
    inode.size = backing.limit;
    inode.allocated_bytes = source.allocated_bytes.min(backing.limit.next_multiple_of(BLOCK_BYTES.into()));
    inode.layout = source.layout;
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
