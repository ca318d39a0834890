//! File layout: the arithmetic that maps a file's bytes to chunks and chains.
//!
//! The namespace stores no record per chunk. A file has a [`FileLayout`]. From it and the cluster map, every program
//! computes which chain holds a chunk.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::chunk::{ChunkKey, DEFAULT_CHUNK_BYTES, MAX_CHUNK_BYTES, MIN_CHUNK_BYTES};
pub use crate::id::TableVersion;
use crate::id::{ChainId, Ino, PoolId};
use crate::map::ClusterMap;

/// How a file is divided into chunks and striped over chains. It is fixed when the file is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileLayout {
    /// The chain table.
    pub table: TableVersion,
    /// The slot of the first chunk in the table, so that files begin on different chains.
    pub seed: u32,
    /// The number of chains that the file is striped over. 0 means all chains of the table.
    pub stripe: u16,
    /// The chunk size: a power of two from 1 MiB to 64 MiB.
    pub chunk_bytes: u32,
}

impl Default for FileLayout {
    fn default() -> Self {
        Self { table: TableVersion(0), seed: 0, stripe: 0, chunk_bytes: DEFAULT_CHUNK_BYTES }
    }
}

/// A byte range of a file that lies within one chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Piece {
    /// The index of the chunk.
    pub index: u64,
    /// The offset in the chunk, in bytes.
    pub offset: u32,
    /// The length in bytes, never 0.
    pub len: u32,
    /// The offset from the start of the range that was split, in bytes.
    pub at: u64,
}

impl Piece {
    /// The key of the chunk that contains this piece of file `ino`.
    pub fn key(&self, ino: Ino) -> ChunkKey {
        ChunkKey { ino, index: self.index }
    }
}

impl FileLayout {
    /// The pool of the file's chains.
    pub fn pool(&self) -> PoolId {
        self.table.pool()
    }

    /// Whether the chunk size is allowed. Layouts come from the disk and the network, so callers must check.
    pub fn is_valid(&self) -> bool {
        self.chunk_bytes.is_power_of_two() && (MIN_CHUNK_BYTES..=MAX_CHUNK_BYTES).contains(&self.chunk_bytes)
    }

    /// Splits `len` bytes from `offset` at chunk boundaries, into pieces of at most `max_len` bytes.
    ///
    /// Every piece after the first starts at a multiple of `max_len` in its chunk, so sequential I/O uses full
    /// pieces.
    pub fn pieces(&self, offset: u64, len: u64, max_len: u32) -> impl Iterator<Item = Piece> + use<> {
        let chunk = u64::from(self.chunk_bytes.max(1));
        let step = u64::from(max_len.clamp(1, self.chunk_bytes.max(1)));
        let end = offset.saturating_add(len);
        let mut at = offset;
        std::iter::from_fn(move || {
            if at >= end {
                return None;
            }
            let index = at / chunk;
            let inside = at % chunk;
            let boundary = ((inside / step) + 1) * step;
            let take = (boundary.min(chunk) - inside).min(end - at);
            let piece = Piece {
                index,
                // Both are below the chunk size, which is a u32.
                offset: inside as u32,
                len: take as u32,
                at: at - offset,
            };
            at += take;
            Some(piece)
        })
    }

    /// The chain that holds chunk `index`. `None` if the map lacks the table.
    pub fn chain(&self, map: &ClusterMap, index: u64) -> Option<ChainId> {
        let table = map.table(self.table)?;
        let stripe = self.chains(map)?;
        let slot = (u64::from(self.seed) + index % stripe) % table.len() as u64;
        table.get(slot as usize).copied()
    }

    /// The chains that hold these bytes of the file, each once.
    pub fn chains_of(&self, map: &ClusterMap, bytes: Range<u64>) -> impl Iterator<Item = ChainId> {
        let chunk = u64::from(self.chunk_bytes.max(1));
        let (first, end) = (bytes.start / chunk, bytes.end.div_ceil(chunk));
        // One stripe covers every chain of the file.
        let stripe_width = self.chains(map).unwrap_or(0);
        let end = if bytes.is_empty() { first } else { end.min(first.saturating_add(stripe_width)) };
        (first..end).filter_map(|index| self.chain(map, index))
    }

    /// The number of chains that the file is striped over, at least 1. Chunks whose indexes differ by a multiple of
    /// it share a chain. `None` if the map lacks the table, or the table is empty.
    pub fn chains(&self, map: &ClusterMap) -> Option<u64> {
        let width = map.table(self.table)?.len() as u64;
        if width == 0 {
            return None;
        }
        Some(if self.stripe == 0 { width } else { u64::from(self.stripe).min(width) })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// The pieces cover the range exactly and in order, and none crosses a chunk boundary.
        #[test]
        fn pieces_cover_the_range(
            chunk_shift in 20u32..27, offset in 0u64..1 << 40, len in 0u64..1 << 28, max_shift in 12u32..23,
        ) {
            let layout = FileLayout { chunk_bytes: 1 << chunk_shift, ..FileLayout::default() };
            let mut at = 0;
            for piece in layout.pieces(offset, len, 1 << max_shift) {
                prop_assert_eq!(piece.at, at);
                prop_assert!(piece.len > 0 && piece.len <= 1 << max_shift);
                prop_assert_eq!(
                    piece.index * u64::from(layout.chunk_bytes) + u64::from(piece.offset),
                    offset + at
                );
                prop_assert!(piece.offset + piece.len <= layout.chunk_bytes);
                at += u64::from(piece.len);
            }
            prop_assert_eq!(at, len);
        }
    }

    proptest! {
        #[test]
        fn chains_of_range_match_its_chunks(
            width in 1u64..9, stripe in 0u16..12, seed in 0u32..20, from in 0u64..30, len in 0u64..30,
        ) {
            let mut map = ClusterMap::new(crate::id::ClusterId([1; 16]), 2);
            let table = TableVersion(3);
            map.tables.insert(table, (0..width).map(|id| ChainId(id as u32)).collect());
            let layout = FileLayout { table, seed, stripe, chunk_bytes: MIN_CHUNK_BYTES };
            let chunk = u64::from(MIN_CHUNK_BYTES);
            // The range begins and ends in the middle of a chunk.
            let bytes = from * chunk + 7..(from + len) * chunk + 7;
            let mut found: Vec<_> = layout.chains_of(&map, bytes.clone()).collect();
            let count = found.len();
            found.sort_unstable();
            found.dedup();
            prop_assert_eq!(count, found.len());
            let mut expected: Vec<_> = layout
                .pieces(bytes.start, bytes.end - bytes.start, MIN_CHUNK_BYTES)
                .filter_map(|piece| layout.chain(&map, piece.index))
                .collect();
            expected.sort_unstable();
            expected.dedup();
            prop_assert_eq!(found, expected);
        }
    }

    /// Later pieces start at multiples of the piece size, even if the first does not.
    #[test]
    fn pieces_align_after_the_first() {
        let layout = FileLayout::default();
        let pieces: Vec<_> = layout.pieces(4_194_204, 1_100_000, 1 << 20).collect();
        assert_eq!(
            pieces.iter().map(|p| (p.index, p.offset, p.len)).collect::<Vec<_>>(),
            [(0, 4_194_204, 100), (1, 0, 1 << 20), (1, 1 << 20, 1_100_000 - 100 - (1 << 20)),]
        );
    }
}
