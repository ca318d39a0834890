//! What can be asked of a brick, and what it answers.
//!
//! Writes go to the head of a chain, which orders them and passes them on. An acknowledged
//! write is in the memory of every in-sync member (*unstable*); [`BrickRequest::Commit`] makes
//! it durable on the brick asked (NFS version 3's idea). Payloads travel beside the header.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::chunk::{ChunkKey, LastChunks};
use crate::handshake::Service;
use crate::id::{BootId, BrickId, CallSeq, ChainEpoch, ChainId, ChunkVersion, Ino, MapEpoch, SessionId};
use crate::net::{CallError, Protocol};
use crate::status::Status;

/// A chain as its caller knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainRef {
    /// Which.
    pub id: ChainId,
    /// At which epoch; another one is refused.
    pub epoch: ChainEpoch,
}

/// Who changes something: checked against the block list and known again on a retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WriterId {
    /// The session.
    pub session: SessionId,
    /// Number of the call in it.
    pub seq: CallSeq,
}

/// One call. The bricks' addresses and everything else come from the map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrickCall {
    /// Which brick of the process that answers.
    pub brick: BrickId,
    /// Epoch of the caller's map. A brick with an older one fetches before it serves.
    pub map: MapEpoch,
    /// What is asked.
    pub request: BrickRequest,
}

/// A change of a chunk's bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// The call's payload goes to `offset`.
    Write {
        /// Where in the chunk, in bytes.
        offset: u32,
    },
    /// `len` bytes from `offset` become zeros, and whole blocks of them free.
    Punch {
        /// Where in the chunk, in bytes.
        offset: u32,
        /// How much, in bytes.
        len: u32,
    },
    /// A range of the chunk gets the content of the same range in another chunk of the chain, and shares its blocks. The
    /// rest of the chunk stays. Where the source has a hole or does not exist, the range becomes a hole.
    Clone {
        /// The source.
        from: ChunkKey,
        /// Where in both chunks, in bytes: a multiple of a block.
        offset: u32,
        /// How much, in bytes: a multiple of a block, up to the whole chunk.
        len: u32,
    },
}

/// The payload of a write that goes along the chain ahead of its change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Feed {
    /// Who began to pass it on, and in which life.
    pub head: (BrickId, BootId),
    /// Given once in that life.
    pub number: u64,
    /// Of the whole payload, in bytes.
    pub len: u32,
}

/// A chunk, for comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkSummary {
    /// Which.
    pub key: ChunkKey,
    /// The chain it was written through.
    pub chain: ChainId,
    /// Its version on this brick.
    pub version: ChunkVersion,
    /// End of its furthest byte, in bytes.
    pub len: u32,
    /// Bytes allocated for it.
    pub allocated_bytes: u32,
    /// Of its content: copies with equal bytes have equal digests whatever blocks hold them.
    /// Tells copies apart that reached the same version with different bytes in a crash.
    pub digest: u64,
    /// Who made the last change, if it was not taken over whole from another member.
    pub writer: Option<WriterId>,
}

/// A run of bytes that may hold data; what is in no extent is zeros.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// Where in the chunk, in bytes.
    pub offset: u32,
    /// How much, in bytes.
    pub len: u32,
}

impl Extent {
    /// The first byte behind it; at most `u32::MAX`.
    pub fn end(&self) -> u32 {
        self.offset.saturating_add(self.len)
    }
}

/// A part of a chunk in which two copies differ; what no part covers stays as the member has it. The member switches over once the last part
/// is there and the whole has the digest named; it refuses if it does not hold `base`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PatchPart {
    /// What the chunk is to be then.
    pub to: ChunkSummary,
    /// Version and digest that the member holds; version 0: no such chunk.
    pub base: (ChunkVersion, u64),
    /// What its bytes replace: in order, all within a MiB. Parts come in order, and share no block.
    pub ranges: Vec<Extent>,
    /// With the first part, and earlier ones are forgotten: where the head's copy has blocks, be they of zeros. The rest is holes.
    pub first: Option<Vec<Extent>>,
    /// Last part: switch over.
    pub last: bool,
    /// Blocks of this part, in order, that nobody can read any more. It is one range then, from a block on.
    pub lost: Vec<LostBlock>,
}

/// Keys that a [`BrickRequest::Survey`] asks about: from behind the span before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The last of them.
    pub last: ChunkKey,
    /// What is to be told of the chunks that have one.
    pub wanted: Wanted,
}

/// What is to be told of a [`Span`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wanted {
    /// It lies between those that are asked about.
    Nothing,
    /// One digest of all its chunks.
    Digest,
    /// Each of them.
    Chunks,
}

/// The first bytes of BLAKE3 over a salt and then inode, index, version, length and digest of each chunk, all as 8 bytes, little endian.
pub type SpanDigest = [u8; 8];

