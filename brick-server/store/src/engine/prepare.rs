//! The first step of a write: it fills fresh blocks, which are not visible yet.

use bytes::Bytes;
use wire::brick::{Merge, Scatter, WriteOp};
use wire::chunk::{ChunkKey, MAX_CHUNK_BYTES};
use wire::id::ChunkVersion;
use wire::version::Added;

use super::Engine;
use super::clones::{PreparedClone, Selection};
use super::publish::Blocks;
use super::space::{Fit, Need};
use crate::blocks::allocator::Run;
use crate::blocks::reservation::Reservation;
use crate::counters::add;
use crate::disk::aligned::Aligned;
use crate::disk::{BLOCK, Disk, WritePart};
use crate::index::Index;
use crate::index::record::Slot;
use crate::{Prepared, StoreError, checksum, is_clone_range};

const BLOCK_U32: u32 = BLOCK as u32;

/// The engine's content of a [`Prepared`].
#[derive(Debug)]
pub(super) enum PreparedChange {
    Edit(Edit),
    Clone(PreparedClone),
}

/// A write or a hole punch.
#[derive(Debug)]
pub(super) struct Edit {
    pub(super) key: ChunkKey,
    pub(super) base: ChunkVersion,
    /// The chunk is at least this long afterwards.
    pub(super) end: u32,
    pub(super) blocks: Blocks,
    pub(super) reservation: Reservation,
}

impl<D: Disk, I: Index> Engine<D, I> {
    /// See [`crate::ChunkStore::prepare`]. The caller holds the chunk's stripe.
    pub(super) fn prepare_locked(
        &self,
        key: ChunkKey,
        base: ChunkVersion,
        change: WriteOp,
        data: &Bytes,
    ) -> Result<Prepared, StoreError> {
        let header = self.header_of(key)?;
        let version = header.map_or(ChunkVersion(0), |h| h.version);
        if version != base {
            return Err(StoreError::Version(version));
        }
        let prepared = match change {
            WriteOp::Write { offset } => PreparedChange::Edit(self.prepare_write(key, base, offset, data)?),
            WriteOp::Punch { offset, len } => {
                let end = header.map_or(0, |h| h.len);
                let from = offset.min(end);
                let to = offset.saturating_add(len).min(end);
                PreparedChange::Edit(self.prepare_punch(key, base, from, to)?)
            }
            WriteOp::Clone { from, offset, len } if from != key && is_clone_range(offset, len) => {
                let blocks = offset / BLOCK_U32..(offset + len) / BLOCK_U32;
                PreparedChange::Clone(PreparedClone { from, key, base, blocks, selection: Selection::All })
            }
            WriteOp::Overlay(Added(overlay)) => {
                let chunk = (key, base, header.map_or(0, |h| h.len));
                PreparedChange::Edit(self.prepare_overlay(chunk, overlay, data)?)
            }
            WriteOp::Merge(Added(Merge { from, takes_mask })) if from != key => {
                let (blocks, selection) = (0..MAX_CHUNK_BYTES / BLOCK_U32, Selection::Covered { takes_mask });
                PreparedChange::Clone(PreparedClone { from, key, base, blocks, selection })
            }
            WriteOp::Scatter(Added(scatter)) => {
                PreparedChange::Edit(self.prepare_scatter(key, base, scatter, data)?)
            }
            WriteOp::Clone { .. } | WriteOp::Merge(_) => return Err(StoreError::Range),
        };
        Ok(Prepared::new(prepared))
    }

    pub(super) fn prepare_write(
        &self,
        key: ChunkKey,
        base: ChunkVersion,
        offset: u32,
        data: &[u8],
    ) -> Result<Edit, StoreError> {
        let end = u64::from(offset) + data.len() as u64;
        if data.is_empty() || end > u64::from(MAX_CHUNK_BYTES) {
            return Err(StoreError::Range);
        }
        let end = end as u32;
        let first = offset / BLOCK_U32;
        let last = (end - 1) / BLOCK_U32;
        let count = last - first + 1;
        let mut bytes = Aligned::any(count as usize * BLOCK);
        // Partly covered blocks need their old bytes.
        if !offset.is_multiple_of(BLOCK_U32) {
            bytes[..BLOCK].copy_from_slice(&self.block_or_zeros(key, base, first)?);
        }
        if !end.is_multiple_of(BLOCK_U32) && (last > first || offset.is_multiple_of(BLOCK_U32)) {
            let at = (count as usize - 1) * BLOCK;
            bytes[at..].copy_from_slice(&self.block_or_zeros(key, base, last)?);
        }
        let inside = (offset - first * BLOCK_U32) as usize;
        bytes[inside..inside + data.len()].copy_from_slice(data);
        let small = (data.len() as u64) < u64::from(self.limits.small_bytes);
        let fit = if small { Fit::Next } else { Fit::Best };
        let reservation = match self.reserve(count.into(), Need::Data, fit) {
            Err(StoreError::NoSpace) if self.owns_all(key, first, last)? => {
                self.reserve(count.into(), Need::Overwrite, fit)?
            }
            reservation => reservation?,
        };
        let mut blocks = Blocks::default();
        self.place_blocks(first, bytes, reservation.runs(), small, &mut blocks)?;
        add(&self.counters.payload_bytes, data.len() as u64);
        Ok(Edit { key, base, end, blocks, reservation })
    }

