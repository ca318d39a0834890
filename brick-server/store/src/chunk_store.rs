//! The [`ChunkStore`] trait and its types. The engine implements it, and so does the brick server's simulation.

use std::any::Any;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use wire::brick::{Extent, LostBlock, Mask, WriteOp, WriterId};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_CHUNK_BYTES};
use wire::id::{ChainId, ChunkVersion, Ino};

use crate::disk::ServiceTime;
use crate::disk::aligned::Aligned;
use crate::disk::read_ring::{ReadRing, Transfer};
use crate::index::record::digest_of_mask;
use crate::{Header, PathRewrite, PieceDigest, StoreCounters, StoreError};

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
    /// The chunk's version, or 0 if the chunk does not exist.
    pub version: ChunkVersion,
    /// The bytes. They stop at the end of the chunk.
    pub data: Bytes,
}

/// Where a lookup may search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lookup {
    /// Only in memory. It does not block.
    InMemory,
    /// On the disk too.
    Blocking,
}

/// What a chunk has in one block, as a [layer](wire::layer).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cover {
    /// Nothing. The lower layers show through.
    Clear,
    /// A hole that hides the lower layers.
    Hole,
    /// Data.
    Data,
}

/// A read whose blocks were looked up. Only the store that made it can finish it.
#[derive(Debug)]
pub struct PlannedRead {
    /// The blocks, of which `transfers` are still on the disk.
    pub(crate) buffer: Aligned,
    pub(crate) transfers: Vec<Transfer>,
    pub(crate) plan: Box<dyn Any + Send>,
}

impl PlannedRead {
    /// Fetches the blocks. Returns `None` if the ring is full or a transfer fails.
    pub async fn transfer(self, ring: &ReadRing) -> Option<PlannedRead> {
        let PlannedRead { buffer, transfers, plan } = self;
        Some(PlannedRead { buffer: ring.read(buffer, transfers).await?, transfers: Vec::new(), plan })
    }
}

/// A write that is ready to be published. Dropping it frees its blocks. Only the store that made it knows its content.
#[derive(Debug)]
pub struct Prepared(Box<dyn Any + Send>);

impl Prepared {
    /// Wraps what a store needs to publish a change.
    pub fn new(change: impl Any + Send) -> Prepared {
        Prepared(Box::new(change))
    }

    /// Unwraps the store's value.
    ///
    /// # Errors
    /// [`StoreError::Range`] if another kind of store made it.
    pub fn open<T: Any>(self) -> Result<T, StoreError> {
        self.0.downcast().map(|change| *change).map_err(|_| StoreError::Range)
    }
}

/// The parts of a chunk's replacement that are written so far. Dropping it frees their blocks. Only the store that
/// staged the first part knows its content.
#[derive(Debug)]
pub struct Staged {
    key: ChunkKey,
    parts: Option<Box<dyn Any + Send>>,
    digest: u64,
    mask: Mask,
}

impl Staged {
    /// An empty replacement for a chunk.
    pub fn of(key: ChunkKey) -> Staged {
        Staged::masked(key, Mask::default())
    }

    /// An empty replacement that has a mask.
    pub fn masked(key: ChunkKey, mask: Mask) -> Staged {
        Staged { key, parts: None, digest: 0, mask }
    }

    /// The mask that the chunk gets.
    pub fn mask(&self) -> &Mask {
        &self.mask
    }

    /// The chunk that the content is for.
    pub fn key(&self) -> ChunkKey {
        self.key
    }

    /// Digest of the content so far.
    pub fn digest(&self) -> u64 {
        self.digest.wrapping_add(digest_of_mask(&self.mask))
    }

    /// Takes the store's value, or the default if nothing is staged.
    ///
    /// # Errors
    /// [`StoreError::Range`] if another kind of store put it in.
    pub fn take<T: Any + Default>(&mut self) -> Result<T, StoreError> {
        match self.parts.take() {
            None => Ok(T::default()),
            Some(parts) => parts.downcast().map(|parts| *parts).map_err(|_| StoreError::Range),
        }
    }

