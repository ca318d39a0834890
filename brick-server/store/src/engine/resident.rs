//! Finds the writes that need only memory. Their requests save the thread switches to a disk thread and back.

use std::ops::Range;

use wire::chunk::ChunkKey;

use super::Engine;
use crate::disk::{BLOCK, Disk};
use crate::index::Index;
use crate::index::record::GROUP_BLOCKS;

const BLOCK_U32: u32 = BLOCK as u32;

impl<D: Disk, I: Index> Engine<D, I> {
    /// See [`crate::ChunkStore::is_in_memory`].
    pub(super) fn is_resident(&self, key: ChunkKey, bytes: Range<u32>) -> bool {
        if bytes.is_empty() || bytes.len() >= self.limits.small_bytes as usize || !self.is_far_from_growing()
        {
            return false;
        }
        // A reader holds the stripe while it waits for the disk.
        let Some(_exclusive) = self.try_write_lock(key) else { return false };
        let (first, last) = (bytes.start / BLOCK_U32, (bytes.end - 1) / BLOCK_U32);
        let has_header = self.overlay.lock().header(key).is_some();
        let has_group = |number| {
            let is_dirty = self.overlay.lock().group(key, number).is_some();
            is_dirty || self.index.is_cached(key, Some(number))
        };
        // A write that covers a block in part reads the rest.
        let is_complete =
            |(edge, block): (u32, u32)| edge.is_multiple_of(BLOCK_U32) || self.has_block(key, block);
        (has_header || self.index.is_cached(key, None))
            && (first / GROUP_BLOCKS..=last / GROUP_BLOCKS).all(has_group)
            && [(bytes.start, first), (bytes.end, last)].into_iter().all(is_complete)
    }

    /// Whether a block is a hole, or its bytes are in memory.
    fn has_block(&self, key: ChunkKey, block: u32) -> bool {
        let Ok(slots) = self.slots(key, block, block) else { return false };
        slots.into_iter().flatten().all(|slot| self.deferred.lock().get(slot.position).is_some())
    }
}
