//! The index, as narrow as the store needs it. It is a cache of the journal, and behind it by the [backlog](crate::journal::write_buffer).
//!
//! 1. After a crash it holds the batches that were written, and of one that failed or was under way all or nothing.

#[cfg(test)]
pub(crate) mod memory;
pub(crate) mod pieces;
pub mod record;
pub mod rocks;

use wire::chunk::ChunkKey;
use wire::id::ChainId;

use record::{Group, Header};

/// What was wrong with the index. A store whose index failed serves no more.
#[derive(Debug, Clone, thiserror::Error)]
pub enum IndexError {
    /// No room for it: it can be read, and the same may succeed later.
    #[error("no room for the index: {0}")]
    NoSpace(String),
    /// Anything else.
    #[error("the index failed: {0}")]
    Failed(String),
}

/// One step of a batch.
// Nearly all are groups: a box would cost more than it saves.
#[allow(clippy::large_enum_variant)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IndexChange {
    /// All groups of a chunk are forgotten.
    Wipe(ChunkKey),
    /// The header of a chunk, or none.
    Header(ChunkKey, Option<Header>),
    /// A group of a chunk; an empty one is removed.
    Group(ChunkKey, u32, Group),
}

/// Chunk -> blocks, durable. Calls block and may come from several threads; there is one
/// writer.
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

    /// Whether a group, or the header for `None`, can be looked up without the disk. It does not block.
    fn is_cached(&self, key: ChunkKey, group: Option<u32>) -> bool;

    /// All groups of a chunk, in order.
    ///
    /// # Errors
    /// See [`IndexError`].
    fn groups(&self, key: ChunkKey) -> Result<Vec<(u32, Group)>, IndexError>;

    /// Up to `max` headers in order of key, after `after`; of one chain, in a time that does not grow with the others, or of all.
    ///
    /// # Errors
    /// See [`IndexError`].
    fn headers(
        &self,
        chain: Option<ChainId>,
        after: Option<ChunkKey>,
        max: usize,
    ) -> Result<Vec<(ChunkKey, Header)>, IndexError>;

    /// Shows every group there is.
    ///
    /// # Errors
    /// See [`IndexError`].
    fn each_group(&self, see: &mut dyn FnMut(ChunkKey, u32, &Group)) -> Result<(), IndexError>;

    /// Carries out all changes durably, or none, and marks the journal's record `applied` as the last one
    /// that is in the index. They have one header of a chunk at most.
    ///
    /// # Errors
    /// See [`IndexError`]; they may have been carried out all the same.
    fn write(&self, changes: &[IndexChange], applied: u64) -> Result<(), IndexError>;

    /// The journal's last record that is in the index; 0: none.
    ///
    /// # Errors
    /// See [`IndexError`].
    fn applied(&self) -> Result<u64, IndexError>;

    /// A number that grows with every batch, and is as durable as that.
    ///
    /// # Errors
    /// See [`IndexError`].
    fn progress(&self) -> Result<u64, IndexError>;

    /// Bytes it wrote to the disk since it was opened.
    fn written_bytes(&self) -> u64;
}
