//! The second step of a write: it updates the overlay. The caller holds the chunk's stripe for writing.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use wire::chunk::ChunkKey;
use wire::id::ChunkVersion;

use super::Engine;
use super::overlay::Generation;
use crate::StoreError;
use crate::blocks::reservation::push_block;
use crate::disk::Disk;
use crate::index::Index;
use crate::index::record::{GROUP_BLOCKS, Group, Header, Slot, digest_of};

/// The new blocks of a write.
#[derive(Debug, Default)]
pub struct Blocks {
    /// Blocks that change, in order; `None` becomes a hole.
    pub slots: Vec<(u32, Option<Slot>)>,
    /// Words of the mask that change, in order, with the numbers of their groups.
    pub mask: Vec<(u32, u16)>,
    /// The bytes of the deferred blocks, by position.
    pub deferred: Vec<(u64, Bytes)>,
    /// Whether any of it is in the data files already.
    pub direct: bool,
    /// Bytes of data.
    pub written_bytes: u64,
}

impl Blocks {
    /// Appends blocks that lie after these.
    pub fn append(&mut self, more: Blocks) {
        self.slots.extend(more.slots);
        self.mask.extend(more.mask);
        self.deferred.extend(more.deferred);
        self.direct |= more.direct;
        self.written_bytes += more.written_bytes;
    }
}

/// A chunk's groups after a write.
struct Edited {
    groups: Vec<(u32, Group)>,
    /// The positions that the chunk no longer uses.
    left: Vec<u64>,
}

impl<D: Disk, I: Index> Engine<D, I> {
    /// Applies `blocks` to `header` and to copies of the affected groups.
    fn point(&self, key: ChunkKey, header: &mut Header, blocks: &Blocks) -> Result<Edited, StoreError> {
        let mut edited = Edited { groups: Vec::new(), left: Vec::new() };
        let before = header.blocks;
        for &(block, new) in &blocks.slots {
            let number = block / GROUP_BLOCKS;
            if edited.groups.last().is_none_or(|(last, _)| *last != number) {
                let mut group = self.group_of(key, number)?;
                group.hash = None;
                edited.groups.push((number, group));
            }
            let Some((_, group)) = edited.groups.last_mut() else { continue };
            group.shared &= !(1 << (block % GROUP_BLOCKS));
            let slot = &mut group.slots[(block % GROUP_BLOCKS) as usize];
            if let Some(old) = std::mem::replace(slot, new) {
                edited.left.push(old.position);
                header.blocks -= 1;
                header.digest = header.digest.wrapping_sub(digest_of(block, old.checksum));
            }
            if let Some(new) = new {
                header.blocks += 1;
                header.digest = header.digest.wrapping_add(digest_of(block, new.checksum));
            }
        }
        for &(number, mask) in &blocks.mask {
            let at = edited.groups.partition_point(|(other, _)| *other < number);
            if edited.groups.get(at).is_none_or(|(other, _)| *other != number) {
                edited.groups.insert(at, (number, self.group_of(key, number)?));
            }
            edited.groups[at].1.set_mask(number, mask, header);
        }
        header.delta_blocks = header.blocks as i32 - before as i32;
        Ok(edited)
    }

    /// Removes one owner from these positions. A block that nothing durable points to becomes free at once.
    fn release_blocks(&self, active: &mut Generation, left: impl IntoIterator<Item = u64>) {
        let mut deferred = self.deferred.lock();
        let mut blocks = self.blocks.lock();
        for position in left {
            if active.fresh.contains_key(&position) && !blocks.is_shared(position) {
                active.fresh.remove(&position);
                blocks.release(crate::blocks::allocator::Run::one(position), &mut |block| {
                    self.forget_freed(&mut deferred, block);
                });
            } else {
                push_block(&mut active.freed, position);
            }
        }
    }

    /// Enters the blocks of a change into the active generation.
    fn add_blocks(&self, active: &mut Generation, key: ChunkKey, blocks: Blocks) {
        let mut deferred = self.deferred.lock();
        for (position, bytes) in blocks.deferred {
            deferred.insert(position, bytes);
        }
        let new =
            blocks.slots.iter().filter_map(|(block, slot)| slot.map(|slot| (slot.position, (key, *block))));
        active.fresh.extend(new);
        active.direct |= blocks.direct;
        active.written_bytes += blocks.written_bytes;
    }

    /// Replaces some blocks of a chunk. `header` must have the block count and digest from before the write.
    pub(super) fn edit(
        &self,
        key: ChunkKey,
        mut header: Header,
        blocks: Blocks,
        new: bool,
    ) -> Result<Header, StoreError> {
        let delta = header.delta_blocks;
        let edited = self.point(key, &mut header, &blocks)?;
        if blocks.slots.is_empty() {
            header.delta_blocks = delta;
        }
        let mut overlay = self.overlay.lock();
        overlay.active.put(key, Some(header), false, edited.groups);
        self.add_blocks(&mut overlay.active, key, blocks);
        self.release_blocks(&mut overlay.active, edited.left);
        if new {
            self.chunks.fetch_add(1, Ordering::Relaxed);
        }
        Ok(header)
    }

    /// Sets the header and some groups of a chunk, which releases the blocks at `released`.
    pub(super) fn set_groups(
        &self,
        key: ChunkKey,
        header: Header,
        groups: Vec<(u32, Group)>,
        released: Vec<u64>,
        new: bool,
    ) {
        let mut overlay = self.overlay.lock();
        overlay.active.put(key, Some(header), false, groups);
        self.release_blocks(&mut overlay.active, released);
        if new {
            self.chunks.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Removes a chunk that exists.
    pub(super) fn remove_chunk(&self, key: ChunkKey) -> Result<(), StoreError> {
        let slots = self.all_slots(key)?;
        let mut overlay = self.overlay.lock();
        overlay.active.put(key, None, true, []);
        self.release_blocks(&mut overlay.active, slots.into_iter().map(|(_, slot)| slot.position));
        self.chunks.fetch_sub(1, Ordering::Relaxed);
        Ok(())
    }

    /// The header of a chunk that is about to go from version `base` to version `to`.
    pub(super) fn header_to_replace(
        &self,
        key: ChunkKey,
        base: ChunkVersion,
        to: ChunkVersion,
    ) -> Result<Option<Header>, StoreError> {
        let found = self.header_of(key)?;
        let version = found.map_or(ChunkVersion(0), |h| h.version);
        if version != base {
            return Err(StoreError::Version(version));
        }
        if to <= base { Err(StoreError::Range) } else { Ok(found) }
    }

    /// Stores computed hashes, for those groups that have not changed since.
    pub(super) fn learn_hashes(
        &self,
        key: ChunkKey,
        header: Header,
        known: Vec<(u32, Group)>,
    ) -> Result<(), StoreError> {
        if known.is_empty() || self.header_of(key)? != Some(header) {
            return Ok(());
        }
        let mut groups = Vec::new();
        for (number, group) in known {
            if self.group_of(key, number)?.slots == group.slots {
                groups.push((number, group));
            }
        }
        self.overlay.lock().active.put(key, Some(header), false, groups);
        Ok(())
    }
}
