//! The error of the store's operations.

use wire::chunk::ChunkKey;
use wire::id::ChunkVersion;

/// The reason why an operation of the store failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// There is no space for new data. Nothing has changed.
    #[error("no space left on the brick")]
    NoSpace,
    /// Other overwrites use up the reserve of a full store until the next commit. Nothing has changed.
    #[error("the brick is full, and its reserve for overwrites is in use until the next commit")]
    ReserveBusy,
    /// These blocks of the chunk fail their checksum. Nothing has changed.
    #[error("blocks {blocks:?} of chunk {key} fail their checksum")]
    Corrupt {
        /// The chunk.
        key: ChunkKey,
        /// Its version.
        version: ChunkVersion,
        /// Numbers of the blocks in the chunk.
        blocks: Vec<u32>,
    },
    /// The chunk is not at the caller's base version. Nothing has changed.
    #[error("the chunk is at version {0}")]
    Version(ChunkVersion),
    /// The range is not valid for a chunk.
    #[error("invalid range for a chunk")]
    Range,
    /// The disk or the index failed. The store rejects all further calls.
    #[error("the brick's disk failed: {0}")]
    Failed(String),
}
