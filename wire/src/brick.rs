//! The requests that a brick serves, and its replies. Data travels in the payload, beside the header.
//!
//! A client sends a write to the head of a chain, which orders it and forwards it. An acknowledged write is
//! *unstable*: every in-sync replica has it in memory. [`BrickRequest::Commit`] makes it durable on one brick, as in
//! NFS version 3.
//!
//! In the comment of a request, `->` names the variant of [`BrickReply`] that answers it.

mod layers;
mod need;
mod remote;
mod scatter;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::chunk::{ChunkKey, LastChunks};
use crate::grant::AccessGrant;
use crate::handshake::Service;
use crate::id::{BootId, BrickId, CallSeq, ChainEpoch, ChainId, ChunkVersion, Ino, MapEpoch, SessionId};
use crate::net::{CallError, Protocol};
use crate::status::Status;
use crate::version::{Added, Since};

pub use layers::{Below, LayerQuery, LayerRead, Mask, Merge, Overlay, OverlayPayload};
pub use need::{LayerBytes, Need};
pub use remote::{Remote, RemoteRead, RemoteReader};
pub use scatter::Scatter;

/// A chain at the epoch that the caller knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainRef {
    /// The chain.
    pub id: ChainId,
    /// Its epoch. A brick that knows another epoch rejects the request.
    pub epoch: ChainEpoch,
}

/// Identifies a write. A brick uses it to reject ended sessions and to recognise a retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WriterId {
    /// The writer's session.
    pub session: SessionId,
    /// The request's sequence number in that session.
    pub seq: CallSeq,
}

/// The header of a request to a brick.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrickCall {
    /// The target brick. One process may serve several.
    pub brick: BrickId,
    /// The epoch of the caller's map. A brick with an older map fetches a new one before it serves the request.
    pub map: MapEpoch,
    /// The operation.
    pub request: BrickRequest,
    /// A restricted client's grants for the files that the request names.
    pub grants: Since<4, Vec<AccessGrant>>,
    /// For a [`BrickRequest::Commit`]: a program waits for it, and has written little. A slow disk holds its streams back.
    pub goes_first: Since<6, bool>,
    /// For a read: all its blocks enter the read cache, and the reply has no data.
    pub warms: Since<6, bool>,
}

impl BrickCall {
    /// A call without grants.
    pub fn new(brick: BrickId, map: MapEpoch, request: BrickRequest) -> BrickCall {
        let (grants, goes_first, warms) = Default::default();
        BrickCall { brick, map, request, grants, goes_first, warms }
    }
}

/// A modification of a chunk's bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteOp {
    /// Writes the request's payload at `offset`.
    Write {
        /// The offset in the chunk, in bytes.
        offset: u32,
    },
    /// Zeroes a range, and frees the whole blocks in it.
    Punch {
        /// The offset in the chunk, in bytes.
        offset: u32,
        /// The length, in bytes.
        len: u32,
    },
    /// Replaces a range with the same range of another chunk in the chain, and shares that chunk's blocks. The range
    /// becomes a hole where the source has a hole or does not exist.
    Clone {
        /// The source.
        from: ChunkKey,
        /// The offset in both chunks, in bytes. It is a multiple of the block size.
        offset: u32,
        /// The length, in bytes. It is a multiple of the block size, and at most the chunk size.
        len: u32,
    },
    /// Writes or punches a range that hides lower layers.
    Overlay(Added<4, Overlay>),
    /// Takes the blocks of the layer above.
    Merge(Added<4, Merge>),
    /// Writes several separate blocks.
    Scatter(Added<6, Scatter>),
}

impl WriteOp {
    /// The chunk whose blocks the change shares, if there is one.
    pub fn source(&self) -> Option<ChunkKey> {
        match *self {
            WriteOp::Clone { from, .. } | WriteOp::Merge(Added(Merge { from, .. })) => Some(from),
            WriteOp::Write { .. } | WriteOp::Punch { .. } | WriteOp::Overlay(_) | WriteOp::Scatter(_) => None,
        }
    }
}

/// A write that its client has abandoned without a final reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbandonedWrite {
    /// The chain.
    pub chain: ChainRef,
    /// The chunk.
    pub key: ChunkKey,
    /// The identity of the write.
    pub writer: WriterId,
}

