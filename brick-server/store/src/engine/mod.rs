//! The engine: the implementation of [`ChunkStore`](crate::ChunkStore). This file has its state and its lookups.
//!
//! A write passes through `prepare`, `publish`, `commit` and `checkpoint`. Until the commit, its index changes are in
//! the `overlay` and its small data is `deferred`. `open` recovers from the journal, and `staging` builds the
//! replacement of a whole chunk.

mod api;
pub mod checkpoint;
mod clones;
mod commit;
mod deferred;
mod defragment;
mod group_commit;
mod layers;
mod listing;
pub mod open;
pub mod overlay;
mod prepare;
mod publish;
mod read;
mod resident;
mod space;
mod staging;
#[cfg(test)]
mod tests;
mod verify;

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use wire::chunk::ChunkKey;
use wire::high_water::HighWaterMark;
use wire::id::ChunkVersion;

use crate::blocks::free_list::FreeListFile;
use crate::blocks::reservation::SharedBlocks;
use crate::cache::{self, ReadCache};
use crate::counters::{Counters, add};
use crate::disk::aligned::Aligned;
use crate::disk::{BLOCK, Disk, Io, WritePart, gather, is_full};
use crate::index::record::{GROUP_BLOCKS, Group, Header, Slot};
use crate::index::{Index, IndexError};
use crate::journal::log::Log;
use crate::journal::spill::SpillFiles;
use crate::journal::write_buffer::WriteBuffer;
use crate::state::path_hints::PathHints;
use crate::{StoreError, checksum};
use checkpoint::PendingOwners;
use deferred::Deferred;
use group_commit::GroupCommit;
use overlay::Overlay;

/// The number of chunk locks. A hash of the key selects one.
const STRIPES: usize = 256;

/// The settings of an engine.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The disk is full when less than this share of it is free, in percent. Default 1.
    pub min_free_percent: u64,
    /// The data files grow by this much at a time, in bytes; a quarter of that is kept free for overwrites. Default 64 MiB.
    pub grow_bytes: u64,
    /// Writers wait when this many index records are not durable. Default 32,768 (about 10 MiB).
    pub overlay_entries: usize,
    /// Writers wait when this many written bytes are not durable. Default 256 MiB.
    pub overlay_bytes: u64,
    /// A write of fewer bytes is deferred in memory until the next commit. 0 defers none. Default 64 KiB.
    pub small_bytes: u32,
    /// Writers wait when this many deferred bytes are not durable. Default 32 MiB.
    pub unstable_deferred_bytes: u64,
    /// A commit puts up to this many deferred bytes into the journal. More go to the data files. Default 512 KiB.
    pub journal_data_bytes: u64,
    /// Data that is only in the journal is written to the data files when it exceeds this many bytes. Default 8 MiB.
    pub deferred_bytes: u64,
    /// The write buffer is flushed to the index at this many bytes, in slices of at most twice as many. Default 4 MiB.
    pub write_buffer_bytes: u64,
    /// The size of the read cache, in bytes. 0 turns it off. Default 256 MiB, and at most 1/128 of the memory.
    pub read_cache_bytes: u64,
    /// The I/O mode. The variable `BRICKYARD_DISK_IO` (`threads`, `buffered`) overrides it.
    pub io: Io,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            min_free_percent: 1,
            grow_bytes: 64 << 20,
            overlay_entries: 32_768,
            overlay_bytes: 256 << 20,
            small_bytes: 64 << 10,
            unstable_deferred_bytes: 32 << 20,
            journal_data_bytes: 512 << 10,
            deferred_bytes: 8 << 20,
            write_buffer_bytes: 4 << 20,
            read_cache_bytes: cache::default_bytes(),
            io: Io::Auto,
        }
    }
}