/// Files in one [`BrickRequest::Trim`], at most.
pub const MOST_CUTS: usize = 32;

/// What is to stay of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    /// The file.
    pub ino: Ino,
    /// Its chunk size, in bytes.
    pub chunk_bytes: u32,
    /// Bytes that stay.
    pub size: u64,
}

/// What a [`Cut`] has taken from one brick.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trimmed {
    /// Bytes that became free in chunks of which this brick is the head: all bricks together tell them of one copy.
    pub freed_bytes: u64,
    /// Chunks that had something beyond.
    pub cut_chunks: u64,
}

/// Which order to trim comes later. One that its sender has given up may be on its way still, or wait in a brick, when a later one has been
/// answered and the file is written again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TrimOrder {
    /// Grows from leader to leader of the namespace.
    pub term: u64,
    /// Grows from order to order of one leader.
    pub number: u64,
}

/// What a brick that has lost the namespace can be asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LookBack {
    /// As [`BrickRequest::Read`].
    Read {
        /// The chunk.
        key: ChunkKey,
        /// Where, in bytes.
        offset: u32,
        /// How much, in bytes.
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
        /// Index of the first chunk wanted.
        from: u64,
        /// Most wanted; at most 4,096 are given.
        max: u32,
    },
}

/// What can be asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum BrickRequest {
    /// `len` bytes from `offset`, at most [`crate::chunk::MAX_IO_BYTES`]. The payload of the
    /// answer ends where data ends: the rest up to `len` is zeros. -> `Read`
    Read {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// Where, in bytes.
        offset: u32,
        /// How much, in bytes.
        len: u32,
    },
    /// To the head: changes a chunk on all in-sync members. -> `Changed`
    Change {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// Who.
        writer: WriterId,
        /// The session waits for no call below this number any more: one that comes late
        /// changes nothing.
        answered_below: CallSeq,
        /// What.
        change: Change,
    },
    /// Makes everything this brick has acknowledged durable. -> `Committed`
    Commit,
    /// Where a chunk holds data. -> `Extents`
    Extents {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
    },
    /// Head to member: the change that makes version `base` into `to`. -> `Changed`,
    /// or [`Status::Behind`] if the member does not hold `base`.
    Forward {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// Who.
        writer: WriterId,
        /// Version it builds on; 0: the chunk does not exist.
        base: ChunkVersion,
        /// Version it makes: the next one; of a new chunk one that none before it had which the head knows of.
        to: ChunkVersion,
        /// What.
        change: Change,
        /// The payload does not come with this call: it was fed. -> `NotFed` if the member does not have it
        fed: Option<Feed>,
    },
    /// Between members: the chunk is gone at the head. -> `Done`
    Drop {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// Version that is to be dropped; a newer one stays.
        version: ChunkVersion,
    },
    /// Between members: as `Read`, served by a member in any state, for repair and sync. -> `Read`
    ReadCopy {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// Where, in bytes.
        offset: u32,
        /// How much, in bytes.
        len: u32,
    },
    /// From the namespace: nothing of these files beyond their `size` is to exist on this brick; with size 0 no chunk at all. Durable when
    /// answered. Repeating it does no harm. -> `Trimmed`, unless one of them is to be asked for again
    Trim {
        /// [`MOST_CUTS`] at most. A brick that was away owes one for every file that was removed meanwhile, and a call for each would cost its
        /// link more than many a change.
        cuts: Vec<Cut>,
        /// An earlier order than one that was heard of a file is not carried out any more, but answered "busy".
        order: TrimOrder,
    },
    /// Chunks in order of key, of one chain or all. -> `Chunks`
    List {
        /// Only of this chain.
        chain: Option<ChainId>,
        /// The last one seen.
        after: Option<ChunkKey>,
        /// Most wanted; at most 4,096 are given.
        max: u32,
    },
    /// Reads every block of a chunk against its checksum, tells how many are bad, and has them put right from
    /// another member if there is one. -> `Verified`
    Verify {
        /// The chunk.
        key: ChunkKey,
    },
    /// To a member that serves reads: the chunks of one file that exist in a chain, in order of index. What
    /// is not among them is a hole. -> `Chunks`
    ListFile {
        /// The chain.
        chain: ChainRef,
        /// The file.
        ino: Ino,
        /// Index of the first chunk wanted.
        from: u64,
        /// Most wanted; at most 4,096 are given.
        max: u32,
    },
    /// Member to head: which versions of these chunks does the head stand by? -> `Settled`
    Settled {
        /// The chain.
        chain: ChainRef,
        /// The chunks.
        keys: Vec<ChunkKey>,
        /// Wait for changes under way; otherwise a chunk being changed counts as unsettled.
        wait: bool,
    },
    /// Member to head: make my copy of this chunk equal to yours. -> `Done`
    Level {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// The member.
        member: BrickId,
    },
    /// Between members: digests of the 64 KiB pieces of a chunk. -> `Pieces`
    Pieces {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
    },
    /// Head to member: what its copies lack, of one chunk or of several. The payload has the bytes of all parts. -> `Patched`
    Patch {
        /// The chain.
        chain: ChainRef,
        /// They are taken one after the other, each by itself.
        #[serde(with = "crate::deflated")]
        parts: Vec<PatchPart>,
    },
    /// How far the scrubber is; with `begin` it starts a round now, unless one is under way.
    /// -> `Scrub`
    Scrub {
        /// Begin now, at the pace of a round that is asked for.
        begin: bool,
    },
    /// As [`BrickRequest::ReadCopy`], of a copy with blocks that nobody can read. -> `Left`
    ReadLeft {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// In bytes, a multiple of a block.
        offset: u32,
        /// In bytes.
        len: u32,
    },
    /// Whether it can be reached. Asks nothing of the disk. -> `Done`, with the payload that came
    Ping,
    /// From a client that can't reach a brick: the brick that is asked hands this on to that one, with the payload. Only what clients
    /// may ask, and no relay. -> what that one answers
    Relay {
        /// Who is to answer.
        to: BrickId,
        /// What: the postcard of a [`BrickRequest`]. Not the request itself, which could have any number of relays within each other.
        request: Bytes,
    },
    /// From a client that finds nobody who leads the namespace, to a brick that has lost it, too: what the chain had when the brick heard
    /// of it last. -> as the request it stands for; [`Status::Busy`] from a brick that is in touch
    LookBack {
        /// The chain, at the epoch that the caller knows or a later one.
        chain: ChainRef,
        /// What.
        look: LookBack,
    },
    /// To the next serving member: the payload is a segment of a write that the head may still be receiving. To be kept for the
    /// [`BrickRequest::Forward`] that names it, and passed on. Changes nothing. -> `Fed`
    Feed {
        /// The chain.
        chain: ChainRef,
        /// What it is a segment of.
        feed: Feed,
        /// Where in that, in bytes.
        offset: u32,
    },
    /// To a member, from a brick that has left the chain and is about to free its copy of a chunk: blocks that the member can't read are put right
    /// from the payload, which may be empty. -> `Verified`, of the whole chunk after that
    Mend {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// Where the payload lies in it, in bytes; a multiple of a block.
        offset: u32,
    },
    /// Between members, to find out what differs within [pieces](BrickRequest::Pieces), or within what was written. -> `Done`; the payload has, for each unit of each range,
    /// the first 4 bytes of its keyed BLAKE3. Beyond the end of the chunk are zeros.
    Digests {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// As those of a [`PatchPart`].
        ranges: Vec<Extent>,
        /// 4096, 512, 128 or 32.
        unit_bytes: u32,
        /// The key of BLAKE3.
        salt: [u8; 32],
    },
    /// To the head, from a member that is about to send a [`BrickRequest::Drop`] with this version: if the chunk is made anew, it is to have a
    /// higher one. Answered when no change of the chunk is under way. -> `Done`
    Spent {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// Below 2^63.
        version: ChunkVersion,
    },
    /// Between members: what the one that is asked holds of a chain, told in no more detail than it takes to find what differs.
    /// -> `Surveyed`; or, if it holds too many in these spans, `Chunks` with the first of all that come after `after`
    Survey {
        /// The chain.
        chain: ChainId,
        /// The key before the first span.
        after: Option<ChunkKey>,
        /// In order.
        #[serde(with = "crate::deflated")]
        spans: Vec<Span>,
        /// Of the [digests](SpanDigest).
        salt: SpanDigest,
    },
    /// As [`BrickRequest::List`] of all chains, for who only wants to know which files have chunks here, and how far. -> `Files`
    Files {
        /// The last chunk seen.
        after: Option<ChunkKey>,
        /// Most chunks to be looked at; at most 4,096 are.
        max: u32,
    },
    /// From a new head, about a chunk that the member lacks: whether it has removed that a moment ago. -> `Buried`
    IsBuried {
        /// The chain.
        chain: ChainRef,
        /// The chunk.
        key: ChunkKey,
        /// Of the head's copy.
        version: ChunkVersion,
    },
}

