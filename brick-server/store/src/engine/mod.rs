//! The engine: what it is made of, and how it looks things up.

mod api;
pub mod checkpoint;
mod clones;
mod commit;
mod deferred;
mod group_commit;
mod listing;
pub mod open;
pub mod overlay;
mod prepare;
mod publish;
mod resident;
mod space;
mod staging;
#[cfg(test)]
mod tests;
mod verify;

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use wire::chunk::ChunkKey;
use wire::id::ChunkVersion;
use wire::reached::Reached;

use crate::blocks::reservation::SharedBlocks;
use crate::counters::{Tally, add};
use crate::disk::aligned::Aligned;
use crate::disk::{BLOCK, Disk, Io, ReadPart, WritePart, is_full};
use crate::index::record::{GROUP_BLOCKS, Group, Header, Slot};
use crate::index::{Index, IndexError};
use crate::journal::log::Log;
use crate::journal::spill::Summaries;
use crate::journal::write_buffer::Backlog;
use crate::mutex::lock;
use crate::state::path_hints::Hints;
use crate::{StoreError, checksum};
use checkpoint::Described;
use deferred::Held;
use group_commit::Turns;
use overlay::Overlay;

/// Locks for chunks: a chunk takes the one its key falls on.
const STRIPES: usize = 256;

/// Numbers an engine works by.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The disk is full when less than this share of it is free, in percent. Default 1.
    pub min_free_percent: u64,
    /// The data files grow by this much at a time, in bytes; a quarter of that is kept free for overwrites. Default 64 MiB.
    pub grow_bytes: u64,
    /// Most index records in memory that are not durable; writers wait then. Default 32,768
    /// (about 10 MiB).
    pub overlay_entries: usize,
    /// Most bytes written that are not durable; writers wait then. Default 256 MiB.
    pub overlay_bytes: u64,
    /// A change of less than this is held in memory until the next commit; 0: none is. Default
    /// 64 KiB.
    pub small_bytes: u32,
    /// Most bytes held in memory that are not durable; writers wait then. Default 32 MiB.
    pub held_bytes: u64,
    /// A commit of at most this much held data puts it into the journal, a larger one into the data
    /// files. Default 512 KiB.
    pub journal_data_bytes: u64,
    /// Data that is in the journal only is written to the data files beyond this. Default 8 MiB.
    pub deferred_bytes: u64,
    /// The index is given the changes that it lacks when they take so many bytes, and at most twice that at a time. Default 4 MiB.
    pub backlog_bytes: u64,
    /// How input and output are done. The variable `BRICKYARD_DISK_IO` (`threads`, `buffered`) goes
    /// before it.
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
            held_bytes: 32 << 20,
            journal_data_bytes: 512 << 10,
            deferred_bytes: 8 << 20,
            backlog_bytes: 4 << 20,
            io: Io::Auto,
        }
    }
}

/// A store over disks and an index.
pub struct Engine<D, I> {
    disk: D,
    owners: D,
    index: Backlog<I>,
    hints: Hints,
    limits: Limits,
    blocks: SharedBlocks,
    overlay: Mutex<Overlay>,
    held: Mutex<Held>,
    /// Owners of blocks that are to be entered before the journal is trimmed.
    described: Mutex<Described>,
    stripes: Vec<RwLock<()>>,
    turns: Turns,
    /// Held by the one commit there is at a time.
    journal: Mutex<Journal<D>>,
    failure: OnceLock<String>,
    tally: Tally,
    chunks: AtomicU64,
    /// Number of the last record of the journal, for who does not wait for a commit.
    records: AtomicU64,
    /// Where that number is noted, once it is.
    reached: OnceLock<Reached>,
    /// How many bricks share what is left of the filesystem, for reports.
    sharers: Arc<AtomicU64>,
}

/// The journal, and what stands in for its earlier laps while the index lacks them.
struct Journal<D> {
    log: Log<D>,
    summaries: Summaries<D>,
    /// Whether the index had no room when it was last asked.
    is_cramped: bool,
    /// Up to this record, data files, table of owners and index are known to have everything.
    written_back: u64,
}

