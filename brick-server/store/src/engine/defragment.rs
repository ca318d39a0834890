//! Moves the scattered blocks of a chunk together. The store never writes in place, so each overwrite splits a run.
//!
//! 1. The move is an ordinary write that keeps the header, so a crash leaves the old or the new blocks, and no peer
//!    notices it (`defragmenting_keeps_content_and_version`).

use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_IO_BYTES};

use super::Engine;
use super::publish::Blocks;
use super::space::{Fit, Need};
use crate::StoreError;
use crate::disk::aligned::Aligned;
use crate::disk::{BLOCK, Disk};
use crate::index::Index;
use crate::index::record::Slot;

/// The blocks that are moved at a time.
const WINDOW_BLOCKS: u32 = MAX_IO_BYTES / BLOCK_BYTES;
/// A window with more runs is scattered.
const MAX_RUNS: usize = 16;

impl<D: Disk, I: Index> Engine<D, I> {
    /// See [`crate::ChunkStore::is_fragmented`].
    pub(super) fn has_scattered_blocks(&self, key: ChunkKey) -> Result<bool, StoreError> {
        let _shared = self.read_lock(key);
        let slots = self.all_slots(key)?;
        let mut windows = slots.chunk_by(|(a, _), (b, _)| a / WINDOW_BLOCKS == b / WINDOW_BLOCKS);
        Ok(windows.any(|window| self.is_worth_moving(window)))
    }

    /// Whether the blocks are scattered. A shared block stays, because a copy of it would take space.
    fn is_worth_moving(&self, window: &[(u32, Slot)]) -> bool {
        let runs = window.chunk_by(|(_, a), (_, b)| a.position + 1 == b.position).count();
        let blocks = self.blocks.lock();
        runs > MAX_RUNS && !window.iter().any(|(_, slot)| blocks.is_shared(slot.position))
    }

    /// See [`crate::ChunkStore::defragment`].
    pub(super) fn move_together(&self, key: ChunkKey, offset: u32) -> Result<u64, StoreError> {
        let _exclusive = self.write_lock(key);
        let Some(header) = self.header_of(key)? else { return Ok(0) };
        let mut window = self.all_slots(key)?;
        window.retain(|(block, _)| block / WINDOW_BLOCKS == offset / MAX_IO_BYTES);
        if !self.is_worth_moving(&window) {
            return Ok(0);
        }
        let reservation = self.reserve(window.len() as u64, Need::Data, Fit::Best)?;
        let slots: Vec<_> = window.iter().map(|(_, slot)| Some(*slot)).collect();
        let mut bytes = Aligned::any(slots.len() * BLOCK);
        // The free space may be scattered too. A corrupt block must keep its checksum, and is the scrubber's work.
        if reservation.runs().len() > MAX_RUNS / 4 || !self.read_slots(&slots, &mut bytes)?.is_empty() {
            return Ok(0);
        }
        let mut moved = Blocks::default();
        self.place_blocks(0, bytes, reservation.runs(), false, &mut moved)?;
        // The window may have holes.
        for (new, (block, _)) in moved.slots.iter_mut().zip(&window) {
            new.0 = *block;
        }
        let after = self.edit(key, header, moved, false)?;
        debug_assert_eq!(after.digest, header.digest);
        reservation.keep();
        Ok((window.len() * BLOCK) as u64)
    }
}
