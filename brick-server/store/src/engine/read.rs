//! Reads of a range of a chunk: with a blocking call, or in steps through the disk's [ring](crate::ReadRing).
//!
//! A blocking read holds the chunk's stripe, so none of its blocks can become free. A read through the ring holds no
//! lock while it waits.
//!
//! 1. It returns bytes only if no chunk of its stripe has changed since the lookup, and all blocks match their checksums
//!    (`brick-server`: `chunk_that_changes_during_a_read_is_read_again`, `corrupt_block_is_reported`).
//! 2. It fills the [read cache](crate::cache) under the stripe, as a blocking read does.

use std::ops::Range;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use wire::brick::LostBlock;
use wire::chunk::ChunkKey;
use wire::id::ChunkVersion;

use super::layers::{bits_in, cover_in, groups_with};
use super::{Engine, slots_in};
use crate::cache::Admission;
use crate::chunk_store::{Lookup, PlannedRead};
use crate::counters::add;
use crate::disk::aligned::Aligned;
use crate::disk::gather::Piece;
use crate::disk::{BLOCK, Disk};
use crate::index::record::{Group, Header, Slot};
use crate::index::{Index, IndexChange};
use crate::{Cover, ReadBytes, StoreError};

const BLOCK_U32: u32 = BLOCK as u32;

/// Where a read takes its blocks from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Disk,
    /// The read cache. It gets the blocks that it lacks.
    CacheFirst,
}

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

/// The blocks of a read that the cache lacks.
struct Missed {
    runs: Vec<Piece>,
    admission: Admission,
}

/// What [`Engine::finish`] needs to know of a planned read.
struct Plan {
    span: Span,
    /// The slots that are not verified yet.
    slots: Vec<Option<Slot>>,
    missed: Missed,
    stripe: usize,
    /// The stripe's count of changes at the lookup.
    changes: u64,
}

/// Splits runs into single blocks.
fn blocks_of(runs: &[Piece]) -> impl Iterator<Item = Piece> {
    runs.iter().flat_map(|(offset, run)| {
        let places = run.clone().step_by(BLOCK).map(|at| at..at + BLOCK);
        (*offset..).step_by(BLOCK).zip(places)
    })
}

impl<D: Disk, I: Index> Engine<D, I> {
    /// Reads a range that must have no corrupt block.
    pub(super) fn read_intact(
        &self,
        key: ChunkKey,
        offset: u32,
        len: u32,
        source: Source,
    ) -> Result<ReadBytes, StoreError> {
        let (found, lost) = self.read_verified(key, offset, len, source)?;
        if lost.is_empty() {
            return Ok(found);
        }
        let blocks = lost.iter().map(|lost| lost.block).collect();
        Err(StoreError::Corrupt { key, version: found.version, blocks })
    }

    /// Reads a range, with zeros for corrupt blocks, and lists those blocks.
    pub(super) fn read_verified(
        &self,
        key: ChunkKey,
        offset: u32,
        len: u32,
        source: Source,
    ) -> Result<(ReadBytes, Vec<LostBlock>), StoreError> {
        self.check()?;
        let _shared = self.read_lock(key);
        let span = Span::of(self.header_of(key)?, offset, len);
        let mut slots = slots_in(span.blocks.clone(), |number| self.group_of(key, number))?;
        let mut bytes = Aligned::any(slots.len() * BLOCK);
        let mut lost = Vec::new();
        let corrupt = match source {
            Source::Disk => self.read_slots(&slots, &mut bytes)?,
            Source::CacheFirst => {
                let missed = self.fill_from_cache(key, &mut slots, &mut bytes);
                self.read_runs(missed.runs.clone(), &mut bytes)?;
                self.verify_and_cache(&slots, &missed, &bytes)
            }
        };
        for at in corrupt {
            bytes[at * BLOCK..(at + 1) * BLOCK].fill(0);
            let block = span.blocks.start + at as u32;
            lost.extend(slots[at].map(|slot| LostBlock { block, checksum: slot.checksum }));
        }
        Ok((span.cut_from(bytes), lost))
    }