/// What an engine is made from once everything was read.
struct Opened<D, I> {
    disk: D,
    owners: D,
    index: Backlog<I>,
    hints: Hints,
    log: Log<D>,
    summaries: Summaries<D>,
    blocks: SharedBlocks,
    described: Described,
    chunks: u64,
    limits: Limits,
    sharers: Arc<AtomicU64>,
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
            held: Mutex::default(),
            described: Mutex::new(parts.described),
            stripes: (0..STRIPES).map(|_| RwLock::new(())).collect(),
            turns: Turns::default(),
            records: AtomicU64::new(parts.log.last()),
            reached: OnceLock::new(),
            journal: Mutex::new(Journal {
                log: parts.log,
                summaries: parts.summaries,
                is_cramped: false,
                written_back: 0,
            }),
            failure: OnceLock::new(),
            tally: Tally::default(),
            chunks: AtomicU64::new(parts.chunks),
            sharers: parts.sharers,
        }
    }

    /// Notes there how far the journal comes, from now on.
    pub fn keep_noting(&self, reached: Reached) {
        // Once for each opening.
        let _ = self.reached.set(reached);
    }

    fn stripe_of(key: ChunkKey) -> usize {
        let hash = (key.ino.0.wrapping_mul(0x9e37_79b9_7f4a_7c15)).wrapping_add(key.index);
        (hash ^ (hash >> 32)) as usize % STRIPES
    }

    fn read_lock(&self, key: ChunkKey) -> RwLockReadGuard<'_, ()> {
        self.stripes[Self::stripe_of(key)].read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_lock(&self, key: ChunkKey) -> RwLockWriteGuard<'_, ()> {
        self.lock_stripe(Self::stripe_of(key))
    }

    fn try_write_lock(&self, key: ChunkKey) -> Option<RwLockWriteGuard<'_, ()>> {
        self.stripes[Self::stripe_of(key)].try_write().ok()
    }

    fn lock_stripe(&self, number: usize) -> RwLockWriteGuard<'_, ()> {
        self.stripes[number].write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Refuses everything once something failed.
    fn check(&self) -> Result<(), StoreError> {
        self.failure.get().map_or(Ok(()), |why| Err(StoreError::Failed(why.clone())))
    }

    fn failure(&self) -> Option<String> {
        self.failure.get().cloned()
    }

    fn fail(&self, why: String) -> StoreError {
        if self.failure.set(why.clone()).is_ok() {
            tracing::error!(why, "the brick's disk failed, it serves no more");
        }
        StoreError::Failed(why)
    }

    fn index_failed(&self, error: IndexError) -> StoreError {
        match error {
            IndexError::NoSpace(_) => StoreError::NoSpace,
            IndexError::Failed(why) => self.fail(why),
        }
    }

    // What the index says, overlay included. Callers hold the chunk's stripe.

    fn header_of(&self, key: ChunkKey) -> Result<Option<Header>, StoreError> {
        if let Some(known) = lock(&self.overlay).header(key) {
            return Ok(known);
        }
        // Nobody can have changed the chunk in between, and a generation leaves the overlay
        // only after it is in the index or its backlog.
        self.index.header(key).map_err(|e| self.index_failed(e))
    }

    fn group_of(&self, key: ChunkKey, number: u32) -> Result<Group, StoreError> {
        if let Some(group) = lock(&self.overlay).group(key, number) {
            return Ok(group);
        }
        Ok(self.index.group(key, number).map_err(|e| self.index_failed(e))?.unwrap_or_default())
    }

    /// Where the blocks `first..=last` of a chunk are.
    fn slots(&self, key: ChunkKey, first: u32, last: u32) -> Result<Vec<Option<Slot>>, StoreError> {
        let mut out = Vec::with_capacity((last - first + 1) as usize);
        let mut block = first;
        while block <= last {
            let group = self.group_of(key, block / GROUP_BLOCKS)?;
            let stop = last.min(block | (GROUP_BLOCKS - 1));
            let from = (block % GROUP_BLOCKS) as usize;
            out.extend_from_slice(&group.slots[from..=from + (stop - block) as usize]);
            block = stop + 1;
        }
        Ok(out)
    }

    /// All groups of a chunk that hold anything, in order.
    fn groups_of(&self, key: ChunkKey) -> Result<Vec<(u32, Group)>, StoreError> {
        let (mut known, below) = lock(&self.overlay).groups(key);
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

    /// All blocks of a chunk that lie anywhere, in order.
    fn all_slots(&self, key: ChunkKey) -> Result<Vec<(u32, Slot)>, StoreError> {
        let mut out = Vec::new();
        for (number, group) in self.groups_of(key)? {
            let blocks = (number * GROUP_BLOCKS..).zip(group.slots);
            out.extend(blocks.filter_map(|(block, slot)| slot.map(|slot| (block, slot))));
        }
        Ok(out)
    }

    // The disk.

    /// Reads blocks that lie at `slots` into `into`, holes as zeros. Returns the places in
    /// `slots` of those whose checksum does not match.
    fn read_slots(&self, slots: &[Option<Slot>], into: &mut [u8]) -> Result<Vec<usize>, StoreError> {
        // First what is held, then the disk: a block moves the other way round.
        let held: Vec<_> = {
            let held = lock(&self.held);
            let of = |slot: &Option<Slot>| slot.and_then(|slot| held.get(slot.position));
            if held.is_empty() { Vec::new() } else { slots.iter().map(of).collect() }
        };
        let held = |at: usize| held.get(at).and_then(Option::as_ref);
        let mut parts: Vec<ReadPart<'_>> = Vec::new();
        let mut rest = &mut into[..slots.len() * BLOCK];
        let mut at = 0;
        while at < slots.len() {
            let n = match slots[at] {
                Some(first) if held(at).is_none() => {
                    let follow = (first.position..).zip(at..slots.len());
                    let is_next =
                        |p: u64, i: usize| slots[i].is_some_and(|s| s.position == p) && held(i).is_none();
                    follow.take_while(|&(p, i)| is_next(p, i)).count()
                }
                _ => 1,
            };
            let (here, more) = std::mem::take(&mut rest).split_at_mut(n * BLOCK);
            rest = more;
            match (slots[at], held(at)) {
                (None, _) => here.fill(0),
                (_, Some(bytes)) => here.copy_from_slice(bytes),
                (Some(first), None) => parts.push((first.position * BLOCK as u64, here)),
            }
            at += n;
        }
        if !parts.is_empty() {
            add(&self.tally.read_bytes, parts.iter().map(|(_, bytes)| bytes.len() as u64).sum());
            self.disk.read(&mut parts).map_err(|e| self.fail(format!("reading: {e}")))?;
        }
        let blocks = slots.iter().zip(into.chunks_exact(BLOCK)).enumerate();
        let bad = blocks.filter(|(_, (slot, bytes))| slot.is_some_and(|s| s.checksum != checksum::of(bytes)));
        Ok(bad.map(|(at, _)| at).collect())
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
        add(&self.tally.data_bytes, parts.iter().map(|(_, bytes)| bytes.len() as u64).sum());
        self.disk.write(parts).map_err(|e| self.disk_failed("writing", &e))
    }

    fn disk_failed(&self, what: &str, error: &std::io::Error) -> StoreError {
        // No room: a filesystem that could not reserve the space.
        if is_full(error) { StoreError::NoSpace } else { self.fail(format!("{what}: {error}")) }
    }
}
