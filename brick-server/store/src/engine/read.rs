//! Reads of a range of a chunk: with a blocking call, or in steps through the disk's [ring](crate::ReadRing).
//!
//! A blocking read holds the chunk's stripe, so none of its blocks can become free. A read through the ring holds no
//! lock while it waits.
//!
//! 1. It returns bytes only if no chunk of its stripe has changed since the lookup, and all blocks match their checksums
//!    (`brick-server`: `chunk_that_changes_during_a_read_is_read_again`, `corrupt_block_is_reported`).

use std::ops::Range;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use wire::brick::LostBlock;
use wire::chunk::ChunkKey;
use wire::id::ChunkVersion;

use super::layers::{bits_in, cover_in, groups_with};
use super::{Engine, corrupt_slots, slots_in};
use crate::chunk_store::{Lookup, PlannedRead};
use crate::counters::add;
use crate::disk::aligned::Aligned;
use crate::disk::{BLOCK, Disk};
use crate::index::record::{Group, Header, Slot};
use crate::index::{Index, IndexChange};
use crate::mutex::lock;
use crate::{Cover, ReadBytes, StoreError};

const BLOCK_U32: u32 = BLOCK as u32;

/// The part of a range that a chunk has.
struct Span {
    version: ChunkVersion,
    /// Its blocks. There are none beyond the end of the chunk.
    blocks: Range<u32>,
    /// Its bytes within those blocks.
    bytes: Range<usize>,
}

impl Span {
    fn of(header: Option<Header>, offset: u32, len: u32) -> Span {
        let (version, chunk_len) = header.map_or((ChunkVersion(0), 0), |header| (header.version, header.len));
        let end = offset.saturating_add(len).min(chunk_len);
        if offset >= end {
            return Span { version, blocks: 0..0, bytes: 0..0 };
        }
        let blocks = offset / BLOCK_U32..end.div_ceil(BLOCK_U32);
        let start = blocks.start * BLOCK_U32;
        Span { version, blocks, bytes: (offset - start) as usize..(end - start) as usize }
    }

    fn cut_from(self, blocks: Aligned) -> ReadBytes {
        ReadBytes { version: self.version, data: Bytes::from_owner(blocks).slice(self.bytes) }
    }
}

/// What [`Engine::finish`] needs to know of a planned read.
struct Plan {
    span: Span,
    slots: Vec<Option<Slot>>,
    stripe: usize,
    /// The stripe's count of changes at the lookup.
    changes: u64,
}

impl<D: Disk, I: Index> Engine<D, I> {
    /// Reads a range, with zeros for corrupt blocks, and lists those blocks.
    pub(super) fn read_verified(
        &self,
        key: ChunkKey,
        offset: u32,
        len: u32,
    ) -> Result<(ReadBytes, Vec<LostBlock>), StoreError> {
        self.check()?;
        let _shared = self.read_lock(key);
        let span = Span::of(self.header_of(key)?, offset, len);
        let slots = slots_in(span.blocks.clone(), |number| self.group_of(key, number))?;
        let mut bytes = Aligned::any(slots.len() * BLOCK);
        let mut lost = Vec::new();
        for at in self.read_slots(&slots, &mut bytes)? {
            bytes[at * BLOCK..(at + 1) * BLOCK].fill(0);
            let block = span.blocks.start + at as u32;
            lost.extend(slots[at].map(|slot| LostBlock { block, checksum: slot.checksum }));
        }
        Ok((span.cut_from(bytes), lost))
    }

    /// See [`crate::ChunkStore::plan_read`].
    pub(super) fn plan(&self, key: ChunkKey, (offset, len): (u32, u32), how: Lookup) -> Option<PlannedRead> {
        self.check().ok()?;
        let stripe = Self::stripe_of(key);
        let _shared = match how {
            Lookup::InMemory => self.stripes[stripe].lock.try_read().ok()?,
            Lookup::Blocking => self.read_lock(key),
        };
        let changes = self.stripes[stripe].changes.load(Ordering::SeqCst);
        let header = match how {
            Lookup::InMemory => self.cached_header(key)?,
            Lookup::Blocking => self.header_of(key).ok()?,
        };
        let span = Span::of(header, offset, len);
        let group = |number| match how {
            Lookup::InMemory => self.cached_group(key, number).ok_or(()),
            Lookup::Blocking => self.group_of(key, number).map_err(drop),
        };
        let slots = slots_in(span.blocks.clone(), group).ok()?;
        let mut buffer = Aligned::any(slots.len() * BLOCK);
        let runs = self.fill_from_memory(&slots, &mut buffer);
        let transfers = self.disk.locate(&runs)?;
        add(&self.counters.read_bytes, runs.iter().map(|(_, range)| range.len() as u64).sum());
        Some(PlannedRead { buffer, transfers, plan: Box::new(Plan { span, slots, stripe, changes }) })
    }

    /// See [`crate::ChunkStore::finish_read`].
    pub(super) fn finish(&self, read: PlannedRead) -> Option<ReadBytes> {
        let Plan { span, slots, stripe, changes } = *read.plan.downcast().ok()?;
        self.check().ok()?;
        let is_unchanged = self.stripes[stripe].changes.load(Ordering::SeqCst) == changes;
        (is_unchanged && corrupt_slots(&slots, &read.buffer).is_empty()).then(|| span.cut_from(read.buffer))
    }

    /// [`crate::ChunkStore::cover`], or `None` if that would block.
    pub(super) fn cached_cover(&self, key: ChunkKey, blocks: Range<u32>) -> Option<Vec<Cover>> {
        let _shared = self.stripes[Self::stripe_of(key)].lock.try_read().ok()?;
        // A small read passes most layers. Their headers would double its lookups.
        let groups = groups_with(&blocks);
        let is_clear = |group: Group| group.covered() & bits_in(groups.start, &blocks) == 0;
        if groups.len() == 1 && self.cached_group(key, groups.start).is_some_and(is_clear) {
            return Some(Vec::new());
        }
        cover_in(self.cached_header(key)?, blocks, |number| self.cached_group(key, number).ok_or(())).ok()
    }

    /// [`Engine::header_of`], or `None` if that needs the disk.
    fn cached_header(&self, key: ChunkKey) -> Option<Option<Header>> {
        let known = lock(&self.overlay).header(key);
        known.or_else(|| match self.index.cached(key, None)? {
            IndexChange::Header(_, header) => Some(header),
            _ => None,
        })
    }

    /// [`Engine::group_of`], or `None` if that needs the disk.
    fn cached_group(&self, key: ChunkKey, number: u32) -> Option<Group> {
        let known = lock(&self.overlay).group(key, number);
        known.or_else(|| match self.index.cached(key, Some(number))? {
            IndexChange::Group(_, _, group) => Some(group),
            _ => None,
        })
    }
}
