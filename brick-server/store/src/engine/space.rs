//! Space management: reserves blocks, grows the data files and reports usage.
//!
//! The store never writes in place. An overwrite needs fresh blocks, and frees the old ones at the next commit.
//!
//! 1. New data leaves a reserve for overwrites, so a full store accepts them indefinitely
//!    (`full_store_accepts_overwrites`).
//! 2. A staged replacement that is no larger than its chunk may use the reserve too
//!    (`full_store_accepts_replacements`).

use std::sync::atomic::Ordering;

use super::Engine;
use crate::blocks::allocator::Allocator;
use crate::blocks::reservation::Reservation;
use crate::disk::{BLOCK, Disk, is_full};
use crate::index::Index;
use crate::{StoreError, Usage, owners};

/// Blocks that only changes which free space may take, so that a full disk can be emptied.
const SHRINK_BLOCKS: u64 = 64;

/// The purpose of an allocation, which decides the reserve that it may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// New data.
    Data,
    /// Data that replaces an equal amount.
    Overwrite,
    /// A change that frees space, or a repair.
    Shrink,
}

/// The allocation policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fit {
    /// Best fit, for data that is written at once.
    Best,
    /// Next fit, for deferred data that is written together.
    Next,
}

impl<D: Disk, I: Index> Engine<D, I> {
    /// The reserve for overwrites, in blocks.
    pub(super) fn spare_blocks(&self) -> u64 {
        self.limits.grow_bytes / 4 / BLOCK as u64
    }

    /// Allocates fresh blocks.
    pub(super) fn reserve(&self, blocks: u64, need: Need, fit: Fit) -> Result<Reservation, StoreError> {
        let keep = match need {
            Need::Data => SHRINK_BLOCKS + self.spare_blocks(),
            Need::Overwrite => SHRINK_BLOCKS,
            Need::Shrink => 0,
        };
        let mut all = self.blocks.lock();
        let want = blocks + keep;
        if blocks > 0 && all.free.free_blocks() < want {
            let step = (self.limits.grow_bytes / BLOCK as u64).max(1);
            let more = (want - all.free.free_blocks()).div_ceil(step) * step;
            self.grow(&mut all.free, more)?;
        }
        if blocks > 0 && all.free.free_blocks() < want {
            let comes_back = need == Need::Overwrite && blocks <= self.spare_blocks();
            return Err(if comes_back { StoreError::ReserveBusy } else { StoreError::NoSpace });
        }
        let runs = match fit {
            Fit::Best => all.free.take(blocks),
            Fit::Next => all.free.take_next(blocks),
        };
        let runs = runs.ok_or(StoreError::NoSpace)?;
        Ok(Reservation::new(self.blocks.clone(), &mut all, runs))
    }

    /// Saves the free list, if it is exactly that of the index and the data files have all that the journal has.
    pub(super) fn save_free_list(&self) {
        let journal = self.journal.lock();
        let overlay = self.overlay.lock();
        let blocks = self.blocks.lock();
        let is_committed = overlay.entries() == 0 && overlay.frozen.is_none();
        if is_committed && journal.written_back == journal.log.last() && blocks.has_no_reservations() {
            self.free_list.save(journal.log.last(), &blocks, self.chunks.load(Ordering::Relaxed));
        }
    }

    /// Grows the data files and the owner table, if the filesystem has space.
    fn grow(&self, free: &mut Allocator, blocks: u64) -> Result<(), StoreError> {
        let space = self.disk.space().map_err(|e| self.fail(format!("querying free space: {e}")))?;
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
            // The files grow only by whole steps.
            let step = self.limits.grow_bytes.max(BLOCK as u64);
            let steps = space.available_bytes.saturating_sub(min_free) / step;
            (steps * step / sharers, space.total_bytes / sharers)
        });
        let blocks = self.blocks.lock();
        let (block, kept) = (BLOCK as u64, SHRINK_BLOCKS + self.spare_blocks());
        let free_bytes = (blocks.free.free_blocks() * block + growable).saturating_sub(kept * block);
        Usage {
            used_bytes: (blocks.free.end() - blocks.free.free_blocks()) * block,
            free_bytes,
            disk_bytes,
            sharers,
            growable_bytes: growable.min(free_bytes),
            chunks: self.chunks.load(Ordering::Relaxed),
        }
    }

    /// Whether the next writes find free blocks without growing the data files.
    pub(super) fn is_far_from_growing(&self) -> bool {
        self.blocks.try_lock().is_some_and(|blocks| self.has_margin(&blocks.free))
    }

    fn has_margin(&self, free: &Allocator) -> bool {
        free.free_blocks() > SHRINK_BLOCKS + self.spare_blocks() + self.spare_blocks() / 4
    }

    /// Grows the data files if the next writes may have to. Overwrites give back as many blocks as they take, so they
    /// could stay that close for ever, and each would need a disk thread.
    pub(super) fn grow_ahead(&self) -> Result<(), StoreError> {
        let mut blocks = self.blocks.lock();
        if self.has_margin(&blocks.free) {
            return Ok(());
        }
        self.grow(&mut blocks.free, (self.limits.grow_bytes / BLOCK as u64).max(1))
    }

    pub(super) fn has_free(&self, bytes: u64) -> bool {
        self.blocks.lock().free.free_blocks() * BLOCK as u64 > bytes + self.limits.grow_bytes / 2
    }

    /// The number of blocks that are in use or reserved.
    #[cfg(test)]
    pub(super) fn taken_blocks(&self) -> u64 {
        let blocks = self.blocks.lock();
        blocks.free.end() - blocks.free.free_blocks()
    }
}
