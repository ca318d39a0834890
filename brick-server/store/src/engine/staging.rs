//! Staging builds a chunk's replacement from new and existing blocks, and then switches to it atomically.
//!
//! 1. Existing blocks are neither read nor written, so the I/O is proportional to the difference
//!    (`replacement_writes_only_new_blocks`).
//! 2. The switch fails if the chunk has changed since its existing blocks were chosen
//!    (`switch_fails_if_the_chunk_has_changed`).

use std::collections::BTreeSet;

use wire::brick::{Extent, LostBlock, Mask};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_CHUNK_BYTES, MAX_IO_BYTES};
use wire::id::{ChainId, ChunkVersion};

use super::Engine;
use super::publish::Blocks;
use super::space::{Fit, Need};
use crate::blocks::reservation::Reservation;
use crate::counters::add;
use crate::disk::aligned::Aligned;
use crate::disk::{BLOCK, Disk};
use crate::index::Index;
use crate::index::record::{Header, digest_of};
use crate::{Staged, StoreError};

/// The most blocks of small parts that are deferred until the commit. Further ones are written at once.
const MAX_DEFERRED: usize = 256;

/// The engine's content of a [`Staged`].
#[derive(Debug, Default)]
pub(super) struct Parts {
    new: Blocks,
    reservations: Vec<Reservation>,
    /// The existing blocks that stay.
    kept: BTreeSet<u32>,
    /// The chunk's version and digest when the first of them was chosen.
    kept_of: Option<(ChunkVersion, u64)>,
    /// Where the next part may begin, in bytes.
    next: u32,
    digest: u64,
    /// The limit on all blocks, set once the replacement has used the overwrite reserve.
    most_blocks: Option<usize>,
}

impl Parts {
    /// The end of a part, in bytes, if the part may come next.
    fn end_of(&self, offset: u32, len: usize) -> Result<u32, StoreError> {
        let end = u64::from(offset) + len as u64;
        let fits = offset.is_multiple_of(BLOCK_BYTES) && offset >= self.next && end <= MAX_CHUNK_BYTES.into();
        if fits { Ok(end as u32) } else { Err(StoreError::Range) }
    }

    fn blocks(&self) -> usize {
        self.new.slots.len() + self.kept.len()
    }

    /// Adds the next block to the digest.
    fn count(&mut self, block: u32, checksum: u32) {
        self.digest = self.digest.wrapping_add(digest_of(block, checksum));
        self.next = (block + 1) * BLOCK_BYTES;
    }
}

impl<D: Disk, I: Index> Engine<D, I> {
    /// Runs one staging step on the parts in `staged`.
    pub(super) fn stage_more(
        &self,
        staged: &mut Staged,
        more: impl FnOnce(ChunkKey, &mut Parts) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        self.check()?;
        let mut parts: Parts = staged.take()?;
        let done = more(staged.key(), &mut parts);
        staged.put(parts.digest, parts);
        done
    }

    /// See [`crate::ChunkStore::stage`].
    pub(super) fn stage_part(
        &self,
        key: ChunkKey,
        parts: &mut Parts,
        offset: u32,
        data: &[u8],
    ) -> Result<(), StoreError> {
        if data.is_empty() {
            return Ok(());
        }
        parts.end_of(offset, data.len())?;
        let mut bytes = Aligned::any(data.len().next_multiple_of(BLOCK));
        bytes[..data.len()].copy_from_slice(data);
        bytes[data.len()..].fill(0);
        let small = data.len() < self.limits.small_bytes as usize && parts.new.deferred.len() < MAX_DEFERRED;
        let reservation = self.reserve_for_part(
            key,
            parts,
            bytes.len() / BLOCK,
            if small { Fit::Next } else { Fit::Best },
        )?;
        let mut new = Blocks::default();
        self.place_blocks(offset / BLOCK_BYTES, bytes, reservation.runs(), small, &mut new)?;
        for (block, slot) in new.slots.iter().filter_map(|&(block, slot)| Some((block, slot?))) {
            parts.count(block, slot.checksum);
        }
        parts.new.append(new);
        parts.reservations.push(reservation);
        add(&self.counters.payload_bytes, data.len() as u64);
        Ok(())
    }

    /// Reserves blocks. A full store uses its overwrite reserve, as long as the chunk does not grow.
    fn reserve_for_part(
        &self,
        key: ChunkKey,
        parts: &mut Parts,
        blocks: usize,
        fit: Fit,
    ) -> Result<Reservation, StoreError> {
        match self.reserve(blocks as u64, Need::Data, fit) {
            Err(StoreError::NoSpace) => {}
            reservation => return reservation,
        }
        let most = parts.most_blocks.map_or_else(|| self.own_blocks(key), Ok)?;
        if parts.blocks() + blocks > most || (parts.new.slots.len() + blocks) as u64 > self.spare_blocks() {
            return Err(StoreError::NoSpace);
        }
        parts.most_blocks = Some(most);
        self.reserve(blocks as u64, Need::Overwrite, fit)
    }

