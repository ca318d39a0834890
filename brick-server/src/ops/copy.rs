//! Making copies of a chunk equal between members: whether they are, and what [`push`] and [`pull`](super::pull) both ask. The caller holds the
//! chunk's gate here.

use bytes::Bytes;
use wire::brick::{BrickReply, BrickRequest, ChunkSummary, Extent, LostBlock};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_IO_BYTES};
use wire::id::{BootId, BrickId, ChunkVersion, Ino};
use wire::net::CallError;
use wire::status::Status;

use crate::brick::{Brick, Place};
use crate::chain::pieces::{self, Digest};
use crate::chain::trails::Stamp;
use crate::error::status_of;
use crate::ops::assembly::are_extents_of;
use crate::ops::push::push;
use crate::ops::repair::Unanswered;
use crate::ops::{dropping, repair};
use crate::store::{ChunkStore, Header, PIECE_BYTES, PieceDigest, ReadBytes, StoreError};

/// How often a member that changes meanwhile is tried again.
pub(super) const ATTEMPTS: usize = 3;

/// What a failed call to another member means here.
pub fn status_of_call(error: &CallError) -> Status {
    match error {
        CallError::Status(Status::Fs(fs)) => Status::Fs(*fs),
        _ => Status::Busy,
    }
}

/// The key before this one, in order.
pub fn before(key: ChunkKey) -> Option<ChunkKey> {
    match (key.ino.0, key.index) {
        (0, 0) => None,
        (ino, 0) => Some(ChunkKey { ino: Ino(ino - 1), index: u64::MAX }),
        (_, index) => Some(ChunkKey { ino: key.ino, index: index - 1 }),
    }
}

/// What another member has of a chunk.
///
/// # Errors
/// [`Status::Busy`] if it can't be asked.
pub async fn theirs(
    brick: &Brick,
    place: &Place,
    key: ChunkKey,
    member: BrickId,
) -> Result<Option<ChunkSummary>, Status> {
    let request = BrickRequest::List { chain: None, after: before(key), max: 1 };
    match brick.ask(place, member, request, Bytes::new()).await {
        Ok((BrickReply::Chunks { chunks, .. }, _)) => Ok(chunks.into_iter().find(|c| c.key == key)),
        Ok(_) => Err(Status::Busy),
        Err(error) => Err(status_of_call(&error)),
    }
}

/// Whether two copies are the same.
pub fn equal(mine: Option<&Header>, theirs: Option<&ChunkSummary>) -> bool {
    Stamp::of(mine) == Stamp::told(theirs)
}

/// What a member has of a chunk.
pub(super) struct Theirs {
    pub(super) chunk: Option<ChunkSummary>,
    /// None if something in it is beyond repair.
    pub(super) digests: Option<Vec<Digest>>,
    pub(super) extents: Vec<Extent>,
}

/// Digests of a member's copy, and what it is then.
pub(super) async fn their_pieces(
    brick: &Brick,
    place: &Place,
    key: ChunkKey,
    member: BrickId,
) -> Result<Theirs, Status> {
    let request = BrickRequest::Pieces { chain: place.chain, key };
    match brick.ask(place, member, request, Bytes::new()).await {
        Ok((BrickReply::Pieces { chunk, digests, extents }, _))
            if are_extents_of(chunk.map_or(0, |chunk| chunk.len), &extents) =>
        {
            brick.metrics.resync_bytes.add(digests.as_deref().map_or(0, size_of_val) as u64);
            Ok(Theirs { chunk, digests, extents })
        }
        Ok(_) => Err(Status::Busy),
        Err(error) => Err(status_of_call(&error)),
    }
}

/// Digests of this copy; bad blocks are put right first.
///
/// # Errors
/// As a status.
pub async fn our_pieces(
    brick: &Brick,
    place: &Place,
    key: ChunkKey,
) -> Result<(Option<Header>, Vec<Digest>), Status> {
    let attempt = || brick.on_disk(move |store| store.pieces(key));
    let found = match attempt().await? {
        Err(StoreError::Corrupt { version, blocks, .. }) => {
            repair::blocks(brick, place, (key, version), &blocks, Unanswered::Corrupt).await?;
            attempt().await?.map_err(|e| status_of(&e))?
        }
        other => other.map_err(|e| status_of(&e))?,
    };
    Ok((found.0, found.1.into_iter().map(|piece| piece.0).collect()))
}

/// What has to travel so that a chunk of `len` bytes with these digests is had by who has those.
pub(super) fn differing(from: &[Digest], to: &[Digest], len: u32) -> Vec<Extent> {
    pieces::differing(from, to, PieceDigest::zeros().0, PIECE_BYTES, len, MAX_IO_BYTES)
}

/// All of a chunk of `len` bytes.
pub(super) fn everything(len: u32) -> Vec<Extent> {
    let zeros = vec![PieceDigest::zeros().0; len.div_ceil(PIECE_BYTES) as usize];
    differing(&unlike(&zeros), &[], len)
}

