//! The [`ChunkStore`] trait and its types. The engine implements it, and so does the brick server's simulation.

use std::any::Any;
use std::time::Duration;

use bytes::Bytes;
use wire::brick::{Change, Extent, LostBlock, WriterId};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_CHUNK_BYTES};
use wire::id::{ChainId, ChunkVersion, Ino};

use crate::{Header, PieceDigest, Renewal, StoreCounters, StoreError};

/// What shortening a chunk adds to its version. Each replica truncates by itself. A step of one could give a
/// truncated copy the version of another copy that applied a write instead.
pub const TRUNCATION_STEP: u64 = 1 << 20;

/// Whether a clone can cover this range: at least one block, whole blocks only, and within the largest chunk.
pub fn is_clone_range(offset: u32, len: u32) -> bool {
    let is_inside = offset.checked_add(len).is_some_and(|end| end <= MAX_CHUNK_BYTES);
    is_inside && len > 0 && offset.is_multiple_of(BLOCK_BYTES) && len.is_multiple_of(BLOCK_BYTES)
}

/// Bytes of a chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadBytes {
    /// Version they were read at; 0: there is no such chunk.
    pub version: ChunkVersion,
    /// The bytes; they end where the chunk ends.
    pub data: Bytes,
}

/// A change that only has to be published. Dropped otherwise, what it took is free again. What
/// is in it is the matter of the store that made it.
#[derive(Debug)]
pub struct Prepared(Box<dyn Any + Send>);

impl Prepared {
    /// Wraps what a store needs to publish a change.
    pub fn new(change: impl Any + Send) -> Prepared {
        Prepared(Box::new(change))
    }

    /// What the store put in.
    ///
    /// # Errors
    /// [`StoreError::Range`] if another kind of store made it.
    pub fn open<T: Any>(self) -> Result<T, StoreError> {
        self.0.downcast().map(|change| *change).map_err(|_| StoreError::Range)
    }
}

/// The parts of a chunk's future content that are there already. Dropped otherwise, what they
/// took is free again. What is in it is the matter of the store it was given to first.
#[derive(Debug)]
pub struct Staged {
    key: ChunkKey,
    parts: Option<Box<dyn Any + Send>>,
    digest: u64,
}

impl Staged {
    /// Nothing yet of what this chunk is to be.
    pub fn of(key: ChunkKey) -> Staged {
        Staged { key, parts: None, digest: 0 }
    }

    /// The chunk that the content is for.
    pub fn key(&self) -> ChunkKey {
        self.key
    }

    /// Digest of the content so far.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// What the store has put in, or nothing yet.
    ///
    /// # Errors
    /// [`StoreError::Range`] if another kind of store put it in.
    pub fn take<T: Any + Default>(&mut self) -> Result<T, StoreError> {
        match self.parts.take() {
            None => Ok(T::default()),
            Some(parts) => parts.downcast().map(|parts| *parts).map_err(|_| StoreError::Range),
        }
    }

    /// Puts it back, with its digest.
    pub fn put(&mut self, digest: u64, parts: impl Any + Send) {
        self.digest = digest;
        self.parts = Some(Box::new(parts));
    }
}

/// How full a store is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    /// Bytes of blocks in use.
    pub used_bytes: u64,
    /// Bytes it can still take.
    pub free_bytes: u64,
    /// Size of its disk, or of its part of one that it shares; 0 where nobody knows. Others may have taken some of it.
    pub disk_bytes: u64,
    /// Chunks.
    pub chunks: u64,
}

/// How much waits for a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// Nothing does.
    Clean,
    /// Something does.
    Some,
    /// A commit should begin now.
    Much,
    /// Writers should wait for one.
    TooMuch,
}

/// Part of the answer to a cut: what it did to a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shrunk {
    /// The chunk's header before.
    pub before: Header,
    /// Blocks that became free.
    pub freed_blocks: u32,
}

