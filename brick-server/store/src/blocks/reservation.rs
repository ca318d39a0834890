//! Blocks that are allocated but not yet in the index.

use std::sync::Arc;

use parking_lot::Mutex;

use super::Blocks;
use super::allocator::Run;

/// The blocks of a disk, shared by a store and its reservations.
pub type SharedBlocks = Arc<Mutex<Blocks>>;

/// Allocated blocks. Dropping the reservation frees them, unless [`Reservation::keep`] was called.
#[derive(Debug)]
pub struct Reservation {
    blocks: SharedBlocks,
    runs: Vec<Run>,
}

impl Reservation {
    /// Wraps runs that were allocated from `blocks`, which the caller has locked as `locked`.
    pub fn new(blocks: SharedBlocks, locked: &mut Blocks, runs: Vec<Run>) -> Reservation {
        locked.reserved += runs.iter().map(|run| run.blocks).sum::<u64>();
        Reservation { blocks, runs }
    }

    /// The blocks.
    pub fn runs(&self) -> &[Run] {
        &self.runs
    }

    /// Takes over the blocks of another reservation on the same disk.
    pub fn join(&mut self, mut other: Reservation) {
        self.runs.append(&mut other.runs);
    }

    /// Leaves the blocks allocated, because the index now points to them.
    pub fn keep(mut self) {
        if !self.runs.is_empty() {
            self.blocks.lock().reserved -= self.runs.drain(..).map(|run| run.blocks).sum::<u64>();
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if !self.runs.is_empty() {
            let mut blocks = self.blocks.lock();
            for run in self.runs.drain(..) {
                blocks.reserved -= run.blocks;
                blocks.free.release(run);
            }
        }
    }
}

/// Appends a block to `runs`, and extends the last run if the block is adjacent.
pub fn push_block(runs: &mut Vec<Run>, block: u64) {
    match runs.last_mut() {
        Some(last) if last.start + last.blocks == block => last.blocks += 1,
        _ => runs.push(Run::one(block)),
    }
}
