//! The index, which maps chunks to blocks. It is a cache of the journal, and lags behind it by the write buffer.
//!
//! 1. After a crash, the index holds every batch that was written. A batch that failed or was in progress is there
//!    wholly or not at all.

#[cfg(test)]
pub(crate) mod memory;
pub(crate) mod pieces;
pub mod record;
pub mod rocks;

use wire::chunk::ChunkKey;
use wire::id::ChainId;

use record::{Group, Header};

/// An error of the index.
#[derive(Debug, Clone, thiserror::Error)]
pub enum IndexError {
    /// The disk is full. The index is still readable, and a retry may succeed.
    #[error("no space for the index: {0}")]
    NoSpace(String),
    /// Any other error. It fails the store.
    #[error("the index failed: {0}")]
    Failed(String),
}

/// One step of a batch.
// Nearly all are groups: a box would cost more than it saves.
#[allow(clippy::large_enum_variant)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IndexChange {
    /// Removes all groups of a chunk.
    Wipe(ChunkKey),
    /// Sets or removes the header of a chunk.
    Header(ChunkKey, Option<Header>),
    /// A group of a chunk; an empty one is removed.
    Group(ChunkKey, u32, Group),
}

/// A durable map from chunks to blocks. Calls block and may come from several threads, but only one thread writes.
pub trait Index: Send + Sync + 'static {
    /// The header of a chunk.
    ///
    /// # Errors
    /// See [`IndexError`].
    fn header(&self, key: ChunkKey) -> Result<Option<Header>, IndexError>;

    /// One group of a chunk, if it has any block.
    ///
    /// # Errors
    /// See [`IndexError`].
    fn group(&self, key: ChunkKey, group: u32) -> Result<Option<Group>, IndexError>;

    /// A group, or the header for `None`, if it can be looked up without the disk. It does not block. An absent group
    /// is empty.
    fn cached(&self, key: ChunkKey, group: Option<u32>) -> Option<IndexChange>;

    /// All groups of a chunk, in order.
    ///
    /// # Errors
    /// See [`IndexError`].
    fn groups(&self, key: ChunkKey) -> Result<Vec<(u32, Group)>, IndexError>;

    /// Up to `max` headers after `after` in key order, of one chain or of all. Listing one chain does not scan the
    /// others.
    ///
    /// # Errors
    /// See [`IndexError`].
    fn headers(
        &self,
        chain: Option<ChainId>,
        after: Option<ChunkKey>,
        max: usize,
    ) -> Result<Vec<(ChunkKey, Header)>, IndexError>;

    /// Calls `see` for every group.
    ///
    /// # Errors
    /// See [`IndexError`].
    fn each_group(&self, see: &mut dyn FnMut(ChunkKey, u32, &Group)) -> Result<(), IndexError>;

    /// Applies the changes atomically and durably, and records `applied` as the last journal record in the index. A
    /// batch has at most one header for each chunk.
    ///
    /// # Errors
    /// See [`IndexError`]. The changes may have been applied despite the error.
    fn write(&self, changes: &[IndexChange], applied: u64) -> Result<(), IndexError>;

    /// The journal's last record that is in the index; 0: none.
    ///
    /// # Errors
    /// See [`IndexError`].
    fn applied(&self) -> Result<u64, IndexError>;

    /// A number that grows with every batch, and becomes durable with it.
    ///
    /// # Errors
    /// See [`IndexError`].
    fn progress(&self) -> Result<u64, IndexError>;

    /// Bytes it wrote to the disk since it was opened.
    fn written_bytes(&self) -> u64;
}
