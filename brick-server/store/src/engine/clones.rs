//! Clones: a range of a chunk points to the blocks of another chunk. A later write to either chunk goes to fresh blocks.
//!
//! Only the clone's groups mark the blocks as shared. The source's records do not change.
//!
//! A merge is a clone of the blocks that a higher [layer](wire::layer) covers. Its source is deleted soon afterwards, so
//! the destination replaces it in the owner table (`merged_blocks_belong_to_the_lower_layer`).

use std::ops::Range;

use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::id::ChunkVersion;

use super::Engine;
use super::layers::bits_in;
use crate::StoreError;
use crate::blocks::reservation::push_block;
use crate::disk::Disk;
use crate::index::Index;
use crate::index::pieces::PIECE_BYTES;
use crate::index::record::{GROUP_BLOCKS, Group, Header, Slot, digest_of};
use crate::owners::Owner;

/// The engine's content of a [`crate::Prepared`] for a clone or a merge.
#[derive(Debug)]
pub(super) struct PreparedClone {
    pub(super) from: ChunkKey,
    pub(super) key: ChunkKey,
    pub(super) base: ChunkVersion,
    /// The numbers of the blocks, in both chunks.
    pub(super) blocks: Range<u32>,
    pub(super) selection: Selection,
}

/// Which blocks of the range the destination takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Selection {
    /// A clone takes all of them. Its mask stays.
    All,
    /// A merge takes those that the source covers.
    Covered { takes_mask: bool },
}

/// The destination of a clone while its groups are replaced.
struct Destination {
    header: Header,
    /// The blocks that it gains, each with its number in the chunk.
    gained: Vec<(u32, Slot)>,
    /// The blocks that it releases.
    released: Vec<u64>,
}

impl Destination {
    /// Replaces the slots of `group` that have a bit in `bits` with those of `source`.
    fn replace(&mut self, number: u32, group: &mut Group, source: &Group, bits: u16) {
        group.hash = source.hash.filter(|_| bits == u16::MAX);
        for (at, block) in (0..GROUP_BLOCKS as usize).zip(number * GROUP_BLOCKS..) {
            if bits & 1 << at == 0 {
                continue;
            }
            group.shared &= !(1 << at);
            if let Some(old) = std::mem::replace(&mut group.slots[at], source.slots[at]) {
                self.released.push(old.position);
                self.header.blocks -= 1;
                self.header.digest = self.header.digest.wrapping_sub(digest_of(block, old.checksum));
            }
            if let Some(new) = source.slots[at] {
                group.shared |= 1 << at;
                self.gained.push((block, new));
                self.header.blocks += 1;
                self.header.digest = self.header.digest.wrapping_add(digest_of(block, new.checksum));
            }
        }
    }
}

impl<D: Disk, I: Index> Engine<D, I> {
    /// Gives a range of a chunk the present content of its source. `empty` is the new header without any content.
    pub(super) fn clone_chunk(&self, clone: PreparedClone, empty: Header) -> Result<Header, StoreError> {
        let PreparedClone { from, key, base, blocks, selection } = clone;
        // The lower stripe is locked first. Both keys can fall on one stripe.
        let (a, b) = (Self::stripe_of(from), Self::stripe_of(key));
        let _first = self.lock_stripe(a.min(b));
        let _second = (a != b).then(|| self.lock_stripe(a.max(b)));
        let found = self.header_to_replace(key, base, empty.version)?;
        let (before, source) = (found.unwrap_or(empty), self.header_of(from)?.unwrap_or(empty));
        let source_end = source.len.min(blocks.end * BLOCK_BYTES);
        let len =
            if source_end > blocks.start * BLOCK_BYTES { before.len.max(source_end) } else { before.len };

        let numbers =
            blocks.start / GROUP_BLOCKS..blocks.end.div_ceil(GROUP_BLOCKS).min(len.div_ceil(PIECE_BYTES));
        let (ours, theirs) =
            (self.groups_in(key, &before, &numbers)?, self.groups_in(from, &source, &numbers)?);
        let (mut ours, mut theirs) = (ours.iter().peekable(), theirs.iter().peekable());
        let header = Header { len, blocks: before.blocks, digest: before.digest, ..empty };
        let mut destination = Destination { header, gained: Vec::new(), released: Vec::new() };
        let (mut groups, hole) = (Vec::with_capacity(numbers.len()), Group::default());
        for number in numbers {
            let [old, new] = [&mut ours, &mut theirs].map(|side| side.next_if(|(at, _)| *at == number));
            let source = new.map_or(&hole, |(_, group)| group);
            let bits = if selection == Selection::All { bits_in(number, &blocks) } else { source.covered() };
            if old.or(new).is_some() && bits != 0 {
                let mut group = old.map_or(hole, |(_, group)| *group);
                destination.replace(number, &mut group, source, bits);
                if selection == (Selection::Covered { takes_mask: true }) {
                    let mask = group.mask | source.mask;
                    group.set_mask(number, mask, &mut destination.header);
                }
                groups.push((number, group));
            }
        }

        let Destination { mut header, gained, released } = destination;
        header.delta_blocks = header.blocks as i32 - before.blocks as i32;
        self.share(&gained);
        if selection != Selection::All {
            self.set_owner(key, &header, &gained);
        }
        self.set_groups(key, header, groups, released, found.is_none());
        // A merge makes the destination the top layer of its file.
        if found.is_none() || selection != Selection::All {
            self.hints.mark_new(key.ino);
        }
        Ok(header)
    }

    /// Adds one owner to each block.
    fn share(&self, gained: &[(u32, Slot)]) {
        let mut runs = Vec::new();
        gained.iter().for_each(|(_, slot)| push_block(&mut runs, slot.position));
        let mut owners = self.blocks.lock();
        runs.into_iter().for_each(|run| owners.share(run));
    }

    /// Enters a chunk into the owner table for these blocks.
    fn set_owner(&self, key: ChunkKey, header: &Header, gained: &[(u32, Slot)]) {
        let (version, len) = (header.version.0, header.len);
        self.pending_owners.lock().extend(gained.iter().map(|&(block, Slot { position, checksum })| {
            (position, Owner { key, block: block as u16, version, len, checksum })
        }));
    }

    /// The groups of a chunk that have these numbers and are not empty, in order.
    fn groups_in(
        &self,
        key: ChunkKey,
        header: &Header,
        numbers: &Range<u32>,
    ) -> Result<Vec<(u32, Group)>, StoreError> {
        let count = header.len.div_ceil(PIECE_BYTES);
        let numbers = numbers.start..numbers.end.min(count);
        // One scan of the chunk is cheaper than a lookup for each of most of its groups.
        let mut groups = if 2 * numbers.len() > count as usize {
            self.groups_of(key)?
        } else {
            numbers
                .clone()
                .map(|number| Ok((number, self.group_of(key, number)?)))
                .collect::<Result<_, StoreError>>()?
        };
        groups.retain(|(number, group)| numbers.contains(number) && !group.is_empty());
        Ok(groups)
    }
}
