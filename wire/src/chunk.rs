//! Chunks, the fixed-size parts of a file: their keys and size limits.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::Ino;

/// Bytes covered by one checksum and the unit of allocation on a brick.
pub const BLOCK_BYTES: u32 = 4096;
/// The largest payload of one read or write request, in bytes.
pub const MAX_IO_BYTES: u32 = 1 << 20;
/// The smallest chunk size that a directory can set, in bytes.
pub const MIN_CHUNK_BYTES: u32 = 1 << 20;
/// The largest chunk size that a directory can set, in bytes.
pub const MAX_CHUNK_BYTES: u32 = 64 << 20;
/// The default chunk size, in bytes.
pub const DEFAULT_CHUNK_BYTES: u32 = 4 << 20;
/// Largest size of a file, in bytes: offsets are signed 64-bit numbers in POSIX.
pub const MAX_FILE_BYTES: u64 = i64::MAX as u64;

/// Identifies a chunk permanently, because inode numbers are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ChunkKey {
    /// The file.
    pub ino: Ino,
    /// The chunk's position in the file, from 0.
    pub index: u64,
}

/// The last chunk of each file in a list of chunks. An entry is the distance from the previous inode number and the
/// chunk's index, which usually encodes to two bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastChunks(Vec<(u64, u64)>);

impl LastChunks {
    /// Takes the last chunk of each file from sorted keys.
    pub fn of(keys: &[ChunkKey]) -> LastChunks {
        let lasts = keys.chunk_by(|a, b| a.ino == b.ino).filter_map(<[_]>::last);
        let step = |before: &mut u64, key: &ChunkKey| {
            Some((key.ino.0.wrapping_sub(std::mem::replace(before, key.ino.0)), key.index))
        };
        LastChunks(lasts.scan(0, step).collect())
    }

    /// The keys, in order.
    pub fn keys(&self) -> impl Iterator<Item = ChunkKey> {
        self.0.iter().scan(0u64, |ino, &(step, index)| {
            *ino = ino.wrapping_add(step);
            Some(ChunkKey { ino: Ino(*ino), index })
        })
    }
}

impl fmt::Display for ChunkKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.ino, self.index)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn small_file_encodes_to_two_bytes() {
        let key = |(ino, index)| ChunkKey { ino: Ino(ino), index };
        let lasts = LastChunks::of(&[(300, 0), (300, 7), (301, 0), (400, 2), (400, 3)].map(key));
        assert_eq!(lasts.keys().collect::<Vec<_>>(), [(300, 7), (301, 0), (400, 3)].map(key));
        assert_eq!(postcard::to_vec(&lasts).unwrap(), [3, 0xac, 2, 7, 1, 0, 99, 3]);
    }
}
