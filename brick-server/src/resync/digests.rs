//! The digests and bytes of a copy, which replicas ask of each other and of themselves to find what differs.

use bytes::Bytes;
use store::{ChunkStore, Header, PIECE_BYTES, PieceDigest, ReadBytes, StoreError};
use wire::brick::{BrickReply, BrickRequest, ChainRef, ChunkSummary, Extent, LostBlock, Mask};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_IO_BYTES};
use wire::id::{BrickId, MapEpoch};
use wire::status::Status;
use wire::version::Since;

use super::Resync;
use super::assembly::are_extents_of;
use super::pieces::{self, Digest};
use super::sectors::{self, Window};
use crate::cluster::ChainView;
use crate::cluster::rules::Access;
use crate::disk::{summary, version_of};
use crate::error::{status_of, status_of_call};
use crate::repair::blocks::{Unanswered, repair_blocks};

/// Pieces always begin at a block.
const _: () = assert!(MAX_IO_BYTES.is_multiple_of(PIECE_BYTES) && PIECE_BYTES.is_multiple_of(BLOCK_BYTES));

/// A peer's copy of a chunk.
pub(super) struct Theirs {
    pub(super) chunk: Option<ChunkSummary>,
    /// `None` if the copy has a block that cannot be repaired.
    pub(super) digests: Option<Vec<Digest>>,
    pub(super) extents: Vec<Extent>,
    pub(super) mask: Mask,
}

/// Fetches the digests of a peer's copy.
pub(super) async fn their_pieces(
    resync: &Resync,
    view: &ChainView,
    key: ChunkKey,
    replica: BrickId,
) -> Result<Theirs, Status> {
    let request = BrickRequest::Pieces { chain: view.chain, key };
    let len_of = |chunk: Option<ChunkSummary>| chunk.map_or(0, |chunk| chunk.len);
    match resync.cluster.ask(view, replica, request, Bytes::new()).await {
        Ok((BrickReply::Pieces { chunk, digests, extents, mask: Since(mask) }, _))
            if are_extents_of(len_of(chunk), &extents) && mask.fits(len_of(chunk)) =>
        {
            resync.metrics.resync_bytes.add(digests.as_deref().map_or(0, size_of_val) as u64);
            Ok(Theirs { chunk, digests, extents, mask })
        }
        Ok(_) => Err(Status::Busy),
        Err(error) => Err(status_of_call(&error)),
    }
}

/// The digests of this copy. Corrupt blocks are repaired first.
pub async fn our_pieces(
    resync: &Resync,
    view: &ChainView,
    key: ChunkKey,
) -> Result<(Option<Header>, Vec<Digest>), Status> {
    let attempt = || resync.disk.try_run(move |store| store.pieces(key));
    let found = match attempt().await? {
        Err(StoreError::Corrupt { version, blocks, .. }) => {
            repair_blocks(&resync.repair, view, (key, version), &blocks, Unanswered::Corrupt).await?;
            attempt().await?.map_err(|e| status_of(&e))?
        }
        other => other.map_err(|e| status_of(&e))?,
    };
    Ok((found.0, found.1.into_iter().map(|piece| piece.0).collect()))
}

/// The ranges of a chunk of `len` bytes in which the digests differ.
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

/// Reads a part of this copy, and lists its blocks that cannot be repaired.
pub async fn read_for_copy(
    resync: &Resync,
    view: &ChainView,
    key: ChunkKey,
    part: Extent,
) -> Result<(ReadBytes, Vec<LostBlock>), Status> {
    let attempt = || resync.disk.run(move |store| store.read_lossy(key, part.offset, part.len));
    let (found, lost) = attempt().await?;
    if lost.is_empty() {
        return Ok((found, lost));
    }
    let blocks: Vec<u32> = lost.iter().map(|lost| lost.block).collect();
    match repair_blocks(&resync.repair, view, (key, found.version), &blocks, Unanswered::Corrupt).await {
        Ok(()) | Err(Status::Corrupt) => attempt().await,
        Err(status) => Err(status),
    }
}

/// Returns the digests of a chunk's pieces to a peer.
pub async fn pieces(
    resync: &Resync,
    map: MapEpoch,
    chain: ChainRef,
    key: ChunkKey,
) -> Result<BrickReply, Status> {
    let view = resync.cluster.admit(map, chain, Access::Inspect).await?;
    resync.copied.lock().mark(key);
    let (header, digests) = match our_pieces(resync, &view, key).await {
        Ok((header, digests)) => (header, Some(digests)),
        Err(Status::Corrupt) => (resync.disk.chunk(key).await?, None),
        Err(status) => return Err(status),
    };
    let version = version_of(header.as_ref());
    let (mask, (now, extents)) =
        resync.disk.run(move |store| Ok((store.mask(key)?, store.extents(key)?))).await?;
    if version_of(now.as_ref()) != version {
        return Err(Status::Busy);
    }
    Ok(BrickReply::Pieces {
        chunk: header.map(|header| summary(key, &header)),
        digests,
        extents,
        mask: Since(mask),
    })
}

/// Returns short digests of the [units](sectors::UNITS) of some ranges to a peer.
///
/// # Errors
/// [`Status::Corrupt`] if a block between the first range and the last is corrupt.
pub async fn digests(
    resync: &Resync,
    map: MapEpoch,
    chain: ChainRef,
    key: ChunkKey,
    ranges: Vec<Extent>,
    unit_bytes: u32,
    salt: Digest,
) -> Result<Bytes, Status> {
    if !sectors::are_a_batch(&ranges) || !sectors::UNITS.contains(&unit_bytes) {
        return Err(Status::Malformed);
    }
    resync.cluster.admit(map, chain, Access::Inspect).await?;
    let hull = sectors::hull(&ranges);
    let digests = move |store: &dyn ChunkStore| {
        let window = Window::new(hull, store.read(key, hull.offset, hull.len)?.data);
        Ok(window.digests(&ranges, unit_bytes, &salt).into())
    };
    resync.disk.run(digests).await
}

/// Returns the readable bytes of a damaged copy to a peer.
pub async fn read_left(
    resync: &Resync,
    map: MapEpoch,
    chain: ChainRef,
    key: ChunkKey,
    part: Extent,
) -> Result<(BrickReply, Bytes), Status> {
    if part.len > MAX_IO_BYTES || !part.offset.is_multiple_of(BLOCK_BYTES) {
        return Err(Status::Malformed);
    }
    let view = resync.cluster.admit(map, chain, Access::Inspect).await?;
    let (found, lost) = read_for_copy(resync, &view, key, part).await?;
    Ok((BrickReply::Damaged { version: found.version, lost }, found.data))
}