impl BrickRequest {
    /// The same for a brick that has lost the namespace, if it can be asked that.
    pub fn to_look_back(&self) -> Option<BrickRequest> {
        let (chain, look) = match *self {
            BrickRequest::Read { chain, key, offset, len } => (chain, LookBack::Read { key, offset, len }),
            BrickRequest::Extents { chain, key } => (chain, LookBack::Extents { key }),
            BrickRequest::ListFile { chain, ino, from, max } => {
                (chain, LookBack::ListFile { ino, from, max })
            }
            _ => return None,
        };
        Some(BrickRequest::LookBack { chain, look })
    }

    /// The request to hand this one on.
    ///
    /// # Errors
    /// [`CallError::Malformed`].
    pub fn to_be_relayed(&self, to: BrickId) -> Result<BrickRequest, CallError> {
        let encoded = postcard::to_stdvec(self);
        let malformed = |e: postcard::Error| CallError::Malformed { what: "request", detail: e.to_string() };
        Ok(BrickRequest::Relay { to, request: encoded.map_err(malformed)?.into() })
    }
}

/// A block of which only the checksum is left: a copy of it fails that checksum as the original does, and is put
/// right if ever somebody has bytes that fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostBlock {
    /// Its number in the chunk.
    pub block: u32,
    /// Of its 4 KiB: the low half of their XXH3.
    pub checksum: u32,
}

