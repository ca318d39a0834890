//! The engine's implementation of [`ChunkStore`].

use std::ops::Range;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use std::time::Duration;
use wire::brick::{Extent, LostBlock, Mask, WriteOp, WriterId};
use wire::chunk::ChunkKey;
use wire::id::{ChainId, ChunkVersion, Ino};

use super::Engine;
use super::layers::{bits_in, cover_in};
use super::prepare::{Edit, PreparedChange};
use super::publish::Blocks;
use super::read::Source;
use super::space::Need;
use crate::disk::aligned::Aligned;
use crate::disk::{BLOCK, Disk, ServiceTime};
use crate::index::Index;
use crate::index::pieces::PieceDigest;
use crate::index::record::{GROUP_BLOCKS, Header};
use crate::{
    ChunkStore, Cover, Lookup, PathRewrite, PlannedRead, Prepared, Pressure, ReadBytes, ReadRing, Staged,
    StoreCounters, StoreError, TRUNCATION_STEP, Truncated, Usage, checksum,
};

const BLOCK_U32: u32 = BLOCK as u32;

impl<D: Disk, I: Index> Engine<D, I> {
    /// Shortens a chunk. `last_block` gives the block in which it then ends, or `None` if that is lost.
    fn shorten(
        &self,
        key: ChunkKey,
        len: u32,
        last_block: impl FnOnce(ChunkVersion) -> Result<Option<Aligned>, StoreError>,
    ) -> Result<Option<Truncated>, StoreError> {
        self.check()?;
        let _exclusive = self.write_lock(key);
        let Some(before) = self.header_of(key)?.filter(|h| h.len > len) else { return Ok(None) };
        let mut blocks = Blocks::default();
        let mut reservation = None;
        let kept = len.div_ceil(BLOCK_U32);
        let inside = len % BLOCK_U32;
        if inside > 0 && self.slots(key, kept - 1, kept - 1)?.first().is_some_and(Option::is_some) {
            let found = last_block(before.version)?;
            let is_lost = found.is_none();
            let mut bytes = found.unwrap_or_else(|| Aligned::zeros(BLOCK));
            bytes[inside as usize..].fill(0);
            reservation = Some(self.place_block(kept - 1, bytes, Need::Shrink, &mut blocks)?);
            if is_lost && let Some((_, Some(slot))) = blocks.slots.last_mut() {
                // Every read of the block fails, and all replicas that have lost it get the same digest.
                slot.checksum = !slot.checksum;
            }
        }
        for (number, group) in self.groups_of(key)? {
            let slots = (number * GROUP_BLOCKS..).zip(group.slots);
            let gone = slots.filter(|(block, slot)| *block >= kept && slot.is_some());
            blocks.slots.extend(gone.map(|(block, _)| (block, None)));
            let mask = group.mask & bits_in(number, &(0..kept));
            blocks.mask.extend((mask != group.mask).then_some((number, mask)));
        }
        let header = Header {
            version: ChunkVersion(before.version.0 + TRUNCATION_STEP),
            len,
            delta_blocks: 0,
            ..before
        };
        let after = self.edit(key, header, blocks, false)?;
        if let Some(reservation) = reservation {
            reservation.keep();
        }
        Ok(Some(Truncated { before, freed_blocks: before.blocks - after.blocks }))
    }
}

impl<D: Disk, I: Index> ChunkStore for Engine<D, I> {
    fn chunk(&self, key: ChunkKey) -> Result<Option<Header>, StoreError> {
        self.check()?;
        let _shared = self.read_lock(key);
        self.header_of(key)
    }

    fn read(&self, key: ChunkKey, offset: u32, len: u32) -> Result<ReadBytes, StoreError> {
        self.read_intact(key, offset, len, Source::Disk)
    }

    fn read_cached(&self, key: ChunkKey, offset: u32, len: u32) -> Result<ReadBytes, StoreError> {
        self.read_intact(key, offset, len, Source::CacheFirst)
    }

    fn cache_next_read(&self, file: wire::id::Ino) {
        self.cache.forget_misses(file);
    }

    fn start_ring(&self) -> Option<ReadRing> {
        self.disk.start_ring()
    }

    fn plan_read(&self, key: ChunkKey, range: (u32, u32), how: Lookup) -> Option<PlannedRead> {
        self.plan(key, range, how)
    }

    fn finish_read(&self, read: PlannedRead) -> Option<ReadBytes> {
        self.finish(read)
    }

    fn read_lossy(
        &self,
        key: ChunkKey,
        offset: u32,
        len: u32,
    ) -> Result<(ReadBytes, Vec<LostBlock>), StoreError> {
        self.read_verified(key, offset, len, Source::Disk)
    }