/// Identifies a payload that travels down the chain ahead of its write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PipelinedPayload {
    /// The head that started the pipeline, and its incarnation.
    pub head: (BrickId, BootId),
    /// A number that is unique in that incarnation.
    pub number: u64,
    /// The length of the whole payload, in bytes.
    pub len: u32,
}

/// The state of one copy of a chunk. Replicas compare their copies by it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkSummary {
    /// The chunk.
    pub key: ChunkKey,
    /// The chain through which it was written.
    pub chain: ChainId,
    /// Its version on this brick.
    pub version: ChunkVersion,
    /// The offset after its last byte.
    pub len: u32,
    /// Bytes allocated for it.
    pub allocated_bytes: u32,
    /// A digest of the content, independent of the blocks that hold it. It distinguishes copies that a crash has left
    /// with the same version and different bytes.
    pub digest: u64,
    /// The last writer. `None` if the chunk was copied whole from another replica.
    pub writer: Option<WriterId>,
}

/// A range of a chunk that may hold data. Bytes outside all extents are zeros.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// The offset in the chunk, in bytes.
    pub offset: u32,
    /// The length, in bytes.
    pub len: u32,
}

impl Extent {
    /// The offset after the last byte, capped at `u32::MAX`.
    pub fn end(&self) -> u32 {
        self.offset.saturating_add(self.len)
    }
}

/// One part of the difference between two copies of a chunk. The replica keeps the bytes that no part covers.
///
/// The replica switches to the new content once it has the last part and the result has the expected digest. It rejects
/// the patch if its copy is not `base`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PatchPart {
    /// The state of the chunk after the patch.
    pub to: ChunkSummary,
    /// The version and digest of the replica's copy. Version 0 means that it has none.
    pub base: (ChunkVersion, u64),
    /// The ranges that this part replaces, in order and within one MiB. Parts arrive in order and share no block.
    pub ranges: Vec<Extent>,
    /// Set in the first part, which discards all earlier parts. It lists the allocated ranges of the head's copy,
    /// including blocks of zeros. The rest of the chunk is holes.
    pub first: Option<Vec<Extent>>,
    /// In the first part: the mask of the head's copy.
    pub mask: Since<4, Mask>,
    /// Whether this is the last part.
    pub last: bool,
    /// The blocks of this part that no replica can read, in order. If there are any, the part is a single range that
    /// starts at a block boundary.
    pub lost: Vec<LostBlock>,
}

/// A range of keys in a [`BrickRequest::CompareSpans`]. It starts after the previous span.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The last key of the range.
    pub last: ChunkKey,
    /// How much the reply says about the chunks in the range.
    pub detail: SpanDetail,
}

/// How much a reply says about a [`Span`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpanDetail {
    /// Nothing: the span is a gap between two others.
    Nothing,
    /// One digest of all its chunks.
    Digest,
    /// A summary of each chunk.
    Chunks,
}

/// The first 8 bytes of a BLAKE3 hash. Its input is a salt, and then the inode, index, version, length and digest of
/// each chunk, each as 8 little-endian bytes.
pub type SpanDigest = [u8; 8];

/// The most files in one [`BrickRequest::Truncate`].
pub const MAX_TRUNCATIONS: usize = 32;

/// The size to which a brick truncates its chunks of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Truncation {
    /// The file.
    pub ino: Ino,
    /// Its chunk size, in bytes.
    pub chunk_bytes: u32,
    /// Its new size, in bytes.
    pub size: u64,
}

/// The result of a [`Truncation`] on one brick.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Truncated {
    /// Bytes freed in the chunks of which this brick is the head. The sum over all bricks thus counts one copy.
    pub freed_bytes: u64,
    /// The number of chunks that had data past the new size.
    pub truncated_chunks: u64,
}

/// Orders the truncations of a file. A request that has timed out may still be in transit or queued in a brick after a
/// later one has completed and the file has been rewritten.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TruncationOrder {
    /// Increases with each leader of the namespace.
    pub term: u64,
    /// Increases with each request of one leader.
    pub number: u64,
}

/// The reads that a brick serves while it has no contact with the namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StaleRead {
    /// As [`BrickRequest::Read`].
    Read {
        /// The chunk.
        key: ChunkKey,
        /// The offset in the chunk, in bytes.
        offset: u32,
        /// The length, in bytes.
        len: u32,
    },
    /// As [`BrickRequest::Extents`].
    Extents {
        /// The chunk.
        key: ChunkKey,
    },
    /// As [`BrickRequest::ListFile`].
    ListFile {
        /// The file.
        ino: Ino,
        /// The index of the first chunk to list.
        from: u64,
        /// The most chunks to list. The brick caps it at 4,096.
        max: u32,
    },
    /// As [`BrickRequest::ReadLayers`].
    Layers(Added<4, LayerRead>),
}