/// Digests that no piece has: everything differs.
pub(super) fn unlike(digests: &[Digest]) -> Vec<Digest> {
    digests.iter().map(|digest| digest.map(|byte| !byte)).collect()
}

/// A part of this copy, and the blocks of it that are beyond repair.
///
/// # Errors
/// As a status.
pub async fn read_for_copy(
    brick: &Brick,
    place: &Place,
    key: ChunkKey,
    part: Extent,
) -> Result<(ReadBytes, Vec<LostBlock>), Status> {
    let attempt = || brick.disk(move |store| store.read_what_is_left(key, part.offset, part.len));
    let (found, lost) = attempt().await?;
    if lost.is_empty() {
        return Ok((found, lost));
    }
    let blocks: Vec<u32> = lost.iter().map(|lost| lost.block).collect();
    match repair::blocks(brick, place, (key, found.version), &blocks, Unanswered::Corrupt).await {
        Ok(()) | Err(Status::Corrupt) => attempt().await,
        Err(status) => Err(status),
    }
}

/// Makes a member hold exactly what this copy holds. Where the member
/// is at the same version or a later one with other bytes, this copy's version is raised above
/// it first: a number must not stand for two contents.
///
/// # Errors
/// As a status.
pub async fn equalise(brick: &Brick, place: &Place, key: ChunkKey, to: BrickId) -> Result<(), Status> {
    let other = theirs(brick, place, key, to).await?;
    equalise_from(brick, place, key, to, other).await.map(drop)
}

/// [`equalise`] for who knows what the member holds. Returns the bytes of data that were sent.
///
/// # Errors
/// As a status.
pub async fn equalise_from(
    brick: &Brick,
    place: &Place,
    key: ChunkKey,
    to: BrickId,
    other: Option<ChunkSummary>,
) -> Result<u64, Status> {
    let mine = brick.chunk(key).await?;
    if equal(mine.as_ref(), other.as_ref()) {
        return Ok(0);
    }
    tracing::debug!(brick = %brick.id, %to, chunk = %key, ?mine, ?other, "copies differ");
    match (mine, other) {
        (None, None) => Ok(0),
        (None, Some(other)) => dropping::drop_there(brick, place, key, to, other.version).await.map(|()| 0),
        (Some(mine), Some(other)) if other.version >= mine.version => {
            raise(brick, place, key, mine.version, other.version).await?;
            push(brick, place, key, to, Some(other)).await
        }
        (Some(mine), other) => match push(brick, place, key, to, other).await {
            Err(Status::Behind(buried)) => {
                raise(brick, place, key, mine.version, buried).await?;
                // Once more only if it has removed yet another one meanwhile.
                push(brick, place, key, to, other)
                    .await
                    .map_err(|status| if let Status::Behind(_) = status { Status::Busy } else { status })
            }
            done => done,
        },
    }
}

/// Gives this copy, which is at `version`, a number above a member's.
async fn raise(
    brick: &Brick,
    place: &Place,
    key: ChunkKey,
    version: ChunkVersion,
    above: ChunkVersion,
) -> Result<(), Status> {
    let chain = place.chain.id;
    let next = ChunkVersion(above.max(version).0 + 1);
    let raise = move |store: &dyn ChunkStore| store.set_version(key, chain, next);
    brick.disk_in(place.chain, None, raise).await?;
    // Members that were equal are behind by a number now.
    if place.others(brick.id)?.len() > 1 {
        brick.pending.add_uneven(brick, key, chain);
    }
    Ok(())
}

/// Has a member make everything durable that it was given; says in which life.
///
/// # Errors
/// As a status.
pub async fn commit_there(brick: &Brick, place: &Place, member: BrickId) -> Result<BootId, Status> {
    match brick.ask(place, member, BrickRequest::Commit, Bytes::new()).await {
        Ok((BrickReply::Committed { boot }, _)) => Ok(boot),
        Ok(_) => Err(Status::Busy),
        Err(error) => Err(status_of_call(&error)),
    }
}

/// [`equalise`], durably; says in which life the member has it.
///
/// # Errors
/// As a status.
pub async fn level(brick: &Brick, place: &Place, key: ChunkKey, to: BrickId) -> Result<BootId, Status> {
    for _ in 0..ATTEMPTS {
        match equalise(brick, place, key, to).await {
            Ok(()) => {}
            Err(Status::Busy) => continue,
            Err(status) => return Err(status),
        }
        let boot = commit_there(brick, place, to).await?;
        // Had it restarted before the commit, it would have lost what it was given.
        let mine = brick.chunk(key).await?;
        let other = theirs(brick, place, key, to).await?;
        if equal(mine.as_ref(), other.as_ref()) {
            return Ok(boot);
        }
    }
    Err(Status::Busy)
}

/// Pieces always begin at a block.
const _: () = assert!(MAX_IO_BYTES.is_multiple_of(PIECE_BYTES) && PIECE_BYTES.is_multiple_of(BLOCK_BYTES));
