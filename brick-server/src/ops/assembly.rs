//! A chunk's new content put together from what this copy has and what another one sends.
//!
//! 1. It has blocks where the other one has, and holes where that has: zeros that were written to keep room for later keep it on every
//!    member, without travelling (`zeros_that_were_written_are_no_holes_in_a_copy`).

use std::ops::Range;

use bytes::Bytes;
use wire::brick::{ChunkSummary, Extent, LostBlock};
use wire::chunk::{BLOCK_BYTES, MAX_IO_BYTES};

use crate::chain::sectors::{self, Window};
use crate::store::{ChunkStore, Staged, StoreError, checksum};

/// Whether a chunk of `len` bytes can have its blocks there: in order, and whole but for the last of the chunk.
pub fn are_extents_of(len: u32, extents: &[Extent]) -> bool {
    let is_fit = |extent: &Extent| {
        let ends_well = extent.end() == len || extent.end() < len && extent.len.is_multiple_of(BLOCK_BYTES);
        extent.offset.is_multiple_of(BLOCK_BYTES) && ends_well
    };
    extents.iter().all(is_fit) && extents.windows(2).all(|two| two[0].end() <= two[1].offset)
}

/// Content on its way, complete up to some point.
#[derive(Debug)]
pub struct Assembly {
    to: ChunkSummary,
    /// Where it has blocks.
    extents: Vec<Extent>,
    next: u32,
    staged: Staged,
}

impl Assembly {
    /// Nothing yet of what the chunk is to be; `extents`: where it is to have blocks, which [are fit](are_extents_of).
    pub fn new(to: ChunkSummary, extents: Vec<Extent>) -> Assembly {
        Assembly { to, extents, next: 0, staged: Staged::of(to.key) }
    }

    /// What it is to be.
    pub fn to(&self) -> &ChunkSummary {
        &self.to
    }

    /// Whether it is complete no further than to the block in which these ranges begin.
    pub fn is_before(&self, ranges: &[Extent]) -> bool {
        ranges.is_empty() || self.next <= sectors::hull(ranges).offset
    }

    /// The parts of a range that are to be no holes.
    fn blocks_in(&self, range: Range<u32>) -> Vec<Range<u32>> {
        let from = self.extents.partition_point(|extent| extent.end() <= range.start);
        let met = self.extents[from..].iter().take_while(|extent| extent.offset < range.end);
        let parts = met.map(|extent| extent.offset.max(range.start)..extent.end().min(range.end));
        parts.filter(|part| !part.is_empty()).collect()
    }

    /// Takes over what this copy has up to `end`.
    ///
    /// # Errors
    /// As the store.
    pub fn keep(&mut self, store: &dyn ChunkStore, end: u32) -> Result<(), StoreError> {
        let (from, end) = (self.next, end.min(self.to.len));
        if from >= end {
            return Ok(());
        }
        for Range { start, end } in self.blocks_in(from..end) {
            for offset in (start..end).step_by(MAX_IO_BYTES as usize) {
                let part = Extent { offset, len: MAX_IO_BYTES.min(end - offset) };
                let here = Window::new(part, store.read(self.to.key, offset, part.len)?.data);
                store.stage(&mut self.staged, offset, &here.gather(&[part]))?;
            }
        }
        self.next = end;
        Ok(())
    }

    /// Takes what was sent for a [batch](sectors::are_a_batch) of ranges, and what this copy has before and between them. With `lost`
    /// blocks it is one range, which begins at a block. Those that the sender can't read are lost here, too,
    /// unless this copy has them (`a_block_that_only_the_older_copy_has_is_kept`).
    ///
    /// # Errors
    /// As the store.
    pub fn take(
        &mut self,
        store: &dyn ChunkStore,
        ranges: &[Extent],
        mut data: Bytes,
        lost: &[LostBlock],
    ) -> Result<(), StoreError> {
        if ranges.is_empty() {
            return Ok(());
        }
        let mut part = sectors::hull(ranges);
        part.len = part.end().next_multiple_of(BLOCK_BYTES).min(self.to.len) - part.offset;
        if ranges != [part] {
            let here = store.read(self.to.key, part.offset, part.len)?.data;
            data = Window::new(part, here).beneath(ranges, &data);
        }
        self.keep(store, part.offset)?;
        let mut from = 0;
        for lost in lost {
            let at = (u64::from(lost.block) * u64::from(BLOCK_BYTES)).saturating_sub(part.offset.into());
            let at = usize::try_from(at).unwrap_or(usize::MAX).min(data.len());
            self.take_run(store, part.offset, &data, from..at)?;
            from = (at + BLOCK_BYTES as usize).min(data.len());
            self.take_lost(store, *lost, from - at)?;
        }
        self.take_run(store, part.offset, &data, from..data.len())?;
        self.next = part.end();
        Ok(())
    }

    /// Takes a block of `len` bytes of which only the checksum was sent.
    fn take_lost(&mut self, store: &dyn ChunkStore, lost: LostBlock, len: usize) -> Result<(), StoreError> {
        let offset = lost.block * BLOCK_BYTES;
        let (here, _) = store.read_what_is_left(self.to.key, offset, BLOCK_BYTES)?;
        let mut block = here.data.to_vec();
        block.truncate(len);
        block.resize(BLOCK_BYTES as usize, 0);
        if checksum::of(&block) == lost.checksum {
            store.stage(&mut self.staged, offset, &Bytes::from(block).slice(..len))
        } else {
            store.stage_lost(&mut self.staged, lost)
        }
    }

    /// Takes a part of what was sent from `offset` on, which begins at a block.
    fn take_run(
        &mut self,
        store: &dyn ChunkStore,
        offset: u32,
        data: &Bytes,
        run: Range<usize>,
    ) -> Result<(), StoreError> {
        // Within a MiB.
        for Range { start, end } in self.blocks_in(offset + run.start as u32..offset + run.end as u32) {
            store.stage(
                &mut self.staged,
                start,
                &data.slice((start - offset) as usize..(end - offset) as usize),
            )?;
        }
        Ok(())
    }

    /// Whether it has become what it was to be.
    pub fn is_right(&self) -> bool {
        self.staged.digest() == self.to.digest
    }

    /// What it is, to be switched over to.
    pub fn done(self) -> (ChunkSummary, Staged) {
        (self.to, self.staged)
    }
}