    /// Puts the store's value back, with the digest of its blocks.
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
    /// Bytes available for new data.
    pub free_bytes: u64,
    /// The size of the disk, or this store's share of it; 0 if unknown. Other programs may use a part of it.
    pub disk_bytes: u64,
    /// The stores of this process among which the disk is divided, including this one.
    pub sharers: u64,
    /// The part of `free_bytes` that the data files have yet to take from the disk.
    pub growable_bytes: u64,
    /// The number of chunks.
    pub chunks: u64,
}

/// How much data waits for a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// Everything is committed.
    Clean,
    /// Some data is not committed.
    Some,
    /// A commit should begin now.
    Much,
    /// Writers should wait for a commit.
    TooMuch,
}

/// The effect of a truncation or removal on a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Truncated {
    /// The chunk's previous header.
    pub before: Header,
    /// Blocks that became free.
    pub freed_blocks: u32,
}

/// Chunks on one disk. Calls block and may come from many threads. The caller serialises the writes of one chunk; the
/// loser of a race gets [`StoreError::Version`].
pub trait ChunkStore: Send + Sync + 'static {
    /// The header of a chunk, if it exists.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    fn chunk(&self, key: ChunkKey) -> Result<Option<Header>, StoreError>;

    /// Up to `len` bytes from `offset`, verified. It bypasses the read cache, so it finds corruption on the disk.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`], [`StoreError::Failed`].
    fn read(&self, key: ChunkKey, offset: u32, len: u32) -> Result<ReadBytes, StoreError>;

    /// Like [`ChunkStore::read`], but through the read cache. It is for clients, and not for a check or a repair.
    ///
    /// # Errors
    /// As [`ChunkStore::read`].
    fn read_cached(&self, key: ChunkKey, offset: u32, len: u32) -> Result<ReadBytes, StoreError> {
        self.read(key, offset, len)
    }

    /// Lets all blocks of the next read of a file enter the read cache, even if the file counts as a stream.
    fn cache_next_read(&self, _file: wire::id::Ino) {}

    /// Starts a ring for [`PlannedRead::transfer`] on the current runtime, if the store can use io_uring.
    fn start_ring(&self) -> Option<ReadRing> {
        None
    }

    /// Looks up the blocks of a read of `(offset, len)`, and takes those that the read cache has. If it returns `None`,
    /// [`ChunkStore::read_cached`] gives the bytes or the error.
    fn plan_read(&self, _key: ChunkKey, _range: (u32, u32), _how: Lookup) -> Option<PlannedRead> {
        None
    }

    /// Verifies a read after its transfer. It does not block. If it returns `None`, [`ChunkStore::read_cached`] gives the
    /// bytes or the error.
    fn finish_read(&self, _read: PlannedRead) -> Option<ReadBytes> {
        None
    }

    /// Like [`ChunkStore::read`], but returns zeros for corrupt blocks and lists them.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    fn read_lossy(
        &self,
        key: ChunkKey,
        offset: u32,
        len: u32,
    ) -> Result<(ReadBytes, Vec<LostBlock>), StoreError>;

    /// Performs the steps of a write that can fail, without making it visible. `base` is the version that it applies
    /// to.
    ///
    /// # Errors
    /// Every [`StoreError`]; nothing has changed then.
    fn prepare(
        &self,
        key: ChunkKey,
        base: ChunkVersion,
        change: WriteOp,
        data: &Bytes,
    ) -> Result<Prepared, StoreError>;

    /// Whether [`ChunkStore::chunk`], and each step of a write to these bytes, would return without waiting for the disk.
    /// This method does not block. Another thread can change the answer at any moment.
    fn is_in_memory(&self, _key: ChunkKey, _bytes: Range<u32>) -> bool {
        false
    }

    /// Makes a prepared write visible as version `to`, which must be above its base.
    ///
    /// A clone takes the content that its source has at this moment, and shares its blocks. It lengthens the chunk to the
    /// source's last byte in the range, and never shortens it. A merge does the same with the blocks that its source
    /// covers. An overlay lengthens the chunk even if it punches a hole, so that the mask lies within the chunk.
    ///
    /// # Errors
    /// [`StoreError::Version`], [`StoreError::Range`], [`StoreError::Failed`]. The prepared write is dropped then.
    fn publish(
        &self,
        prepared: Prepared,
        chain: ChainId,
        writer: Option<WriterId>,
        to: ChunkVersion,
    ) -> Result<Header, StoreError>;

    /// Writes a part of a chunk's replacement. The part is block-aligned and lies after the earlier parts. Up to the
    /// chunk's present number of blocks count as an overwrite, which a full store accepts.
    ///
    /// # Errors
    /// [`StoreError::NoSpace`], [`StoreError::ReserveBusy`], [`StoreError::Range`], [`StoreError::Failed`].
    fn stage(&self, staged: &mut Staged, offset: u32, data: &Bytes) -> Result<(), StoreError>;

    /// Stages the chunk's present bytes in a range, with zeros for holes. It does not read whole blocks, so a corrupt
    /// block stays corrupt until a reader or the scrubber finds it.
    ///
    /// # Errors
    /// As [`ChunkStore::stage`]. [`StoreError::Corrupt`] if the range ends inside a corrupt block.
    fn stage_existing(&self, staged: &mut Staged, part: Extent) -> Result<(), StoreError>;

    /// Stages a block that no replica can read. Reads of it fail here too, until it is overwritten or repaired.
    ///
    /// # Errors
    /// As [`ChunkStore::stage`].
    fn stage_lost(&self, staged: &mut Staged, lost: LostBlock) -> Result<(), StoreError>;

    /// Atomically replaces a chunk's content and mask with the staged ones.
    ///
    /// # Errors
    /// [`StoreError::Version`] if the chunk has changed since [`ChunkStore::stage_existing`], [`StoreError::Range`],
    /// [`StoreError::Failed`].
    fn switch(
        &self,
        key: ChunkKey,
        chain: ChainId,
        version: ChunkVersion,
        len: u32,
        staged: Staged,
    ) -> Result<(), StoreError>;

    /// Changes a chunk's version and keeps its bytes.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    fn set_version(&self, key: ChunkKey, chain: ChainId, version: ChunkVersion) -> Result<(), StoreError>;

    /// Removes a chunk unless it is newer than `up_to`.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    fn remove(&self, key: ChunkKey, up_to: ChunkVersion) -> Result<Option<Truncated>, StoreError>;

    /// Shortens a chunk to `len`, if it is longer; its version then grows by [`TRUNCATION_STEP`].
    ///
    /// # Errors
    /// [`StoreError::Corrupt`], [`StoreError::NoSpace`], [`StoreError::Failed`].
    fn truncate(&self, key: ChunkKey, len: u32) -> Result<Option<Truncated>, StoreError>;

    /// [`ChunkStore::truncate`] within a corrupt block. `kept` has the bytes of that block before `len`, and can lack zeros at
    /// its end. Without them, the block stays corrupt.
    ///
    /// # Errors
    /// [`StoreError::NoSpace`], [`StoreError::Failed`].
    fn truncate_corrupt(
        &self,
        key: ChunkKey,
        len: u32,
        kept: Option<&[u8]>,
    ) -> Result<Option<Truncated>, StoreError>;

    /// Repairs a corrupt block if `data`, padded with zeros, matches the block's checksum. Returns whether it did.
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

    /// Lists up to `max` chunks after `after` in key order, of one chain or of all. The flag is true at the end of the
    /// listing.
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

    /// The chunk's header, if it exists, and its data extents in order. Adjacent extents are merged.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    fn extents(&self, key: ChunkKey) -> Result<(Option<Header>, Vec<Extent>), StoreError>;

    /// The mask of a chunk. It is empty if the chunk does not exist.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    fn mask(&self, key: ChunkKey) -> Result<Mask, StoreError>;

    /// The numbers of a chunk's blocks that it shares with another chunk, after a clone or a merge.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    fn shared_blocks(&self, key: ChunkKey) -> Result<Vec<u32>, StoreError>;

    /// What a chunk has in each of these blocks. The list stops at the end of the chunk, or earlier if the other blocks
    /// are clear. It is `None` only if a lookup in memory is not enough.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    fn cover(&self, key: ChunkKey, blocks: Range<u32>, how: Lookup)
    -> Result<Option<Vec<Cover>>, StoreError>;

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

    /// Records the paths of files for salvage. They become durable with the next commit.
    ///
    /// # Errors
    /// [`StoreError::NoSpace`], [`StoreError::Failed`].
    fn record_paths(&self, names: &[(Ino, Bytes)]) -> Result<(), StoreError>;

    /// Takes up to `max` inodes that got a new chunk since the last call, and whose paths may be unknown. It misses
    /// some after a restart, or when very many arrive at once.
    fn new_inodes(&self, max: usize) -> Vec<Ino>;

    /// One step of rewriting all paths. The last step drops the paths that were recorded before the first.
    ///
    /// # Errors
    /// As [`ChunkStore::record_paths`].
    fn rewrite_paths(&self, step: PathRewrite<'_>) -> Result<(), StoreError>;

    /// Makes everything published durable.
    ///
    /// # Errors
    /// [`StoreError::NoSpace`] if neither the index nor a spill file has space. Nothing is lost then, and a later
    /// commit may succeed. [`StoreError::Failed`].
    fn commit(&self) -> Result<(), StoreError>;

    /// Copies committed state from the journal to the data files, the owner table and, space permitting, the index.
    /// This adds no durability, but [`salvage`](crate::salvage) then finds the data without the journal.
    ///
    /// # Errors
    /// [`StoreError::NoSpace`], [`StoreError::Failed`]. The journal still has everything.
    fn write_back(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Commits and writes back for the last time.
    ///
    /// # Errors
    /// As [`ChunkStore::commit`].
    fn close(&self) -> Result<(), StoreError> {
        self.commit()?;
        // A failure is logged, and loses nothing.
        let _ = self.write_back();
        Ok(())
    }

    /// How much data waits for a commit.
    fn pressure(&self) -> Pressure;

    /// The sequence number of the last durable journal record. It never decreases, even across restarts. It is 0 before
    /// the first commit, and for a store without a journal.
    fn records(&self) -> u64;

    /// The counters since the store was opened.
    fn counters(&self) -> StoreCounters;

    /// How full it is.
    fn usage(&self) -> Usage;

    /// Whether the store has ample free blocks for `bytes`.
    fn has_space(&self, bytes: u64) -> bool;

    /// How long the disk has had outstanding requests without completing any.
    fn stalled_for(&self) -> Duration {
        Duration::ZERO
    }

    /// The work of the disk since the store was opened. It does not block.
    fn service_time(&self) -> ServiceTime {
        ServiceTime::default()
    }

    /// Whether [`ChunkStore::defragment`] would rewrite a part of the chunk.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    fn is_fragmented(&self, _key: ChunkKey) -> Result<bool, StoreError> {
        Ok(false)
    }

    /// Moves the blocks of the MiB at `offset` together, if they are scattered, intact and not shared. The chunk keeps its
    /// version and its digest. Returns the bytes that it has moved.
    ///
    /// # Errors
    /// [`StoreError::NoSpace`], [`StoreError::Failed`].
    fn defragment(&self, _key: ChunkKey, _offset: u32) -> Result<u64, StoreError> {
        Ok(0)
    }

    /// The reason for the store's failure, if it has failed.
    fn failure(&self) -> Option<String>;

    /// Marks the store as failed. It rejects every later call.
    fn fail(&self, why: String);
}