/// How far a brick's scrubber is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ScrubReport {
    /// A round is under way.
    pub running: bool,
    /// Bytes read in this round, or in the last one.
    pub done_bytes: u64,
    /// Bytes there are to read, as known when it began.
    pub total_bytes: u64,
    /// Chunks of which a block was bad, in this round or the last one.
    pub bad_chunks: u64,
    /// Blocks that no member could put right, in this round or the last one.
    pub lost_blocks: u64,
    /// Rounds that came to their end since the brick came up.
    pub rounds: u64,
}

/// What is answered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BrickReply {
    /// Nothing to tell.
    Done,
    /// The payload is the data.
    Read {
        /// Version it was read at; 0: there is no such chunk.
        version: ChunkVersion,
    },
    /// All in-sync members have the change, in memory.
    Changed {
        /// Version of the chunk now.
        version: ChunkVersion,
        /// Change of the bytes allocated, for one copy.
        allocated_delta_bytes: i64,
        /// Who has it, and in which life: to be committed there.
        members: Vec<(BrickId, BootId)>,
    },
    /// Everything acknowledged by this brick in this life until the call is durable.
    Committed {
        /// Which life. Writes acknowledged in another one may be lost.
        boot: BootId,
    },
    /// Where data may be.
    Extents {
        /// End of the furthest byte, in bytes.
        len: u32,
        /// In order, not touching.
        extents: Vec<Extent>,
    },
    /// What became of each cut, in the order asked.
    Trimmed(Vec<Result<Trimmed, Status>>),
    /// Chunks.
    Chunks {
        /// In order of key.
        chunks: Vec<ChunkSummary>,
        /// None comes after.
        end: bool,
    },
    /// A chunk was read whole.
    Verified {
        /// BLAKE3 of its content up to its length, holes as zeros.
        hash: [u8; 32],
        /// Blocks whose checksum does not match.
        corrupt_blocks: u32,
    },
    /// For each chunk asked about, the version all members have; `None`: not known now.
    Settled {
        /// In the order asked; 0: there is no such chunk.
        versions: Vec<Option<ChunkVersion>>,
    },
    /// Pieces of a chunk.
    Pieces {
        /// The chunk, if it exists.
        chunk: Option<ChunkSummary>,
        /// BLAKE3 of each 64 KiB up to its end, the last one as if followed by zeros; none if it has blocks that nobody can read.
        digests: Option<Vec<[u8; 32]>>,
        /// Where it has blocks.
        extents: Vec<Extent>,
    },
    /// The scrubber.
    Scrub(ScrubReport),
    /// The payload is what is left of the data, with zeros where it is lost.
    Left {
        /// Version it was read at.
        version: ChunkVersion,
        /// Blocks that nobody can read, in order.
        lost: Vec<LostBlock>,
    },
    /// A segment was taken.
    Fed {
        /// By how many members in a row, from the one that was asked on.
        members: u8,
    },
    /// Nothing was done: the change has to bring its payload.
    NotFed,
    /// What became of the first parts, one at least. The others were not looked at, for want of time or of room.
    Patched(Vec<Result<(), Status>>),
    /// What was wanted of the spans.
    Surveyed {
        /// In the order asked.
        digests: Vec<SpanDigest>,
        /// In order of key, without their writers.
        #[serde(with = "crate::deflated")]
        chunks: Vec<ChunkSummary>,
    },
    /// Files that have chunks.
    Files {
        /// Of those that were looked at.
        #[serde(with = "crate::deflated")]
        lasts: LastChunks,
        /// None comes after.
        end: bool,
    },
    /// Whether the chunk is known to have been removed, at that version or a later one.
    Buried(bool),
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
            | BrickRequest::ReadLeft { len, .. } => len as usize,
            _ => 0,
        }
    }
}
