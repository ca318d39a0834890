//! The corrupt blocks that no replica could repair. Each is logged and counted once. [`super::recheck`] removes those
//! that have become readable.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use wire::chunk::ChunkKey;
use wire::id::ChunkVersion;

/// The most chunks in the table. Blocks of further chunks are logged each time.
const MAX_CHUNKS: usize = 4096;
/// A page ends with the chunk that brings it to this many blocks.
const PAGE_BLOCKS: usize = 65_536;

/// How the damage of a chunk shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The blocks fail their checksums.
    Checksum,
    /// The fragment differs from the hash in its header, so any of its blocks may be wrong.
    Hash,
}

/// The lost blocks of one chunk.
#[derive(Debug, Clone)]
pub struct Damage {
    /// The version of the chunk at which all of them were lost. A later write may have replaced some.
    pub version: ChunkVersion,
    pub blocks: BTreeSet<u32>,
    pub cause: Cause,
}

/// The lost blocks of each chunk.
#[derive(Debug, Default)]
pub struct LostBlocks {
    chunks: BTreeMap<ChunkKey, Damage>,
}

impl LostBlocks {
    /// Those of the blocks that were not known to be lost.
    pub fn unknown(&self, key: ChunkKey, blocks: &[u32]) -> Vec<u32> {
        let known = self.chunks.get(&key).map(|damage| &damage.blocks);
        blocks.iter().copied().filter(|block| known.is_none_or(|known| !known.contains(block))).collect()
    }

    /// Records blocks that no replica could repair.
    pub fn note(
        &mut self,
        key: ChunkKey,
        version: ChunkVersion,
        cause: Cause,
        blocks: impl IntoIterator<Item = u32>,
    ) {
        let blocks = BTreeSet::from_iter(blocks);
        if let Some(damage) = self.chunks.get_mut(&key) {
            damage.blocks.extend(blocks);
            damage.cause = if cause == Cause::Hash { cause } else { damage.cause };
        } else if self.chunks.len() < MAX_CHUNKS && !blocks.is_empty() {
            self.chunks.insert(key, Damage { version, blocks, cause });
        }
    }

    /// Removes blocks that are readable or deleted.
    pub fn found(&mut self, key: ChunkKey, blocks: impl IntoIterator<Item = u32>) {
        let Some(damage) = self.chunks.get_mut(&key) else { return };
        for block in blocks {
            damage.blocks.remove(&block);
        }
        if damage.blocks.is_empty() {
            self.chunks.remove(&key);
        }
    }

    /// Records that all blocks of a chunk but the `readable` ones are still lost at `version`.
    pub fn confirm(&mut self, key: ChunkKey, version: ChunkVersion, readable: Vec<u32>) {
        self.found(key, readable);
        if let Some(damage) = self.chunks.get_mut(&key) {
            damage.version = version;
        }
    }

    /// Removes all blocks of a chunk.
    pub fn forget(&mut self, key: ChunkKey) {
        self.chunks.remove(&key);
    }

    pub fn get(&self, key: ChunkKey) -> Option<Damage> {
        self.chunks.get(&key).cloned()
    }

    /// The chunks, each with its [`Damage::version`].
    pub fn chunks(&self) -> Vec<(ChunkKey, ChunkVersion)> {
        self.chunks.iter().map(|(key, damage)| (*key, damage.version)).collect()
    }

    /// The next chunks after this one, with their blocks.
    pub fn page(&self, after: Option<ChunkKey>) -> Vec<(ChunkKey, Vec<u32>)> {
        let mut page = Vec::new();
        let mut blocks = 0;
        for (key, damage) in
            self.chunks.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
        {
            page.push((*key, damage.blocks.iter().copied().collect()));
            blocks += damage.blocks.len();
            if blocks >= PAGE_BLOCKS {
                break;
            }
        }
        page
    }

    /// The number of lost blocks.
    pub fn count(&self) -> u64 {
        self.chunks.values().map(|damage| damage.blocks.len() as u64).sum()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::brick::BrickReply;
    use wire::chunk::{BLOCK_BYTES, MAX_CHUNK_BYTES};
    use wire::id::Ino;
    use wire::version::Added;

    use super::*;

    fn key(index: usize) -> ChunkKey {
        ChunkKey { ino: Ino(u64::MAX), index: u64::MAX / 2 + index as u64 }
    }

    #[test]
    fn block_stays_known_through_other_versions() {
        let mut lost = LostBlocks::default();
        lost.note(key(0), ChunkVersion(1), Cause::Checksum, [3, 4]);
        assert_eq!(lost.unknown(key(0), &[3, 4, 5]), [5]);
        assert_eq!(lost.unknown(key(1), &[3]), [3]);
        lost.note(key(0), ChunkVersion(2), Cause::Checksum, [9]);
        assert_eq!(lost.chunks(), [(key(0), ChunkVersion(1))], "the older blocks need a recheck");
        lost.confirm(key(0), ChunkVersion(2), vec![3]);
        assert_eq!(lost.chunks(), [(key(0), ChunkVersion(2))]);
        assert_eq!(lost.page(None), [(key(0), vec![4, 9])]);
        lost.found(key(0), [4, 9]);
        assert_eq!((lost.count(), lost.chunks()), (0, vec![]));
    }

    #[test]
    fn pages_fit_a_header_and_cover_the_table() {
        let mut lost = LostBlocks::default();
        for index in 0..MAX_CHUNKS {
            let blocks = if index < MAX_CHUNKS - 50 { 1 } else { MAX_CHUNK_BYTES / BLOCK_BYTES };
            lost.note(key(index), ChunkVersion(1), Cause::Checksum, 0..blocks);
        }
        let mut after = None;
        let mut listed = 0;
        while let page @ [.., (last, _)] = &lost.page(after)[..] {
            let reply = wire::codec::encode(&BrickReply::BadBlocks(Added(page.to_vec()))).unwrap();
            assert!(reply.len() < 1 << 19, "{}", reply.len());
            listed += page.iter().map(|(_, blocks)| blocks.len() as u64).sum::<u64>();
            after = Some(*last);
        }
        assert_eq!(listed, lost.count());
    }
}
