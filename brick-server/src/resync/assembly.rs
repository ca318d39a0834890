//! Builds a chunk's new content from this copy and the bytes that a peer sends.
//!
//! 1. The result has blocks and holes where the peer has them. Allocated zeros stay allocated but are not transferred
//!    (`zeros_that_were_written_are_no_holes_in_a_copy`).
//! 2. It has the peer's mask, so that zeros and holes keep hiding lower layers (`resync_keeps_holes_that_hide_data`).
//! 3. Only blocks for which bytes arrive are written (`a_member_writes_what_has_changed_and_not_its_chunks`).

use std::ops::Range;

use bytes::Bytes;
use store::{ChunkStore, Staged, StoreError, checksum};
use wire::brick::{ChunkSummary, Extent, LostBlock, Mask};
use wire::chunk::BLOCK_BYTES;

use super::sectors::{self, Window};

/// Whether these are valid extents of a chunk of `len` bytes: in order, and of whole blocks except at the chunk's end.
pub fn are_extents_of(len: u32, extents: &[Extent]) -> bool {
    let is_fit = |extent: &Extent| {
        let ends_well = extent.end() == len || extent.end() < len && extent.len.is_multiple_of(BLOCK_BYTES);
        extent.offset.is_multiple_of(BLOCK_BYTES) && ends_well
    };
    extents.iter().all(is_fit) && extents.windows(2).all(|two| two[0].end() <= two[1].offset)
}

/// New content that is complete up to some offset.
#[derive(Debug)]
pub struct Assembly {
    to: ChunkSummary,
    /// Where it has blocks.
    extents: Vec<Extent>,
    next: u32,
    staged: Staged,
    /// The blocks that are staged as unreadable.
    lost: Vec<u32>,
}

impl Assembly {
    /// Starts a copy of `to` with these [valid](are_extents_of) extents, and this mask.
    pub fn new(to: ChunkSummary, extents: Vec<Extent>, mask: Mask) -> Assembly {
        Assembly { to, extents, next: 0, staged: Staged::masked(to.key, mask), lost: Vec::new() }
    }

    /// The copy that is being built.
    pub fn to(&self) -> &ChunkSummary {
        &self.to
    }

    /// Whether these ranges start at or after the part that is complete.
    pub fn is_before(&self, ranges: &[Extent]) -> bool {
        ranges.is_empty() || self.next <= sectors::hull(ranges).offset
    }

    /// The allocated parts of a range.
    fn blocks_in(&self, range: Range<u32>) -> Vec<Range<u32>> {
        let from = self.extents.partition_point(|extent| extent.end() <= range.start);
        let met = self.extents[from..].iter().take_while(|extent| extent.offset < range.end);
        let parts = met.map(|extent| extent.offset.max(range.start)..extent.end().min(range.end));
        parts.filter(|part| !part.is_empty()).collect()
    }

    /// Keeps this copy's bytes up to `end`.
    pub fn keep(&mut self, store: &dyn ChunkStore, end: u32) -> Result<(), StoreError> {
        let (from, end) = (self.next, end.min(self.to.len));
        if from >= end {
            return Ok(());
        }
        for Range { start, end } in self.blocks_in(from..end) {
            store.stage_existing(&mut self.staged, Extent { offset: start, len: end - start })?;
        }
        self.next = end;
        Ok(())
    }

    /// Adds the bytes of a [batch](sectors::are_a_batch) of ranges, and keeps this copy's bytes before and between
    /// them. With `lost` blocks the batch is one range that starts at a block. Those blocks are lost here too, unless
    /// this copy has them (`a_block_that_only_the_older_copy_has_is_kept`).
    pub fn take(
        &mut self,
        store: &dyn ChunkStore,
        ranges: &[Extent],
        mut data: Bytes,
        lost: &[LostBlock],
    ) -> Result<(), StoreError> {
        // One read covers all partial blocks. On a rotating disk a MiB costs as much as two blocks.
        let runs = ranges.chunk_by(|a, b| b.offset / BLOCK_BYTES <= a.end().div_ceil(BLOCK_BYTES));
        let parts: Vec<Extent> = runs.map(|run| self.blocks_of(run)).collect();
        if parts != ranges {
            let all = self.blocks_of(ranges);
            let here = Window::new(all, store.read(self.to.key, all.offset, all.len)?.data);
            data = Window::new(all, here.beneath(ranges, &data)).gather(&parts);
        }
        parts
            .into_iter()
            .try_for_each(|part| self.take_part(store, part, &data.split_to(part.len as usize), lost))
    }

    /// From the first block that these ranges touch to the last.
    fn blocks_of(&self, ranges: &[Extent]) -> Extent {
        let hull = sectors::hull(ranges);
        Extent { len: hull.end().next_multiple_of(BLOCK_BYTES).min(self.to.len) - hull.offset, ..hull }
    }

    /// Takes whole blocks, and what this copy has before them.
    fn take_part(
        &mut self,
        store: &dyn ChunkStore,
        part: Extent,
        data: &Bytes,
        lost: &[LostBlock],
    ) -> Result<(), StoreError> {
        self.keep(store, part.offset)?;
        let mut from = 0;
        for lost in lost {
            let at = (u64::from(lost.block) * u64::from(BLOCK_BYTES)).saturating_sub(part.offset.into());
            let at = usize::try_from(at).unwrap_or(usize::MAX).min(data.len());
            self.take_run(store, part.offset, data, from..at)?;
            from = (at + BLOCK_BYTES as usize).min(data.len());
            self.take_lost(store, *lost, from - at)?;
        }
        self.take_run(store, part.offset, data, from..data.len())?;
        self.next = part.end();
        Ok(())
    }

    /// Takes a block of `len` bytes of which only the checksum was sent.
    fn take_lost(&mut self, store: &dyn ChunkStore, lost: LostBlock, len: usize) -> Result<(), StoreError> {
        let offset = lost.block * BLOCK_BYTES;
        let (here, _) = store.read_lossy(self.to.key, offset, BLOCK_BYTES)?;
        let mut block = here.data.to_vec();
        block.truncate(len);
        block.resize(BLOCK_BYTES as usize, 0);
        if checksum::of(&block) == lost.checksum {
            store.stage(&mut self.staged, offset, &Bytes::from(block).slice(..len))
        } else {
            self.lost.push(lost.block);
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

    /// Whether the content has the expected digest.
    pub fn is_right(&self) -> bool {
        self.staged.digest() == self.to.digest
    }

    /// The staged content, for the store to switch to, and its unreadable blocks.
    pub fn done(self) -> (ChunkSummary, Staged, Vec<u32>) {
        (self.to, self.staged, self.lost)
    }
}
