//! The read cache: copies of blocks that clients have read, by their position on the disk.
//!
//! A block never changes in place, so its copy is valid until the block is freed. A key with the checksum would not
//! replace that invalidation, because new data at a freed position can have the same 32 bits.
//!
//! 1. The engine inserts only verified blocks, and only while a chunk refers to them. It removes a block that it frees or
//!    finds corrupt (`cache_never_returns_overwritten_freed_or_corrupt_blocks`).
//! 2. A copy that fails its checksum is a miss (`damaged_copy_is_a_miss`).
//! 3. Blocks that are read once do not evict blocks that are read repeatedly (`one_pass_keeps_the_hot_blocks`).
//! 4. A long pass over one file copies only samples, until a second reader hits one (`long_pass_is_only_sampled`).

use std::io;

use memmap2::{Advice, MmapMut};
use parking_lot::Mutex;
use quick_cache::unsync::Cache;
use quick_cache::{DefaultHashBuilder, Lifecycle, OptionsBuilder, UnitWeighter};
use wire::id::Ino;

use crate::checksum;
use crate::disk::BLOCK;
use crate::index::record::Slot;

/// The share of the cache that one pass cannot evict. New blocks wait in the rest for their second reader.
const PROTECTED_SHARE: f64 = 0.75;
/// The most files whose misses are counted.
const COUNTED_FILES: usize = 1024;
/// The blocks that a file may miss in a row before it counts as a stream: 16 MiB.
const MISSES_BEFORE_SAMPLING: u64 = (16 << 20) / BLOCK as u64;
/// The distance between the samples of a long pass, in blocks.
const SAMPLE_EVERY: u64 = 64;

/// Which missed blocks of a read enter the cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    All,
    /// The file is a stream, which copies would slow. In a small cache, that begins when its misses since its last hit
    /// fill the unprotected share.
    Samples,
}

impl Admission {
    pub fn includes(self, position: u64) -> bool {
        self == Admission::All || position.is_multiple_of(SAMPLE_EVERY)
    }
}

/// The default size: 256 MiB, and at most 1/128 of the memory, because a host may have dozens of bricks.
pub fn default_bytes() -> u64 {
    (wire::memory::limit_bytes() as u64 / 128).min(256 << 20)
}

/// Collects the frames of evicted blocks.
struct Evictions;

impl Lifecycle<u64, usize> for Evictions {
    type RequestState = Vec<usize>;

    fn on_evict(&self, evicted: &mut Vec<usize>, _position: u64, frame: usize) {
        evicted.push(frame);
    }
}

/// The cache's memory. A frame is the offset of one block in it.
struct Frames {
    /// Huge pages make it cheap to fill. Only pages that were used take memory.
    memory: MmapMut,
    by_position: Cache<u64, usize, UnitWeighter, DefaultHashBuilder, Evictions>,
    /// Never empty: `memory` has one frame more than `by_position` holds.
    free: Vec<usize>,
    /// The blocks that each file has missed since its last hit.
    misses: Cache<Ino, u64>,
}

impl Frames {
    fn new(blocks: usize) -> io::Result<Frames> {
        let memory = MmapMut::map_anon((blocks + 1) * BLOCK)?;
        if let Err(error) = memory.advise(Advice::HugePage) {
            tracing::debug!(%error, "the read cache has no huge pages");
        }
        let options = OptionsBuilder::new()
            .estimated_items_capacity(blocks)
            .weight_capacity(blocks as u64)
            .hot_allocation(PROTECTED_SHARE)
            .build()
            .map_err(io::Error::other)?;
        Ok(Frames {
            memory,
            by_position: Cache::with_options(options, UnitWeighter, DefaultHashBuilder::default(), Evictions),
            free: (0..=blocks).rev().map(|number| number * BLOCK).collect(),
            misses: Cache::new(COUNTED_FILES),
        })
    }
}

/// A bounded cache of blocks. Its lock is held for one block at a time.
pub struct ReadCache(Option<Mutex<Frames>>);

impl ReadCache {
    /// A cache of at most `bytes`. It holds nothing if they are less than a block, or if the kernel refuses the memory.
    pub fn new(bytes: u64) -> ReadCache {
        let blocks = bytes as usize / BLOCK;
        if blocks == 0 {
            return ReadCache(None);
        }
        let frames = Frames::new(blocks);
        let frames = frames.inspect_err(|error| tracing::warn!(%error, bytes, "the brick has no read cache"));
        ReadCache(frames.ok().map(Mutex::new))
    }

    /// Copies a block to `into`, and verifies it. After a miss, `into` has undefined content.
    pub fn get(&self, slot: Slot, into: &mut [u8]) -> bool {
        let Some(frames) = self.0.as_ref().map(Mutex::lock) else { return false };
        let Some(&frame) = frames.by_position.get(&slot.position) else { return false };
        into.copy_from_slice(&frames.memory[frame..][..BLOCK]);
        drop(frames);
        let is_intact = checksum::of(into) == slot.checksum;
        if !is_intact {
            self.forget(slot.position);
        }
        is_intact
    }

