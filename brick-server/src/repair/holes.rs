//! A hole in a [fragment](wire::coded) is a block that a worker has not written, or could not decode.
//!
//! 1. Such a block is never read as zeros (`hole_in_a_fragment_is_unreadable`). A resync copies it as a hole.

use store::ReadBytes;
use wire::brick::Extent;
use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::status::Status;

use crate::cluster::ChainView;
use crate::disk::{Disk, version_of};

/// Checks the bytes that were read from a chunk, beginning at `offset`.
///
/// # Errors
/// [`Status::Corrupt`] if the chunk is a fragment, and they include a hole. [`Status::Busy`] if it has changed since.
pub async fn reject(
    disk: &Disk,
    view: &ChainView,
    key: ChunkKey,
    offset: u32,
    found: &ReadBytes,
) -> Result<(), Status> {
    let is_coded = view.map.pool(view.chain.id.pool()).is_some_and(|pool| pool.redundancy.code().is_some());
    if !is_coded || !has_block_of_zeros(offset, &found.data) {
        return Ok(());
    }
    let end = offset + found.data.len() as u32;
    let (header, extents) = disk.run(move |store| store.extents(key)).await?;
    if version_of(header.as_ref()) != found.version {
        return Err(Status::Busy);
    }
    let covers = |extent: &Extent| extent.offset <= offset && end <= extent.end();
    if extents.iter().any(covers) { Ok(()) } else { Err(Status::Corrupt) }
}

/// Whether the bytes are zero in all that they have of some block. Only such bytes need the lookup.
fn has_block_of_zeros(offset: u32, bytes: &[u8]) -> bool {
    let (first, rest) = bytes.split_at(bytes.len().min((BLOCK_BYTES - offset % BLOCK_BYTES) as usize));
    let mut blocks = first.chunks(BLOCK_BYTES as usize).chain(rest.chunks(BLOCK_BYTES as usize));
    blocks.any(|block| block.iter().all(|byte| *byte == 0))
}