    fn prepare(
        &self,
        key: ChunkKey,
        base: ChunkVersion,
        change: WriteOp,
        data: &Bytes,
    ) -> Result<Prepared, StoreError> {
        self.check()?;
        let _shared = self.read_lock(key);
        self.prepare_locked(key, base, change, data)
    }

    fn is_in_memory(&self, key: ChunkKey, bytes: Range<u32>) -> bool {
        self.is_resident(key, bytes)
    }

    fn publish(
        &self,
        prepared: Prepared,
        chain: ChainId,
        writer: Option<WriterId>,
        to: ChunkVersion,
    ) -> Result<Header, StoreError> {
        self.check()?;
        let empty = Header { chain, version: to, len: 0, blocks: 0, digest: 0, delta_blocks: 0, writer };
        let Edit { key, base, end, blocks, reservation } = match prepared.open()? {
            PreparedChange::Edit(edit) => edit,
            PreparedChange::Clone(clone) => return self.clone_chunk(clone, empty),
        };
        let _exclusive = self.write_lock(key);
        let found = self.header_to_replace(key, base, to)?;
        let mut header = found.unwrap_or(empty);
        header.chain = chain;
        header.version = to;
        header.len = header.len.max(end);
        header.writer = writer;
        header.delta_blocks = 0;
        let header = self.edit(key, header, blocks, found.is_none())?;
        reservation.keep();
        if found.is_none() {
            self.hints.mark_new(key.ino);
        }
        Ok(header)
    }

    fn stage(&self, staged: &mut Staged, offset: u32, data: &Bytes) -> Result<(), StoreError> {
        self.stage_more(staged, |key, parts| self.stage_part(key, parts, offset, data))
    }

    fn stage_existing(&self, staged: &mut Staged, part: Extent) -> Result<(), StoreError> {
        self.stage_more(staged, |key, parts| self.keep_part(key, parts, part))
    }

    fn stage_lost(&self, staged: &mut Staged, lost: LostBlock) -> Result<(), StoreError> {
        self.stage_more(staged, |key, parts| self.stage_lost_block(key, parts, lost))
    }

    fn switch(
        &self,
        key: ChunkKey,
        chain: ChainId,
        version: ChunkVersion,
        len: u32,
        mut staged: Staged,
    ) -> Result<(), StoreError> {
        self.check()?;
        let parts = staged.take()?;
        self.switch_to(key, chain, version, len, (parts, staged.mask()))
    }

    fn set_version(&self, key: ChunkKey, chain: ChainId, version: ChunkVersion) -> Result<(), StoreError> {
        self.check()?;
        let _exclusive = self.write_lock(key);
        let found = self.header_of(key)?;
        let empty = Header { chain, version, len: 0, blocks: 0, digest: 0, delta_blocks: 0, writer: None };
        let header = Header { chain, version, ..found.unwrap_or(empty) };
        self.edit(key, header, Blocks::default(), found.is_none()).map(drop)
    }

    fn remove(&self, key: ChunkKey, up_to: ChunkVersion) -> Result<Option<Truncated>, StoreError> {
        self.check()?;
        let _exclusive = self.write_lock(key);
        let Some(before) = self.header_of(key)?.filter(|h| h.version <= up_to) else { return Ok(None) };
        self.remove_chunk(key)?;
        Ok(Some(Truncated { before, freed_blocks: before.blocks }))
    }

    fn truncate(&self, key: ChunkKey, len: u32) -> Result<Option<Truncated>, StoreError> {
        self.shorten(key, len, |version| self.block_or_zeros(key, version, len / BLOCK_U32).map(Some))
    }

    fn truncate_corrupt(
        &self,
        key: ChunkKey,
        len: u32,
        kept: Option<&[u8]>,
    ) -> Result<Option<Truncated>, StoreError> {
        let padded = |kept: &[u8]| {
            let mut block = Aligned::zeros(BLOCK);
            block.iter_mut().zip(kept).for_each(|(to, from)| *to = *from);
            block
        };
        self.shorten(key, len, |_| Ok(kept.map(padded)))
    }

    fn repair(
        &self,
        key: ChunkKey,
        version: ChunkVersion,
        block: u32,
        data: &[u8],
    ) -> Result<bool, StoreError> {
        self.check()?;
        let _exclusive = self.write_lock(key);
        let Some(header) = self.header_of(key)?.filter(|h| h.version == version) else { return Ok(false) };
        let Some(Some(slot)) = self.slots(key, block, block)?.first().copied() else { return Ok(false) };
        let mut bytes = Aligned::zeros(BLOCK);
        let Some(place) = bytes.get_mut(..data.len()) else { return Ok(false) };
        place.copy_from_slice(data);
        if checksum::of(&bytes) != slot.checksum {
            return Ok(false);
        }
        let mut blocks = Blocks::default();
        let reservation = self.place_block(block, bytes, Need::Shrink, &mut blocks)?;
        let after = self.edit(key, header, blocks, false)?;
        debug_assert_eq!(after.digest, header.digest);
        reservation.keep();
        Ok(true)
    }