    fn prepare_scatter(
        &self,
        key: ChunkKey,
        base: ChunkVersion,
        scatter: Scatter,
        payload: &[u8],
    ) -> Result<Edit, StoreError> {
        let blocks = scatter.split(payload).ok_or(StoreError::Range)?;
        let mut edits = blocks.map(|(offset, data)| self.prepare_write(key, base, offset, data));
        let mut all = edits.next().ok_or(StoreError::Range)??;
        for edit in edits {
            let Edit { end, blocks, reservation, .. } = edit?;
            all.end = end;
            all.blocks.append(blocks);
            all.reservation.join(reservation);
        }
        Ok(all)
    }

    /// Whether each of these blocks is allocated and unshared, so that overwriting it frees a block.
    fn owns_all(&self, key: ChunkKey, first: u32, last: u32) -> Result<bool, StoreError> {
        let slots = self.slots(key, first, last)?;
        let blocks = self.blocks.lock();
        Ok(slots.iter().all(|slot| slot.is_some_and(|slot| !blocks.is_shared(slot.position))))
    }

    /// Assigns the positions in `runs` to the blocks from `first` on. It defers a small write, and writes a large one
    /// at once.
    pub(super) fn place_blocks(
        &self,
        first: u32,
        bytes: Aligned,
        runs: &[Run],
        small: bool,
        blocks: &mut Blocks,
    ) -> Result<(), StoreError> {
        let positions = runs.iter().flat_map(|run| run.start..run.start + run.blocks);
        for ((block, position), bytes) in (first..).zip(positions).zip(bytes.as_chunks::<BLOCK>().0) {
            blocks.slots.push((block, Some(Slot { position, checksum: checksum::of(bytes) })));
        }
        blocks.written_bytes += bytes.len() as u64;
        if small {
            let bytes = Bytes::from_owner(bytes);
            let new = &blocks.slots[blocks.slots.len() - bytes.len() / BLOCK..];
            for (at, slot) in new.iter().enumerate() {
                let position = slot.1.map_or(0, |slot| slot.position);
                // One slice keeps the whole buffer in memory, which is at most 64 KiB.
                blocks.deferred.push((position, bytes.slice(at * BLOCK..(at + 1) * BLOCK)));
            }
            return Ok(());
        }
        blocks.direct = true;
        let mut parts: Vec<WritePart<'_>> = Vec::with_capacity(runs.len());
        let mut rest = &bytes[..];
        for run in runs {
            let (here, more) = rest.split_at(run.blocks as usize * BLOCK);
            parts.push((run.start * BLOCK as u64, here));
            rest = more;
        }
        self.write_data(&parts)
    }

    /// Moves one block to a fresh position.
    pub(super) fn place_block(
        &self,
        block: u32,
        bytes: Aligned,
        need: Need,
        blocks: &mut Blocks,
    ) -> Result<Reservation, StoreError> {
        let reservation = self.reserve(1, need, Fit::Next)?;
        self.place_blocks(block, bytes, reservation.runs(), self.limits.small_bytes > 0, blocks)?;
        Ok(reservation)
    }

    /// `from..to` is within the chunk's length.
    pub(super) fn prepare_punch(
        &self,
        key: ChunkKey,
        base: ChunkVersion,
        from: u32,
        to: u32,
    ) -> Result<Edit, StoreError> {
        let reservation = self.reserve(0, Need::Shrink, Fit::Next)?;
        let mut prepared = Edit { key, base, end: 0, blocks: Blocks::default(), reservation };
        if from >= to {
            return Ok(prepared);
        }
        let end_of_chunk = self.header_of(key)?.map_or(0, |h| h.len);
        let (first, last) = (from / BLOCK_U32, (to - 1) / BLOCK_U32);
        let slots = self.slots(key, first, last)?;
        for (block, slot) in (first..).zip(slots) {
            if slot.is_none() {
                continue;
            }
            let start = block * BLOCK_U32;
            let begins = from.max(start);
            let ends = to.min(start + BLOCK_U32);
            // The bytes beyond the chunk's end are zeros already, so a hole that reaches the end frees the last block.
            if begins == start && (ends == start + BLOCK_U32 || ends == end_of_chunk) {
                prepared.blocks.slots.push((block, None));
                continue;
            }
            let mut bytes = self.block_or_zeros(key, base, block)?;
            bytes[(begins - start) as usize..(ends - start) as usize].fill(0);
            let reservation = self.place_block(block, bytes, Need::Shrink, &mut prepared.blocks)?;
            prepared.reservation.join(reservation);
        }
        Ok(prepared)
    }
}