/// A store over disks and an index.
pub struct Engine<D, I> {
    disk: D,
    owners: D,
    index: WriteBuffer<I>,
    hints: PathHints,
    limits: Limits,
    blocks: SharedBlocks,
    overlay: Mutex<Overlay>,
    deferred: Mutex<Deferred>,
    cache: ReadCache,
    /// Block owners that the owner table must have by the next checkpoint.
    pending_owners: Mutex<PendingOwners>,
    stripes: Vec<Stripe>,
    group_commit: GroupCommit,
    /// The running commit holds this lock.
    journal: Mutex<Journal<D>>,
    failure: OnceLock<String>,
    counters: Counters,
    chunks: AtomicU64,
    /// The last journal record's sequence number, readable without waiting for a commit.
    records: AtomicU64,
    /// The file that records that number as the durable high-water mark.
    reached: OnceLock<HighWaterMark>,
    /// The number of bricks that share the filesystem's free space, for usage reports.
    sharers: Arc<AtomicU64>,
    free_list: FreeListFile,
}

/// The lock of the chunks whose keys hash to it.
#[derive(Default)]
struct Stripe {
    lock: RwLock<()>,
    /// How often it was locked for a change.
    changes: AtomicU64,
}

/// The journal and its spill files.
struct Journal<D> {
    log: Log<D>,
    spills: SpillFiles<D>,
    /// Whether the index rejected the last flush for lack of space.
    is_index_full: bool,
    /// The data files, the owner table and the index have everything up to this record.
    written_back: u64,
}

/// The recovered state from which an engine is built.
struct Opened<D, I> {
    disk: D,
    owners: D,
    index: WriteBuffer<I>,
    hints: PathHints,
    log: Log<D>,
    spills: SpillFiles<D>,
    blocks: SharedBlocks,
    pending_owners: PendingOwners,
    chunks: u64,
    limits: Limits,
    sharers: Arc<AtomicU64>,
    free_list: FreeListFile,
}

impl<D, I> std::fmt::Debug for Engine<D, I> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine").field("failure", &self.failure.get()).finish_non_exhaustive()
    }
}

impl<D: Disk, I: Index> Engine<D, I> {
    fn assemble(parts: Opened<D, I>) -> Engine<D, I> {
        Engine {
            disk: parts.disk,
            owners: parts.owners,
            index: parts.index,
            hints: parts.hints,
            limits: parts.limits,
            blocks: parts.blocks,
            overlay: Mutex::default(),
            deferred: Mutex::default(),
            cache: ReadCache::new(parts.limits.read_cache_bytes),
            pending_owners: Mutex::new(parts.pending_owners),
            stripes: (0..STRIPES).map(|_| Stripe::default()).collect(),
            group_commit: GroupCommit::default(),
            records: AtomicU64::new(parts.log.last()),
            reached: OnceLock::new(),
            journal: Mutex::new(Journal {
                log: parts.log,
                spills: parts.spills,
                is_index_full: false,
                written_back: 0,
            }),
            failure: OnceLock::new(),
            counters: Counters::default(),
            chunks: AtomicU64::new(parts.chunks),
            sharers: parts.sharers,
            free_list: parts.free_list,
        }
    }

    /// Makes every later commit update this durable high-water mark.
    pub fn record_high_water_mark(&self, reached: HighWaterMark) {
        // It is set once after opening.
        let _ = self.reached.set(reached);
    }

    fn stripe_of(key: ChunkKey) -> usize {
        let hash = (key.ino.0.wrapping_mul(0x9e37_79b9_7f4a_7c15)).wrapping_add(key.index);
        (hash ^ (hash >> 32)) as usize % STRIPES
    }

