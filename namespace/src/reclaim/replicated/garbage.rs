//! Decides whether a chunk on a brick is garbage, and records the truncation that removes it.

use std::collections::BTreeSet;

use wire::chunk::ChunkKey;
use wire::id::BrickId;
use wire::layout::FileLayout;
use wire::meta::FileKind;

use crate::bricks::replicated::truncations::owe;
use crate::error::Error;
use crate::store::records::Inode;
use crate::store::{Read, keys};
use crate::tree::replicated::inode_numbers;
use crate::txn::{Do, Txn, load};

/// How a file with a chunk that is of no use is to be cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Useless {
    /// Chunk size of the file, in bytes.
    pub chunk_bytes: u32,
    /// Bytes that stay.
    pub size: u64,
}

/// Whether a chunk that a brick has is of no use: its file is gone, or ends before it and
/// nobody writes to it. Nothing, if it may be of use or is about to be cut anyway.
///
/// Inode numbers are given once and before the first chunk is written, so a number that was
/// given and has no inode is of a file that is gone for good. A number that was never given is
/// of a later state than this one, which must not cut what it does not know; and so is one that
/// a lost state may have given, see [`crate::tree::replicated::inode_numbers`]. One that a mount was given ahead
/// may be of a file that it is about to tell of.
///
/// # Errors
/// If the state cannot be read.
pub fn useless(state: &dyn Read, next_ino: u64, chunk: ChunkKey) -> Result<Option<Useless>, Error> {
    let ino = chunk.ino;
    if ino.0 >= next_ino || state.get(&keys::trim(ino))?.is_some() || state.any(&keys::writers(ino))? {
        return Ok(None);
    }
    let Some(inode) = load::<Inode>(state, &keys::inode(ino))? else {
        if inode_numbers::is_lost(state, ino)? || inode_numbers::is_ahead(state, ino)? {
            return Ok(None);
        }
        return Ok(Some(Useless { chunk_bytes: FileLayout::default().chunk_bytes, size: 0 }));
    };
    let chunk_bytes = inode.layout.chunk_bytes;
    let start = chunk.index.saturating_mul(u64::from(chunk_bytes));
    let beyond = inode.kind == FileKind::File && !inode.dirty_tail && start >= inode.size;
    Ok(beyond.then_some(Useless { chunk_bytes, size: inode.size }))
}

/// Has all bricks cut the files of those `chunks` that are of no use now. Returns how many.
pub fn collect(txn: &mut Txn<'_>, chunks: &[ChunkKey]) -> Do<u64> {
    let mut files = 0;
    for chunk in chunks {
        let Some(found) = useless(txn, txn.counters.next_ino, *chunk)? else { continue };
        let all: BTreeSet<BrickId> = txn.map.bricks.keys().copied().collect();
        if !all.is_empty() {
            owe(txn, chunk.ino, found.chunk_bytes, found.size, all)?;
            files += 1;
        }
    }
    Ok(files)
}