    /// Counts the hits and misses of one read of a file, in blocks.
    pub fn count_read(&self, file: Ino, hits: u64, misses: u64) -> Admission {
        let Some(mut frames) = self.0.as_ref().map(Mutex::lock) else { return Admission::Samples };
        let earlier = frames.misses.get(&file).filter(|_| hits == 0).map_or(0, |misses| *misses);
        frames.misses.insert(file, earlier + misses);
        let unprotected = frames.by_position.capacity() as f64 * (1.0 - PROTECTED_SHARE);
        let is_stream = earlier >= MISSES_BEFORE_SAMPLING.min(unprotected as u64);
        if is_stream { Admission::Samples } else { Admission::All }
    }

    /// Makes a file count as no stream, until it has missed as many blocks again.
    pub fn forget_misses(&self, file: Ino) {
        self.0.iter().for_each(|frames| _ = frames.lock().misses.remove(&file));
    }

    /// Keeps a copy of a verified block. The caller must keep the block from being freed meanwhile.
    pub fn insert(&self, position: u64, block: &[u8]) {
        let Some(mut frames) = self.0.as_ref().map(Mutex::lock) else { return };
        let Some(frame) = frames.free.pop() else { return };
        frames.memory[frame..][..BLOCK].copy_from_slice(block);
        let Frames { by_position, free, .. } = &mut *frames;
        by_position.insert_with_lifecycle(position, frame, free);
    }

    /// Removes a block.
    pub fn forget(&self, position: u64) {
        let Some(mut frames) = self.0.as_ref().map(Mutex::lock) else { return };
        if let Some((_, frame)) = frames.by_position.remove(&position) {
            frames.free.push(frame);
        }
    }

    /// The positions of the cached blocks.
    #[cfg(test)]
    pub fn positions(&self) -> Vec<u64> {
        let all =
            |frames: &Mutex<Frames>| Vec::from_iter(frames.lock().by_position.iter().map(|(at, _)| *at));
        self.0.as_ref().map(all).unwrap_or_default()
    }

    /// The size of the cached blocks.
    pub fn bytes(&self) -> u64 {
        self.0.as_ref().map_or(0, |frames| (frames.lock().by_position.len() * BLOCK) as u64)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::fuzz::Random;

    use super::*;

    const BLOCKS: u64 = 100;

    fn block(position: u64) -> Vec<u8> {
        position.to_le_bytes().repeat(BLOCK / 8)
    }

    /// Reads as the engine does. Returns whether it was a hit.
    fn read(cache: &ReadCache, position: u64) -> bool {
        let bytes = block(position);
        let is_hit = cache.get(Slot { position, checksum: checksum::of(&bytes) }, &mut [0; BLOCK]);
        if !is_hit {
            cache.insert(position, &bytes);
        }
        is_hit
    }

    /// The hot blocks arrive when an earlier pass has filled the cache. They exceed its unprotected share by 15. So many
    /// evictions fit one bucket of its history, whatever their random hashes are.
    #[test]
    fn one_pass_keeps_the_hot_blocks() {
        let cache = ReadCache::new(BLOCKS * BLOCK as u64);
        let hits = |positions: std::ops::Range<u64>| positions.filter(|at| read(&cache, *at)).count();
        assert_eq!(hits(1000..2000), 0);
        for _ in 0..3 {
            hits(0..40);
        }
        assert_eq!(hits(2000..5000), 0);
        assert_eq!(hits(0..40), 40);
        assert_eq!(cache.bytes(), BLOCKS * BLOCK as u64);
    }

    #[test]
    fn every_frame_is_free_or_holds_one_block() {
        let mut random = Random(1);
        for blocks in [1, 2, 3, BLOCKS] {
            let cache = ReadCache::new(blocks * BLOCK as u64);
            for _ in 0..3000 {
                let position = random.below(3 * blocks);
                match random.below(8) {
                    0 => cache.forget(position),
                    1 => cache.insert(position, &block(position)),
                    _ => _ = read(&cache, position),
                }
                let frames = cache.0.as_ref().unwrap().lock();
                let mut all = frames.free.clone();
                all.extend(frames.by_position.iter().map(|(_, frame)| *frame));
                all.sort_unstable();
                assert!(all.into_iter().eq((0..=blocks as usize).map(|number| number * BLOCK)));
            }
        }
    }

    #[test]
    fn stream_is_sampled_in_a_large_cache_too() {
        let cache = ReadCache::new(256 << 20);
        let mib = (1 << 20) / BLOCK as u64;
        let admitted = (0..40).filter(|_| cache.count_read(Ino(7), 0, mib) == Admission::All);
        assert_eq!(admitted.count(), 16);
        assert_eq!(cache.count_read(Ino(7), 1, mib), Admission::All, "a second reader has hit a sample");
    }

    #[test]
    fn damaged_copy_is_a_miss() {
        let cache = ReadCache::new(BLOCKS * BLOCK as u64);
        assert!(!read(&cache, 7));
        cache.0.as_ref().unwrap().lock().memory[100] ^= 1;
        assert!(!read(&cache, 7));
        assert!(read(&cache, 7));
    }
}