    fn list(
        &self,
        chain: Option<ChainId>,
        after: Option<ChunkKey>,
        max: usize,
    ) -> Result<(Vec<(ChunkKey, Header)>, bool), StoreError> {
        self.check()?;
        self.list_page(chain, after, max)
    }

    fn extents(&self, key: ChunkKey) -> Result<(Option<Header>, Vec<Extent>), StoreError> {
        self.check()?;
        let _shared = self.read_lock(key);
        let Some(header) = self.header_of(key)? else { return Ok((None, Vec::new())) };
        let mut out: Vec<Extent> = Vec::new();
        for (block, _) in self.all_slots(key)? {
            let offset = block * BLOCK_U32;
            let len = BLOCK_U32.min(header.len.saturating_sub(offset));
            match out.last_mut() {
                Some(last) if last.offset + last.len == offset => last.len += len,
                _ if len > 0 => out.push(Extent { offset, len }),
                _ => {}
            }
        }
        Ok((Some(header), out))
    }

    fn mask(&self, key: ChunkKey) -> Result<Mask, StoreError> {
        self.check()?;
        let _shared = self.read_lock(key);
        self.mask_of(key)
    }

    fn shared_blocks(&self, key: ChunkKey) -> Result<Vec<u32>, StoreError> {
        self.check()?;
        let _shared = self.read_lock(key);
        let slots = self.all_slots(key)?;
        let blocks = self.blocks.lock();
        Ok(slots
            .iter()
            .filter(|(_, slot)| blocks.is_shared(slot.position))
            .map(|(block, _)| *block)
            .collect())
    }

    fn cover(
        &self,
        key: ChunkKey,
        blocks: Range<u32>,
        how: Lookup,
    ) -> Result<Option<Vec<Cover>>, StoreError> {
        self.check()?;
        if how == Lookup::InMemory {
            return Ok(self.cached_cover(key, blocks));
        }
        let _shared = self.read_lock(key);
        cover_in(self.header_of(key)?, blocks, |number| self.group_of(key, number)).map(Some)
    }

    fn verify(&self, key: ChunkKey) -> Result<([u8; 32], u32), StoreError> {
        self.check()?;
        self.verify_all(key)
    }

    fn pieces(&self, key: ChunkKey) -> Result<(Option<Header>, Vec<PieceDigest>), StoreError> {
        self.check()?;
        self.all_pieces(key)
    }

    fn record_paths(&self, names: &[(Ino, Bytes)]) -> Result<(), StoreError> {
        self.check()?;
        self.hints.note(names).map_err(|e| self.disk_failed("recording file paths", &e))
    }

    fn new_inodes(&self, max: usize) -> Vec<Ino> {
        self.hints.new_inodes(max)
    }

    fn rewrite_paths(&self, step: PathRewrite<'_>) -> Result<(), StoreError> {
        self.check()?;
        self.hints.rewrite(step).map_err(|e| self.disk_failed("rewriting the file paths", &e))
    }

    fn records(&self) -> u64 {
        self.records.load(Ordering::Acquire)
    }

    fn counters(&self) -> StoreCounters {
        self.counters.read(self.index.written_bytes(), self.cache.bytes())
    }

    fn commit(&self) -> Result<(), StoreError> {
        self.group_commit.run(|| self.commit_all())
    }

    fn write_back(&self) -> Result<(), StoreError> {
        self.write_back_if_dirty()
    }

    fn close(&self) -> Result<(), StoreError> {
        self.commit()?;
        // A failure is logged, and loses nothing.
        if self.write_back().is_ok() {
            self.save_free_list();
        }
        Ok(())
    }

    fn is_fragmented(&self, key: ChunkKey) -> Result<bool, StoreError> {
        self.check()?;
        self.has_scattered_blocks(key)
    }

    fn defragment(&self, key: ChunkKey, offset: u32) -> Result<u64, StoreError> {
        self.check()?;
        self.move_together(key, offset)
    }

    fn service_time(&self) -> ServiceTime {
        self.disk.service_time()
    }

    fn pressure(&self) -> Pressure {
        self.pressure_now()
    }

    fn usage(&self) -> Usage {
        self.usage_now()
    }

    fn has_space(&self, bytes: u64) -> bool {
        self.has_free(bytes)
    }

    fn stalled_for(&self) -> Duration {
        self.disk.stalled_for()
    }

    fn failure(&self) -> Option<String> {
        Engine::failure(self)
    }

    fn fail(&self, why: String) {
        let _ = Engine::fail(self, why);
    }
}
