//! The error of the store's operations.

use wire::chunk::ChunkKey;
use wire::id::ChunkVersion;

/// What a store could not do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// There is no room for new data. Nothing has changed.
    #[error("no space left on the brick")]
    NoSpace,
    /// The room that a full store keeps for overwrites is taken by others, until those are committed. Nothing has changed.
    #[error("the brick is full, and overwrites wait for each other")]
    Crowded,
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
    /// The chunk has another version than the caller builds on. Nothing has changed.
    #[error("the chunk is at version {0}")]
    Version(ChunkVersion),
    /// A range that is outside of what a chunk can be.
    #[error("a range no chunk has")]
    Range,
    /// The disk or the index failed; the store serves no more.
    #[error("the brick's disk failed: {0}")]
    Failed(String),
}