    fn read_lock(&self, key: ChunkKey) -> RwLockReadGuard<'_, ()> {
        self.stripes[Self::stripe_of(key)].lock.read()
    }

    fn write_lock(&self, key: ChunkKey) -> RwLockWriteGuard<'_, ()> {
        self.lock_stripe(Self::stripe_of(key))
    }

    /// For a caller that changes nothing.
    fn try_write_lock(&self, key: ChunkKey) -> Option<RwLockWriteGuard<'_, ()>> {
        self.stripes[Self::stripe_of(key)].lock.try_write()
    }

    fn lock_stripe(&self, number: usize) -> RwLockWriteGuard<'_, ()> {
        let exclusive = self.stripes[number].lock.write();
        self.stripes[number].changes.fetch_add(1, Ordering::SeqCst);
        exclusive
    }

    /// Rejects every call after a failure.
    fn check(&self) -> Result<(), StoreError> {
        self.failure.get().map_or(Ok(()), |why| Err(StoreError::Failed(why.clone())))
    }

    fn failure(&self) -> Option<String> {
        self.failure.get().cloned()
    }

    fn fail(&self, why: String) -> StoreError {
        if self.failure.set(why.clone()).is_ok() {
            tracing::error!(why, "the brick's disk failed; the brick stops serving");
        }
        StoreError::Failed(why)
    }

    fn index_failed(&self, error: IndexError) -> StoreError {
        match error {
            IndexError::NoSpace(_) => StoreError::NoSpace,
            IndexError::Failed(why) => self.fail(why),
        }
    }

    // Index lookups through the overlay. The caller holds the chunk's stripe.

    fn header_of(&self, key: ChunkKey) -> Result<Option<Header>, StoreError> {
        if let Some(known) = self.overlay.lock().header(key) {
            return Ok(known);
        }
        // The stripe keeps the chunk from changing in between, and a generation leaves the overlay only after it is in
        // the write buffer.
        self.index.header(key).map_err(|e| self.index_failed(e))
    }

    fn group_of(&self, key: ChunkKey, number: u32) -> Result<Group, StoreError> {
        if let Some(group) = self.overlay.lock().group(key, number) {
            return Ok(group);
        }
        Ok(self.index.group(key, number).map_err(|e| self.index_failed(e))?.unwrap_or_default())
    }

    /// The slots of a chunk's blocks `first..=last`.
    fn slots(&self, key: ChunkKey, first: u32, last: u32) -> Result<Vec<Option<Slot>>, StoreError> {
        slots_in(first..last + 1, |number| self.group_of(key, number))
    }

    /// The chunk's non-empty groups, in order.
    fn groups_of(&self, key: ChunkKey) -> Result<Vec<(u32, Group)>, StoreError> {
        let (mut known, below) = self.overlay.lock().groups(key);
        if below {
            let stored = self.index.groups(key).map_err(|e| self.index_failed(e))?;
            if known.is_empty() {
                return Ok(stored);
            }
            for (number, group) in stored {
                known.entry(number).or_insert(group);
            }
        }
        Ok(known.into_iter().filter(|(_, group)| !group.is_empty()).collect())
    }

    /// The chunk's allocated blocks, in order.
    fn all_slots(&self, key: ChunkKey) -> Result<Vec<(u32, Slot)>, StoreError> {
        let mut out = Vec::new();
        for (number, group) in self.groups_of(key)? {
            let blocks = (number * GROUP_BLOCKS..).zip(group.slots);
            out.extend(blocks.filter_map(|(block, slot)| slot.map(|slot| (block, slot))));
        }
        Ok(out)
    }

    // The disk.

    /// Fills in the holes and the deferred blocks of `slots`. Returns the disk offset of each remaining range of `into`.
    fn fill_from_memory(&self, slots: &[Option<Slot>], into: &mut [u8]) -> Vec<(u64, Range<usize>)> {
        // Check the deferred blocks before the disk, because a block moves from there to the disk.
        let deferred: Vec<_> = {
            let deferred = self.deferred.lock();
            let of = |slot: &Option<Slot>| slot.and_then(|slot| deferred.get(slot.position));
            if deferred.is_empty() { Vec::new() } else { slots.iter().map(of).collect() }
        };
        let deferred = |at: usize| deferred.get(at).and_then(Option::as_ref);
        let mut runs = Vec::new();
        let mut at = 0;
        while at < slots.len() {
            let n = match slots[at] {
                Some(first) if deferred(at).is_none() => {
                    let follow = (first.position..).zip(at..slots.len());
                    let is_next =
                        |p: u64, i: usize| slots[i].is_some_and(|s| s.position == p) && deferred(i).is_none();
                    follow.take_while(|&(p, i)| is_next(p, i)).count()
                }
                _ => 1,
            };
            let here = at * BLOCK..(at + n) * BLOCK;
            match (slots[at], deferred(at)) {
                (None, _) => into[here].fill(0),
                (_, Some(bytes)) => into[here].copy_from_slice(bytes),
                (Some(first), None) => runs.push((first.position * BLOCK as u64, here)),
            }
            at += n;
        }
        runs
    }

    /// Reads the blocks of `slots`, with zeros for holes. Returns the indices of the slots that fail their checksum.
    fn read_slots(&self, slots: &[Option<Slot>], into: &mut [u8]) -> Result<Vec<usize>, StoreError> {
        self.read_runs(self.fill_from_memory(slots, into), into)?;
        Ok(self.corrupt_slots(slots, into))
    }

    fn read_runs(&self, runs: Vec<gather::Piece>, into: &mut [u8]) -> Result<(), StoreError> {
        let read_bytes =
            gather::read(&self.disk, runs, into).map_err(|e| self.fail(format!("reading: {e}")))?;
        add(&self.counters.read_bytes, read_bytes);
        Ok(())
    }

    /// The indices of the slots whose blocks fail their checksum. These leave the read cache, which would hide them.
    fn corrupt_slots(&self, slots: &[Option<Slot>], blocks: &[u8]) -> Vec<usize> {
        let mut corrupt = Vec::new();
        for (at, (slot, bytes)) in slots.iter().zip(blocks.as_chunks::<BLOCK>().0).enumerate() {
            if let Some(slot) = slot.filter(|slot| slot.checksum != checksum::of(bytes)) {
                self.cache.forget(slot.position);
                corrupt.push(at);
            }
        }
        corrupt
    }

    /// Drops the copies in memory of a block that becomes free.
    fn forget_freed(&self, deferred: &mut Deferred, position: u64) {
        deferred.forget(position);
        self.cache.forget(position);
    }

    /// One block of a chunk, verified.
    fn block_or_zeros(
        &self,
        key: ChunkKey,
        version: ChunkVersion,
        block: u32,
    ) -> Result<Aligned, StoreError> {
        let mut bytes = Aligned::zeros(BLOCK);
        let slots = self.slots(key, block, block)?;
        if !self.read_slots(&slots, &mut bytes)?.is_empty() {
            return Err(StoreError::Corrupt { key, version, blocks: vec![block] });
        }
        Ok(bytes)
    }

    /// Writes to the data files.
    fn write_data(&self, parts: &[WritePart<'_>]) -> Result<(), StoreError> {
        add(&self.counters.data_bytes, parts.iter().map(|(_, bytes)| bytes.len() as u64).sum());
        self.disk.write(parts).map_err(|e| self.disk_failed("writing", &e))
    }

    fn disk_failed(&self, what: &str, error: &std::io::Error) -> StoreError {
        // A filesystem without preallocation reports a full disk only at the write.
        if is_full(error) { StoreError::NoSpace } else { self.fail(format!("{what}: {error}")) }
    }
}

/// The slots of a range of blocks. `group` looks up a group by its number.
fn slots_in<E>(blocks: Range<u32>, group: impl Fn(u32) -> Result<Group, E>) -> Result<Vec<Option<Slot>>, E> {
    let mut out = Vec::with_capacity(blocks.len());
    let mut block = blocks.start;
    while block < blocks.end {
        let from = block % GROUP_BLOCKS;
        let count = (GROUP_BLOCKS - from).min(blocks.end - block);
        out.extend_from_slice(&group(block / GROUP_BLOCKS)?.slots[from as usize..][..count as usize]);
        block += count;
    }
    Ok(out)
}