/// The operations of a brick.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum BrickRequest {
    /// Reads at most [`crate::chunk::MAX_IO_BYTES`]. The reply's payload ends where the data ends, and the rest of the
    /// range is zeros. -> `Read`
    Read {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// The offset in the chunk, in bytes.
        offset: u32,
        /// The length, in bytes.
        len: u32,
    },
    /// Client to head: modifies a chunk on all in-sync replicas. -> `Written`
    #[strum(serialize = "change")]
    Write {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// The identity of this write.
        writer: WriterId,
        /// The session no longer waits for requests below this number. Such a request has no effect if it arrives late.
        answered_below: CallSeq,
        /// The modification.
        change: WriteOp,
        /// For a [`WriteOp::Overlay`]: the lower layers. The reply does not count a block as new that replaces one of
        /// theirs.
        below: Since<4, Below>,
        /// The offset in the chunk at which the file's committed data before this write ends. The head rejects the
        /// write with [`Status::DataLost`] if the chunk is shorter.
        follows: Since<5, u32>,
    },
    /// Makes every write that this brick has acknowledged durable. -> `Committed`
    Commit,
    /// Lists the ranges of a chunk that hold data. -> `Extents`
    Extents {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
    },
    /// Head to replica: applies the write that turns version `base` into version `to`. -> `Written`, or
    /// [`Status::Behind`] if the replica does not have `base`
    Forward {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// The identity of the client's write.
        writer: WriterId,
        /// The version before the write. 0 means that the chunk does not exist.
        base: ChunkVersion,
        /// The version after the write, normally the next one. A new chunk gets a version that, as far as the head
        /// knows, no earlier chunk with this key had.
        to: ChunkVersion,
        /// The modification.
        change: WriteOp,
        /// Set if the payload was sent ahead by [`BrickRequest::Pipeline`]. A replica that lacks it answers
        /// `PayloadMissing`.
        pipelined: Option<PipelinedPayload>,
    },
    /// Between replicas: removes a chunk that the head no longer has. -> `Done`
    Drop {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// The version to remove. The replica keeps a newer one.
        version: ChunkVersion,
    },
    /// Between replicas: as `Read`, for repair and resync. A replica serves it in any state. -> `Read`
    ReadCopy {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// The offset in the chunk, in bytes.
        offset: u32,
        /// The length, in bytes.
        len: u32,
    },
    /// Namespace to brick: frees all data of these files past their new sizes. Size 0 removes every chunk. The request
    /// is idempotent, and its effect is durable before the reply. -> `Truncated`, with an error for each file to retry
    #[strum(serialize = "trim")]
    Truncate {
        /// At most [`MAX_TRUNCATIONS`] files. A brick that was down has a pending truncation for every file that was
        /// removed meanwhile, and one request for each would cost more traffic than many writes.
        truncations: Vec<Truncation>,
        /// The brick answers [`Status::Busy`] for a file if it has already seen a later truncation of it.
        order: TruncationOrder,
    },
    /// Lists chunks in key order. -> `Chunks`
    List {
        /// The chain to list, or `None` for all chains.
        chain: Option<ChainId>,
        /// The last key of the previous page.
        after: Option<ChunkKey>,
        /// The most chunks to list. The brick caps it at 4,096.
        max: u32,
    },
    /// Verifies the checksum of every block of a chunk and reports how many are corrupt. The brick repairs them from
    /// another replica if there is one. -> `Verified`
    Verify {
        /// The chunk.
        key: ChunkKey,
    },
    /// To a replica that serves reads: lists a file's chunks in one chain, by index. A missing chunk is a hole.
    /// -> `Chunks`
    ListFile {
        /// The chain.
        chain: ChainRef,
        /// The file.
        ino: Ino,
        /// The index of the first chunk to list.
        from: u64,
        /// The most chunks to list. The brick caps it at 4,096.
        max: u32,
    },
    /// Replica to head: asks which version of each chunk is on all replicas. -> `Versions`
    #[strum(serialize = "settled")]
    QueryVersions {
        /// The chain.
        chain: ChainRef,
        /// The chunks.
        keys: Vec<ChunkKey>,
        /// Whether the head waits for in-flight writes. If not, it reports no version for a chunk that has one.
        wait: bool,
    },
    /// Replica to head: asks the head to make the replica's copy of a chunk equal to its own. -> `Done`
    #[strum(serialize = "level")]
    Reconcile {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// The replica that asks.
        replica: BrickId,
    },
    /// Between replicas: asks for the digests of the 64 KiB pieces of a chunk. -> `Pieces`
    Pieces {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
    },
    /// Head to replica: sends the data that the replica lacks, for one or more chunks. The payload holds the bytes of
    /// all parts. -> `Patched`
    Patch {
        /// The chain.
        chain: ChainRef,
        /// The replica applies the parts in order. Each succeeds or fails on its own.
        #[serde(with = "crate::deflated")]
        parts: Vec<PatchPart>,
    },
    /// Reports the scrubber's progress. -> `Scrub`
    Scrub {
        /// Starts a round now, at the rate of a requested round, unless one is running.
        begin: bool,
    },
    /// As [`BrickRequest::ReadCopy`], for a copy with blocks that no replica can read. -> `Damaged`
    #[strum(serialize = "read_left")]
    ReadDamaged {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// The offset in the chunk, in bytes. It is a multiple of the block size.
        offset: u32,
        /// The length, in bytes.
        len: u32,
    },
    /// Tests whether the brick is reachable. It does not touch the disk. -> `Done`, which echoes the payload
    Ping,
    /// Forwards a request and its payload to a brick that the client cannot reach. The inner request must be one that
    /// clients may send, and not another relay. -> the reply of that brick
    Relay {
        /// The target brick.
        to: BrickId,
        /// A [`BrickRequest`], encoded with postcard. A nested type would allow unbounded recursion in the decoder.
        request: Bytes,
    },
    /// Reads what the chain held when this brick last had contact with the namespace. A client sends it when it finds
    /// no leader. -> the reply to the inner read, or [`Status::Busy`] if the brick has contact with the namespace
    #[strum(serialize = "look_back")]
    StaleRead {
        /// The chain. The brick may know a later epoch than the caller.
        chain: ChainRef,
        /// The read.
        read: StaleRead,
    },
    /// To the next serving replica: the payload is a segment of a write that the head may still be receiving. The
    /// replica forwards it, and buffers it for the [`BrickRequest::Forward`] that names it. No chunk changes.
    /// -> `Pipelined`
    #[strum(serialize = "feed")]
    Pipeline {
        /// The chain.
        chain: ChainRef,
        /// The payload to which the segment belongs.
        pipelined: PipelinedPayload,
        /// The segment's offset in that payload, in bytes.
        offset: u32,
    },
    /// To a replica, from a brick that has left the chain and is about to free its copy of a chunk. The replica repairs
    /// its corrupt blocks from the payload, which may be empty. -> `Verified`, for the whole chunk after the repair
    #[strum(serialize = "mend")]
    Handoff {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// The payload's offset in the chunk, in bytes. It is a multiple of the block size.
        offset: u32,
    },
    /// Between replicas: narrows down the differences within [pieces](BrickRequest::Pieces) or dirty ranges. Bytes past
    /// the end of the chunk count as zeros. -> `Done`, whose payload has the first 4 bytes of the keyed BLAKE3 hash of
    /// each unit of each range
    Digests {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// The ranges to hash, with the same rules as [`PatchPart::ranges`].
        ranges: Vec<Extent>,
        /// The size of a unit: 4096, 512, 128 or 32.
        unit_bytes: u32,
        /// The key of BLAKE3.
        salt: [u8; 32],
    },
    /// To the head, from a replica that is about to send a [`BrickRequest::Drop`] with this version. If the head
    /// recreates the chunk, it must use a higher version. It replies once the chunk has no in-flight write. -> `Done`
    #[strum(serialize = "spent")]
    ReserveVersion {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// The version to reserve. It is below 2^63.
        version: ChunkVersion,
    },
    /// Between replicas: one round of set reconciliation. The receiver describes its chunks of a chain in just enough
    /// detail to find the differences. -> `Spans`, or `Chunks` with the first page after `after` if the spans hold too
    /// many chunks
    #[strum(serialize = "survey")]
    CompareSpans {
        /// The chain.
        chain: ChainId,
        /// The key before the first span.
        after: Option<ChunkKey>,
        /// The spans, in key order.
        #[serde(with = "crate::deflated")]
        spans: Vec<Span>,
        /// The salt of the [digests](SpanDigest).
        salt: SpanDigest,
    },
    /// As [`BrickRequest::List`] for all chains, but returns only the last chunk of each file. -> `Files`
    Files {
        /// The last key of the previous page.
        after: Option<ChunkKey>,
        /// The most chunks to scan. The brick caps it at 4,096.
        max: u32,
    },
    /// From a new head: asks whether the replica has recently removed a chunk that it lacks. -> `Tombstone`
    #[strum(serialize = "is_buried")]
    HasTombstone {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// The version of the head's copy.
        version: ChunkVersion,
    },
    /// Reads a chunk through the layers of its file. Each block comes from the highest layer that covers it. -> see
    /// [`LayerQuery`]
    ReadLayers(Added<4, (ChainRef, LayerRead)>),
    /// Client to head: decides the outcome of a write. If the head has not applied it, it never will. The replicas are
    /// then durably equal in that chunk. -> `Done`
    Cancel(Added<4, AbandonedWrite>),
    /// Namespace to brick: jobs are waiting, so the brick's server should open a session as a worker. -> `Done`
    StartWorker(Added<4, ()>),
    /// Namespace to brick: durably stores the segment of the conversion log with this id. -> `Done`
    StoreSegment(Added<4, (u64, Bytes)>),
    /// Namespace to brick: reads such a segment. The brick needs no map for it. -> `Segment`
    ReadSegment(Added<4, u64>),
    /// Namespace to brick: write grants have been revoked. The brick finishes the writes that it has admitted under a
    /// grant, and asks for the [`GrantStatus`](crate::grant::GrantStatus) before the next one. -> `Done`
    RecheckGrants(Added<4, ()>),
    /// Lists the corrupt blocks that this brick has found and could not repair, in the chunks after this one. It reads
    /// no data. -> `BadBlocks`
    ListBadBlocks(Added<5, Option<ChunkKey>>),
}

