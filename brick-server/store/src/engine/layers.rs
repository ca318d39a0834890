//! Chunks as [layers](wire::layer): their masks, and the writes that complete a block with inherited bytes.
//!
//! 1. A chunk's mask has only blocks that begin before the chunk's end.
//! 2. An overlay uses its inherited bytes only in a block that the chunk does not cover yet.
//!
//! `layers_match_the_model` checks both.

use std::ops::Range;

use wire::brick::{Mask, Overlay, OverlayPayload};
use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::id::ChunkVersion;

use super::Engine;
use super::prepare::Edit;
use super::space::Need;
use crate::disk::aligned::Aligned;
use crate::disk::{BLOCK, Disk};
use crate::index::Index;
use crate::index::record::{GROUP_BLOCKS, Group, Header};
use crate::{Cover, StoreError};

/// The numbers of the groups that hold these blocks.
pub(super) fn groups_with(blocks: &Range<u32>) -> Range<u32> {
    blocks.start / GROUP_BLOCKS..blocks.end.div_ceil(GROUP_BLOCKS)
}

/// A bit for each block of group `number` that lies in `blocks`.
pub(super) fn bits_in(number: u32, blocks: &Range<u32>) -> u16 {
    let below = |block: u32| (1u32 << block.saturating_sub(number * GROUP_BLOCKS).min(GROUP_BLOCKS)) - 1;
    (below(blocks.end) & !below(blocks.start)) as u16
}

/// See [`crate::ChunkStore::cover`]. `group` looks up a group by its number.
pub(super) fn cover_in<E>(
    header: Option<Header>,
    blocks: Range<u32>,
    group: impl Fn(u32) -> Result<Group, E>,
) -> Result<Vec<Cover>, E> {
    let blocks = blocks.start..blocks.end.min(header.map_or(0, |header| header.len.div_ceil(BLOCK_BYTES)));
    let mut covers = Vec::with_capacity(blocks.len());
    if blocks.is_empty() {
        return Ok(covers);
    }
    for number in groups_with(&blocks) {
        let (group, wanted) = (group(number)?, bits_in(number, &blocks));
        let slots = group.slots.iter().enumerate().filter(|(at, _)| wanted & 1 << at != 0);
        covers.extend(slots.map(|(at, slot)| match slot {
            Some(_) => Cover::Data,
            None if group.mask & 1 << at != 0 => Cover::Hole,
            None => Cover::Clear,
        }));
    }
    Ok(covers)
}

/// The caller holds the chunk's stripe.
impl<D: Disk, I: Index> Engine<D, I> {
    /// See [`crate::ChunkStore::mask`].
    pub(super) fn mask_of(&self, key: ChunkKey) -> Result<Mask, StoreError> {
        let mut mask = Mask::default();
        self.groups_of(key)?.iter().for_each(|(number, group)| mask.add_word(*number, group.mask));
        Ok(mask)
    }

    /// The words that turn the chunk's mask into `wanted`, in order.
    pub(super) fn mask_changes(&self, key: ChunkKey, wanted: &Mask) -> Result<Vec<(u32, u16)>, StoreError> {
        let present = self.mask_of(key)?;
        let cleared =
            present.words().filter(|(number, _)| wanted.word(*number) == 0).map(|(number, _)| (number, 0));
        let set = wanted.words().filter(|(number, bits)| present.word(*number) != *bits);
        let mut changes: Vec<_> = cleared.chain(set).collect();
        changes.sort_unstable();
        Ok(changes)
    }

    /// Prepares an overlay. `chunk_len` is the chunk's present length.
    pub(super) fn prepare_overlay(
        &self,
        (key, base, chunk_len): (ChunkKey, ChunkVersion, u32),
        overlay: Overlay,
        payload: &[u8],
    ) -> Result<Edit, StoreError> {
        let OverlayPayload { before, after, .. } = overlay.split(payload).ok_or(StoreError::Range)?;
        let blocks = overlay.blocks();
        let edges = [blocks.start, blocks.end - 1];
        // Rule 2.
        let unused = |bytes: &[u8], block: u32| -> Result<usize, StoreError> {
            let group = self.group_of(key, block / GROUP_BLOCKS)?;
            Ok(if group.covered() & 1 << (block % GROUP_BLOCKS) == 0 { 0 } else { bytes.len() })
        };
        let (unused_before, unused_after) = (unused(before, edges[0])?, unused(after, edges[1])?);
        let (before, after) = (&before[unused_before..], &after[unused_after..]);
        let mut edit = if overlay.is_hole {
            let mut edit =
                self.prepare_punch(key, base, overlay.offset.min(chunk_len), overlay.end().min(chunk_len))?;
            self.inherit_edges(&mut edit, overlay, [before, after])?;
            edit
        } else {
            let used = &payload[unused_before..payload.len() - unused_after];
            self.prepare_write(key, base, overlay.offset - before.len() as u32, used)?
        };
        edit.end = overlay.end() + after.len() as u32;
        for number in groups_with(&blocks) {
            edit.blocks.mask.push((number, self.group_of(key, number)?.mask | bits_in(number, &blocks)));
        }
        Ok(edit)
    }

    /// Adds the inherited bytes around a hole to its punch. They lie in blocks that have no data yet.
    fn inherit_edges(
        &self,
        edit: &mut Edit,
        hole: Overlay,
        [before, after]: [&[u8]; 2],
    ) -> Result<(), StoreError> {
        let blocks = hole.blocks();
        let (first, last) = (blocks.start, blocks.end - 1);
        for block in [first].into_iter().chain((last != first).then_some(last)) {
            let mut bytes = Aligned::zeros(BLOCK);
            if block == first {
                bytes[..before.len()].copy_from_slice(before);
            }
            if block == last {
                bytes[hole.end() as usize % BLOCK..][..after.len()].copy_from_slice(after);
            }
            if bytes.iter().any(|byte| *byte != 0) {
                edit.reservation.join(self.place_block(block, bytes, Need::Data, &mut edit.blocks)?);
            }
        }
        edit.blocks.slots.sort_by_key(|(block, _)| *block);
        Ok(())
    }
}