/// Chunks on one disk. Calls block, and may come from many threads; changes of one chunk must
/// come one after another, or those that lose get [`StoreError::Version`].
pub trait ChunkStore: Send + Sync + 'static {
    /// What is known of a chunk, if it exists.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    fn chunk(&self, key: ChunkKey) -> Result<Option<Header>, StoreError>;

    /// Up to `len` bytes from `offset`, verified.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`], [`StoreError::Failed`].
    fn read(&self, key: ChunkKey, offset: u32, len: u32) -> Result<ReadBytes, StoreError>;

    /// [`ChunkStore::read`] where blocks that fail their checksum read as zeros, and are named with it.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    fn read_what_is_left(
        &self,
        key: ChunkKey,
        offset: u32,
        len: u32,
    ) -> Result<(ReadBytes, Vec<LostBlock>), StoreError>;

    /// Does all of a change that can fail, without anyone seeing it. `base` is the version it
    /// builds on.
    ///
    /// # Errors
    /// Every [`StoreError`]; nothing has changed then.
    fn prepare(
        &self,
        key: ChunkKey,
        base: ChunkVersion,
        change: Change,
        data: &Bytes,
    ) -> Result<Prepared, StoreError>;

    /// Whether [`ChunkStore::chunk`], and each step of a write to these bytes, would return without waiting for the disk.
    /// This method does not block. Another thread can change the answer at any moment.
    fn is_in_memory(&self, _key: ChunkKey, _bytes: std::ops::Range<u32>) -> bool {
        false
    }

    /// Makes a prepared change visible as version `to`, which is above the one it builds on.
    ///
    /// A clone takes the content that its source has at this moment, and shares its blocks. It lengthens the chunk to the
    /// source's last byte in the range, and never shortens it.
    ///
    /// # Errors
    /// [`StoreError::Version`], [`StoreError::Range`], [`StoreError::Failed`]; what was prepared is dropped then.
    fn publish(
        &self,
        prepared: Prepared,
        chain: ChainId,
        writer: Option<WriterId>,
        to: ChunkVersion,
    ) -> Result<Header, StoreError>;

    /// Writes a part of a chunk's future content, block-aligned, after what was staged before. As many blocks as the chunk has now
    /// count as written over, which a full store has room for.
    ///
    /// # Errors
    /// [`StoreError::NoSpace`], [`StoreError::Crowded`], [`StoreError::Range`], [`StoreError::Failed`].
    fn stage(&self, staged: &mut Staged, offset: u32, data: &Bytes) -> Result<(), StoreError>;

    /// [`ChunkStore::stage`] of what the chunk has there now, with zeros where it has nothing. Whole blocks are not read: one that has
    /// rotted stays so until a reader or the scrubber meets it.
    ///
    /// # Errors
    /// As [`ChunkStore::stage`]; [`StoreError::Corrupt`] of a block that is cut through.
    fn stage_kept(&self, staged: &mut Staged, part: Extent) -> Result<(), StoreError>;

    /// Stages a block that nobody can read any more: reading it fails here, too, until it is written or put
    /// right.
    ///
    /// # Errors
    /// As [`ChunkStore::stage`].
    fn stage_lost(&self, staged: &mut Staged, lost: LostBlock) -> Result<(), StoreError>;

    /// Makes what was staged the whole content of a chunk.
    ///
    /// # Errors
    /// [`StoreError::Version`] if it has changed since something of it was kept, [`StoreError::Range`], [`StoreError::Failed`].
    fn switch(
        &self,
        key: ChunkKey,
        chain: ChainId,
        version: ChunkVersion,
        len: u32,
        staged: Staged,
    ) -> Result<(), StoreError>;

    /// Gives a chunk another version, with the bytes it has.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    fn set_version(&self, key: ChunkKey, chain: ChainId, version: ChunkVersion) -> Result<(), StoreError>;

    /// Removes a chunk unless it is newer than `up_to`.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    fn remove(&self, key: ChunkKey, up_to: ChunkVersion) -> Result<Option<Shrunk>, StoreError>;

    /// Shortens a chunk to `len`, if it is longer; its version then grows by [`TRUNCATION_STEP`].
    ///
    /// # Errors
    /// [`StoreError::Corrupt`], [`StoreError::NoSpace`], [`StoreError::Failed`].
    fn cut(&self, key: ChunkKey, len: u32) -> Result<Option<Shrunk>, StoreError>;

    /// Puts a block right that fails its checksum: `data`, padded with zeros, must be exactly
    /// what the checksum was made of. Says whether it was.
    ///
    /// # Errors
    /// [`StoreError::NoSpace`], [`StoreError::Failed`].
    fn repair(
        &self,
        key: ChunkKey,
        version: ChunkVersion,
        block: u32,
        data: &[u8],
    ) -> Result<bool, StoreError>;

    /// Up to `max` chunks in order, after `after`, of one chain or all; and whether that was
    /// the last one.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    #[allow(clippy::type_complexity)]
    fn list(
        &self,
        chain: Option<ChainId>,
        after: Option<ChunkKey>,
        max: usize,
    ) -> Result<(Vec<(ChunkKey, Header)>, bool), StoreError>;

    /// Where a chunk holds data, in order, not touching; and its header, if it exists.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    fn extents(&self, key: ChunkKey) -> Result<(Option<Header>, Vec<Extent>), StoreError>;

    /// BLAKE3 of a chunk's content, and how many of its blocks fail their checksum.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    fn verify(&self, key: ChunkKey) -> Result<([u8; 32], u32), StoreError>;

    /// The chunk's header, if it exists, and a digest for each 64 KiB piece of it up to its
    /// end.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`], [`StoreError::Failed`].
    fn pieces(&self, key: ChunkKey) -> Result<(Option<Header>, Vec<PieceDigest>), StoreError>;

    /// Notes paths of files for `salvage`; durable with the next commit.
    ///
    /// # Errors
    /// [`StoreError::NoSpace`], [`StoreError::Failed`].
    fn note_names(&self, names: &[(Ino, Bytes)]) -> Result<(), StoreError>;

    /// Up to `max` files that got a chunk here since they were asked for last, so that their names
    /// may not be known. After a restart, or where very many come at once, some are missing.
    fn nameless(&self, max: usize) -> Vec<Ino>;

    /// A step of noting all names again: what was noted before the first one is forgotten with the last.
    ///
    /// # Errors
    /// As [`ChunkStore::note_names`].
    fn renew_names(&self, step: Renewal<'_>) -> Result<(), StoreError>;

    /// Makes everything published durable.
    ///
    /// # Errors
    /// [`StoreError::NoSpace`] if neither the index nor a summary has room: nothing is lost, and a later commit
    /// may succeed. [`StoreError::Failed`].
    fn commit(&self) -> Result<(), StoreError>;

    /// Brings what was committed from the journal to data files, table of owners and index, as far as that has room. Nothing
    /// gets more durable by it; but [`salvage`](crate::salvage) finds it then without the journal.
    ///
    /// # Errors
    /// [`StoreError::NoSpace`], [`StoreError::Failed`]; the journal has it all.
    fn write_back(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// The last commit, and a write-back.
    ///
    /// # Errors
    /// As [`ChunkStore::commit`].
    fn close(&self) -> Result<(), StoreError> {
        self.commit()?;
        // A failure is logged, and loses nothing.
        let _ = self.write_back();
        Ok(())
    }

    /// How much waits for a commit.
    fn pressure(&self) -> Pressure;

    /// Number of the last record of its journal: what it names is on stable storage, and it only grows, over all openings. 0 where
    /// nothing was ever committed, or nobody counts.
    fn records(&self) -> u64;

    /// What it has counted since it was opened.
    fn counters(&self) -> StoreCounters;

    /// How full it is.
    fn usage(&self) -> Usage;

    /// Whether `bytes` can be taken without a second thought.
    fn has_room(&self, bytes: u64) -> bool;

    /// For how long its disk has left something unanswered, and answered nothing else.
    fn silence(&self) -> Duration {
        Duration::ZERO
    }

    /// Why it serves no more, if so.
    fn failure(&self) -> Option<String>;

    /// Declares it failed: every later call is refused.
    fn fail(&self, why: String);
}