impl BrickRequest {
    /// This request as a [`BrickRequest::StaleRead`], if it has such a form.
    pub fn to_stale_read(&self) -> Option<BrickRequest> {
        let (chain, look) = match *self {
            BrickRequest::Read { chain, key, offset, len } => (chain, StaleRead::Read { key, offset, len }),
            BrickRequest::Extents { chain, key } => (chain, StaleRead::Extents { key }),
            BrickRequest::ListFile { chain, ino, from, max } => {
                (chain, StaleRead::ListFile { ino, from, max })
            }
            BrickRequest::ReadLayers(Added((chain, ref read))) => {
                (chain, StaleRead::Layers(Added(read.clone())))
            }
            _ => return None,
        };
        Some(BrickRequest::StaleRead { chain, read: look })
    }

    /// Wraps this request in a [`BrickRequest::Relay`] for the brick `to`.
    ///
    /// # Errors
    /// [`CallError::Malformed`] if the request cannot be encoded.
    pub fn to_relay(&self, to: BrickId) -> Result<BrickRequest, CallError> {
        let encoded = crate::codec::encode(self);
        let malformed =
            |e: crate::codec::CodecError| CallError::Malformed { what: "request", detail: e.to_string() };
        Ok(BrickRequest::Relay { to, request: encoded.map_err(malformed)?.into() })
    }
}