    /// Like [`Engine::fill_from_memory`], and takes blocks from the read cache too. It clears their slots, because the
    /// cache has verified them.
    fn fill_from_cache(&self, key: ChunkKey, slots: &mut [Option<Slot>], into: &mut [u8]) -> Missed {
        let mut runs: Vec<Piece> = Vec::new();
        let mut hits = 0;
        let mut misses = 0;
        for (offset, here) in blocks_of(&self.fill_from_memory(slots, into)) {
            let slot = &mut slots[here.start / BLOCK];
            if slot.take_if(|slot| self.cache.get(*slot, &mut into[here.clone()])).is_some() {
                hits += 1;
                continue;
            }
            misses += 1;
            match runs.last_mut() {
                Some((start, run)) if run.end == here.start && *start + run.len() as u64 == offset => {
                    run.end = here.end;
                }
                _ => runs.push((offset, here)),
            }
        }
        add(&self.counters.cache_hits, hits);
        add(&self.counters.cache_misses, misses);
        Missed { runs, admission: self.cache.count_read(key.ino, hits, misses) }
    }

    /// Returns the indices of the corrupt slots. If there are none, the cache gets the missed runs. The caller holds the
    /// chunk's stripe.
    fn verify_and_cache(&self, slots: &[Option<Slot>], missed: &Missed, bytes: &[u8]) -> Vec<usize> {
        let corrupt = self.corrupt_slots(slots, bytes);
        if corrupt.is_empty() {
            for (offset, here) in blocks_of(&missed.runs) {
                let position = offset / BLOCK as u64;
                if missed.admission.includes(position) {
                    self.cache.insert(position, &bytes[here]);
                }
            }
        }
        corrupt
    }

    /// See [`crate::ChunkStore::plan_read`].
    pub(super) fn plan(&self, key: ChunkKey, (offset, len): (u32, u32), how: Lookup) -> Option<PlannedRead> {
        self.check().ok()?;
        let stripe = Self::stripe_of(key);
        let _shared = match how {
            Lookup::InMemory => self.stripes[stripe].lock.try_read()?,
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
        let mut slots = slots_in(span.blocks.clone(), group).ok()?;
        let mut buffer = Aligned::any(slots.len() * BLOCK);
        let missed = self.fill_from_cache(key, &mut slots, &mut buffer);
        let transfers = self.disk.locate(&missed.runs)?;
        add(&self.counters.read_bytes, missed.runs.iter().map(|(_, range)| range.len() as u64).sum());
        Some(PlannedRead { buffer, transfers, plan: Box::new(Plan { span, slots, missed, stripe, changes }) })
    }

    /// See [`crate::ChunkStore::finish_read`].
    pub(super) fn finish(&self, read: PlannedRead) -> Option<ReadBytes> {
        let Plan { span, slots, missed, stripe, changes } = *read.plan.downcast().ok()?;
        self.check().ok()?;
        let _shared = self.stripes[stripe].lock.try_read()?;
        let is_unchanged = self.stripes[stripe].changes.load(Ordering::SeqCst) == changes;
        let is_intact = is_unchanged && self.verify_and_cache(&slots, &missed, &read.buffer).is_empty();
        is_intact.then(|| span.cut_from(read.buffer))
    }

    /// [`crate::ChunkStore::cover`], or `None` if that would block.
    pub(super) fn cached_cover(&self, key: ChunkKey, blocks: Range<u32>) -> Option<Vec<Cover>> {
        let _shared = self.stripes[Self::stripe_of(key)].lock.try_read()?;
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
        let known = self.overlay.lock().header(key);
        known.or_else(|| match self.index.cached(key, None)? {
            IndexChange::Header(_, header) => Some(header),
            _ => None,
        })
    }

    /// [`Engine::group_of`], or `None` if that needs the disk.
    fn cached_group(&self, key: ChunkKey, number: u32) -> Option<Group> {
        let known = self.overlay.lock().group(key, number);
        known.or_else(|| match self.index.cached(key, Some(number))? {
            IndexChange::Group(_, _, group) => Some(group),
            _ => None,
        })
    }
}