    /// The number of blocks that replacing the whole chunk frees.
    fn own_blocks(&self, key: ChunkKey) -> Result<usize, StoreError> {
        let _shared = self.read_lock(key);
        let slots = self.all_slots(key)?;
        let blocks = self.blocks.lock();
        Ok(slots.iter().filter(|(_, slot)| !blocks.is_shared(slot.position)).count())
    }

    /// See [`crate::ChunkStore::stage_existing`].
    pub(super) fn keep_part(&self, key: ChunkKey, parts: &mut Parts, part: Extent) -> Result<(), StoreError> {
        if part.len == 0 {
            return Ok(());
        }
        let end = parts.end_of(part.offset, part.len as usize)?;
        let (mut block, last) = (part.offset / BLOCK_BYTES, (end - 1) / BLOCK_BYTES);
        let shared = self.read_lock(key);
        let header = self.header_of(key)?;
        let (version, _) = *parts.kept_of.get_or_insert(state_of(header));
        let mut slots = self.slots(key, block, last)?;
        // The last block must have zeros after the chunk's new end.
        let is_cut = !end.is_multiple_of(BLOCK_BYTES) && header.is_some_and(|header| header.len > end);
        let cut = slots.pop_if(|_| is_cut).map(|_| self.block_or_zeros(key, version, last)).transpose()?;
        drop(shared);
        let runs = slots.chunk_by(|a, b| a.is_some() == b.is_some());
        for run in runs.flat_map(|run| run.chunks(MAX_IO_BYTES as usize / BLOCK)) {
            if run[0].is_none() {
                self.stage_part(key, parts, block * BLOCK_BYTES, &vec![0; run.len() * BLOCK])?;
            }
            for (block, slot) in (block..).zip(run.iter().flatten()) {
                parts.kept.insert(block);
                parts.count(block, slot.checksum);
            }
            block += run.len() as u32;
        }
        if let Some(bytes) = cut {
            self.stage_part(key, parts, last * BLOCK_BYTES, &bytes[..end as usize % BLOCK])?;
        }
        if parts.most_blocks.is_some_and(|most| parts.blocks() > most) {
            Err(StoreError::NoSpace)
        } else {
            Ok(())
        }
    }

    /// See [`crate::ChunkStore::stage_lost`]. It stores zeros under the original checksum.
    pub(super) fn stage_lost_block(
        &self,
        key: ChunkKey,
        parts: &mut Parts,
        lost: LostBlock,
    ) -> Result<(), StoreError> {
        let offset = lost.block.checked_mul(BLOCK_BYTES).ok_or(StoreError::Range)?;
        let (digest, deferred) = (parts.digest, parts.new.deferred.len());
        self.stage_part(key, parts, offset, &[0; BLOCK])?;
        // Recovery skips a journalled block that fails its checksum, so this one goes directly to the data files.
        self.write_sorted(&parts.new.deferred.split_off(deferred))?;
        parts.new.direct = true;
        if let Some((_, Some(slot))) = parts.new.slots.last_mut() {
            slot.checksum = lost.checksum;
        }
        parts.digest = digest;
        parts.count(lost.block, lost.checksum);
        Ok(())
    }

    /// See [`crate::ChunkStore::switch`].
    pub(super) fn switch_to(
        &self,
        key: ChunkKey,
        chain: ChainId,
        version: ChunkVersion,
        len: u32,
        (parts, mask): (Parts, &Mask),
    ) -> Result<(), StoreError> {
        let Parts { mut new, reservations, kept, kept_of, next, .. } = parts;
        if len > MAX_CHUNK_BYTES
            || next > len.next_multiple_of(BLOCK_BYTES)
            || !mask.fits(len)
            || version.0 == 0
        {
            return Err(StoreError::Range);
        }
        let _exclusive = self.write_lock(key);
        let found = self.header_of(key)?;
        if kept_of.is_some_and(|then| then != state_of(found)) {
            return Err(StoreError::Version(state_of(found).0));
        }
        let mut gone = self.all_slots(key)?;
        gone.retain(|(block, _)| {
            !kept.contains(block) && new.slots.binary_search_by_key(block, |slot| slot.0).is_err()
        });
        new.slots.extend(gone.into_iter().map(|(block, _)| (block, None)));
        new.slots.sort_by_key(|(block, _)| *block);
        new.mask = self.mask_changes(key, mask)?;
        let (blocks, digest) = found.map_or((0, 0), |header| (header.blocks, header.digest));
        let header = Header { chain, version, len, blocks, digest, delta_blocks: 0, writer: None };
        self.edit(key, header, new, found.is_none())?;
        reservations.into_iter().for_each(Reservation::keep);
        if found.is_none() {
            self.hints.mark_new(key.ino);
        }
        Ok(())
    }
}

fn state_of(chunk: Option<Header>) -> (ChunkVersion, u64) {
    chunk.map(|header| (header.version, header.digest)).unwrap_or_default()
}
