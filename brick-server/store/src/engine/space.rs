//! Space: taking blocks, growing the data files, and how full the store is.
//!
//! Nothing is written over in place, so an overwrite needs fresh blocks, and gives the old ones back with the next commit.
//!
//! 1. New data leaves room for that: a full store is written over for ever (`a_full_store_is_written_over`).
//! 2. That room serves a copy, too, that takes the place of one no smaller (`a_full_store_takes_copies_of_what_it_has`).

use std::sync::atomic::Ordering;

use super::Engine;
use crate::blocks::allocator::Allocator;
use crate::blocks::reservation::Lease;
use crate::disk::{BLOCK, Disk, is_full};
use crate::index::Index;
use crate::mutex::lock;
use crate::{StoreError, Usage, owners};

/// Blocks that only changes which free space may take, so that a full disk can be emptied.
const SHRINK_BLOCKS: u64 = 64;

/// What blocks are taken for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// New data.
    Data,
    /// Data that takes the place of as much.
    Overwrite,
    /// A change that frees space, or a repair.
    Shrink,
}

/// Where blocks are taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fit {
    /// Where they lie together best: for what is written at once.
    Best,
    /// Behind those taken before: for what is written with others.
    Next,
}

impl<D: Disk, I: Index> Engine<D, I> {
    /// Blocks that are left to overwrites.
    pub(super) fn spare_blocks(&self) -> u64 {
        self.limits.grow_bytes / 4 / BLOCK as u64
    }

    /// Takes fresh blocks.
    pub(super) fn reserve(&self, blocks: u64, need: Need, fit: Fit) -> Result<Lease, StoreError> {
        let keep = match need {
            Need::Data => SHRINK_BLOCKS + self.spare_blocks(),
            Need::Overwrite => SHRINK_BLOCKS,
            Need::Shrink => 0,
        };
        let mut all = lock(&self.blocks);
        let want = blocks + keep;
        if blocks > 0 && all.free.free_blocks() < want {
            let step = (self.limits.grow_bytes / BLOCK as u64).max(1);
            let more = (want - all.free.free_blocks()).div_ceil(step) * step;
            self.grow(&mut all.free, more)?;
        }
        if blocks > 0 && all.free.free_blocks() < want {
            let comes_back = need == Need::Overwrite && blocks <= self.spare_blocks();
            return Err(if comes_back { StoreError::Crowded } else { StoreError::NoSpace });
        }
        let runs = match fit {
            Fit::Best => all.free.take(blocks),
            Fit::Next => all.free.take_next(blocks),
        };
        let runs = runs.ok_or(StoreError::NoSpace)?;
        drop(all);
        Ok(Lease::new(self.blocks.clone(), runs))
    }

    /// Makes the data files larger, and the table of owners with them, if there is room.
    fn grow(&self, free: &mut Allocator, blocks: u64) -> Result<(), StoreError> {
        let space = self.disk.space().map_err(|e| self.fail(format!("asking for free space: {e}")))?;
        let min_free = space.total_bytes / 100 * self.limits.min_free_percent;
        let bytes = blocks * BLOCK as u64;
        if space.available_bytes < min_free.saturating_add(bytes) {
            return Ok(());
        }
        let end = free.end() + blocks;
        let table = self.owners.allocate(owners::table_bytes(end));
        match table.and_then(|()| self.disk.allocate(end * BLOCK as u64)) {
            Ok(()) => {
                free.grow(end);
                Ok(())
            }
            Err(e) if is_full(&e) => Ok(()),
            Err(e) => Err(self.fail(format!("growing the data files: {e}"))),
        }
    }

    pub(super) fn usage_now(&self) -> Usage {
        let sharers = self.sharers.load(Ordering::Relaxed).max(1);
        let (growable, disk_bytes) = self.disk.space().map_or((0, 0), |space| {
            let min_free = space.total_bytes / 100 * self.limits.min_free_percent;
            // Less than a step can't be taken.
            let step = self.limits.grow_bytes.max(BLOCK as u64);
            let steps = space.available_bytes.saturating_sub(min_free) / step;
            (steps * step / sharers, space.total_bytes / sharers)
        });
        let blocks = lock(&self.blocks);
        let (block, kept) = (BLOCK as u64, SHRINK_BLOCKS + self.spare_blocks());
        Usage {
            used_bytes: (blocks.free.end() - blocks.free.free_blocks()) * block,
            free_bytes: (blocks.free.free_blocks() * block + growable).saturating_sub(kept * block),
            disk_bytes,
            chunks: self.chunks.load(Ordering::Relaxed),
        }
    }

    /// Whether the next writes find free blocks without growing the data files.
    pub(super) fn is_far_from_growing(&self) -> bool {
        let least = SHRINK_BLOCKS + self.spare_blocks() + self.spare_blocks() / 4;
        self.blocks.try_lock().is_ok_and(|blocks| blocks.free.free_blocks() > least)
    }

    pub(super) fn has_free(&self, bytes: u64) -> bool {
        lock(&self.blocks).free.free_blocks() * BLOCK as u64 > bytes + self.limits.grow_bytes / 2
    }

    /// Blocks in use or leased.
    #[cfg(test)]
    pub(super) fn taken_blocks(&self) -> u64 {
        let blocks = lock(&self.blocks);
        blocks.free.end() - blocks.free.free_blocks()
    }
}