/// A block of which only the checksum survives. A copy of it fails that checksum as the original does, and can still be
/// repaired if matching bytes turn up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostBlock {
    /// Its number in the chunk.
    pub block: u32,
    /// The low half of the XXH3 hash of its 4 KiB.
    pub checksum: u32,
}

/// The progress of a brick's scrubber.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ScrubReport {
    /// Whether a round is running.
    pub running: bool,
    /// Bytes read in this round, or in the last one.
    pub done_bytes: u64,
    /// Bytes to read, as known at the start of the round.
    pub total_bytes: u64,
    /// Chunks with a corrupt block, in this round or the last one.
    pub bad_chunks: u64,
    /// Blocks that no replica could repair, in this round or the last one.
    pub lost_blocks: u64,
    /// Rounds completed since the brick started.
    pub rounds: u64,
}

/// The replies to [`BrickRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BrickReply {
    /// The request succeeded.
    Done,
    /// The payload is the data.
    Read {
        /// The version that was read. 0 means that the chunk does not exist.
        version: ChunkVersion,
    },
    /// All in-sync replicas have the write in memory.
    Written {
        /// The chunk's new version.
        version: ChunkVersion,
        /// The change in the bytes allocated for one replica.
        allocated_delta_bytes: i64,
        /// The replicas that have the write, with their incarnations. The client must commit it on them.
        replicas: Vec<(BrickId, BootId)>,
    },
    /// Every write that this incarnation acknowledged before the request is durable.
    Committed {
        /// The incarnation. Writes that another one acknowledged may be lost.
        boot: BootId,
    },
    /// The ranges of a chunk that may hold data.
    Extents {
        /// The offset after the chunk's last byte.
        len: u32,
        /// The ranges, in order. No two are adjacent.
        extents: Vec<Extent>,
    },
    /// The result of each truncation, in the order of the request.
    Truncated(Vec<Result<Truncated, Status>>),
    /// A page of chunks.
    Chunks {
        /// The chunks, in key order.
        chunks: Vec<ChunkSummary>,
        /// Whether this is the last page.
        end: bool,
    },
    /// The result of verifying a whole chunk.
    Verified {
        /// The BLAKE3 hash of its content up to its length. Holes count as zeros.
        hash: [u8; 32],
        /// Blocks whose checksum does not match.
        corrupt_blocks: u32,
    },
    /// The version of each chunk that all replicas have.
    Versions {
        /// The versions, in the order of the request. 0 means that the chunk does not exist, and `None` that the head
        /// does not know yet.
        versions: Vec<Option<ChunkVersion>>,
    },
    /// The digests of a chunk's pieces.
    Pieces {
        /// The chunk, if it exists.
        chunk: Option<ChunkSummary>,
        /// The BLAKE3 hash of each 64 KiB, with the last piece padded with zeros. `None` if the chunk has blocks that
        /// no replica can read.
        digests: Option<Vec<[u8; 32]>>,
        /// Its allocated ranges.
        extents: Vec<Extent>,
        /// Its mask.
        mask: Since<4, Mask>,
    },
    /// The scrubber's progress.
    Scrub(ScrubReport),
    /// The payload is the readable data, with zeros in place of lost blocks.
    Damaged {
        /// The version that was read.
        version: ChunkVersion,
        /// The blocks that no replica can read, in order.
        lost: Vec<LostBlock>,
    },
    /// The segment is buffered.
    Pipelined {
        /// The number of consecutive replicas that have it, starting with the receiver.
        replicas: u8,
    },
    /// The replica lacks the pipelined payload and did nothing. The head must resend the write with its payload.
    PayloadMissing,
    /// The results of the first parts, at least one. The replica skipped the others for lack of time or space.
    Patched(Vec<Result<(), Status>>),
    /// The description of the spans.
    Spans {
        /// The requested digests, in the order of the request.
        digests: Vec<SpanDigest>,
        /// The requested chunks, in key order and without their writers.
        #[serde(with = "crate::deflated")]
        chunks: Vec<ChunkSummary>,
    },
    /// Files that have chunks.
    Files {
        /// The last chunk of each file among the scanned chunks.
        #[serde(with = "crate::deflated")]
        last_chunks: LastChunks,
        /// Whether this is the last page.
        end: bool,
    },
    /// Whether the replica remembers removing the chunk, at that version or a later one.
    Tombstone(bool),
    /// A segment of the conversion log, if the brick has it.
    Segment(Added<4, Option<Bytes>>),
    /// The next chunks in key order, each with the numbers of its unreadable blocks. The list is empty at the end.
    BadBlocks(Added<5, Vec<(ChunkKey, Vec<u32>)>>),
}

/// The bricks' protocol.
#[derive(Debug, Clone, Copy)]
pub enum BrickProtocol {}

impl Protocol for BrickProtocol {
    const SERVICE: Service = Service::Brick;
    type Request = BrickCall;
    type Reply = BrickReply;

    fn operation(call: &BrickCall) -> &'static str {
        (&call.request).into()
    }

    fn reply_bytes(call: &BrickCall) -> usize {
        match call.request {
            BrickRequest::Read { len, .. }
            | BrickRequest::ReadCopy { len, .. }
            | BrickRequest::ReadDamaged { len, .. } => len as usize,
            BrickRequest::ReadLayers(Added((_, LayerRead { query, .. }))) => {
                query.bytes().map_or(0, |range| range.len as usize)
            }
            _ => 0,
        }
    }
}
