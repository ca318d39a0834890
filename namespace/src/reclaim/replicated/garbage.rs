//! Decides whether a chunk on a brick is garbage, and records the truncation that removes it.

use std::collections::BTreeSet;

use wire::chunk::ChunkKey;
use wire::id::BrickId;
use wire::layer::Placement;
use wire::layout::FileLayout;
use wire::meta::FileKind;

use crate::bricks::replicated::truncations::add_pending;
use crate::error::Error;
use crate::store::layers::{self, Owner};
use crate::store::records::GarbageCursor;
use crate::store::{Read, keys};
use crate::tree::replicated::inode_numbers;
use crate::txn::{Txn, TxnResult};

/// The truncation that removes a garbage chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Garbage {
    /// The file's chunk size in bytes.
    pub chunk_bytes: u32,
    /// The size to which the file is truncated.
    pub size: u64,
}

/// Returns the truncation for a chunk that is garbage: its file is deleted, or ends before the chunk and has no writer.
/// Returns `None` if the chunk may be needed, or a truncation is pending anyway.
///
/// A data number is allocated once, before its first chunk is written. An allocated number without an owner therefore
/// belongs to a deleted file or layer. A number that was never allocated comes from a later state, whose chunks this state must
/// not delete. The same holds for a number that a lost state may have allocated (see
/// [`crate::tree::replicated::inode_numbers`]). A number that a client has reserved may belong to a file that it has
/// yet to flush.
///
/// # Errors
/// If the state cannot be read.
pub fn as_garbage(state: &dyn Read, next_ino: u64, chunk: ChunkKey) -> Result<Option<Garbage>, Error> {
    let ino = chunk.ino;
    if ino.0 >= next_ino
        || state.get(&keys::pending_truncation(ino))?.is_some()
        || state.any(&keys::writers(ino))?
    {
        return Ok(None);
    }
    let Some(owner) = layers::owner(state, ino)? else {
        if inode_numbers::is_lost(state, ino)? || inode_numbers::is_reserved(state, ino)? {
            return Ok(None);
        }
        return Ok(Some(Garbage { chunk_bytes: FileLayout::default().chunk_bytes, size: 0 }));
    };
    // The fragments of a coded layer are freed only all together.
    let Placement::Replicated(FileLayout { chunk_bytes, .. }) = owner.placement() else { return Ok(None) };
    let size = owner.size();
    let start = chunk.index.saturating_mul(u64::from(chunk_bytes));
    let has_chunks = !matches!(&owner, Owner::File(_, inode) if inode.kind != FileKind::File);
    let beyond = has_chunks && start >= size && !owner.may_grow(state)?;
    Ok(beyond.then_some(Garbage { chunk_bytes, size }))
}

/// Records a truncation on all bricks for each file with a garbage chunk among `chunks`. Returns the number of files.
pub fn collect(txn: &mut Txn<'_>, chunks: &[ChunkKey]) -> TxnResult<u64> {
    let mut files = 0;
    for chunk in chunks {
        let Some(found) = as_garbage(txn, txn.counters.next_ino, *chunk)? else { continue };
        let all: BTreeSet<BrickId> = txn.map.bricks.keys().copied().collect();
        if !all.is_empty() {
            add_pending(txn, chunk.ino, found.chunk_bytes, found.size, all)?;
            files += 1;
        }
    }
    Ok(files)
}

/// Stores the position of the pass over all bricks, for the next leader.
pub fn save_cursor(txn: &mut Txn<'_>, cursor: &GarbageCursor) -> TxnResult<()> {
    txn.put(keys::GARBAGE_CURSOR.to_vec(), cursor)
}
