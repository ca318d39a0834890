//! A head takes a member's copy of a chunk, after a crash or a failure of its own disk. The caller holds the chunk's gate here.
//!
//! 1. Only pieces of 64 KiB that differ travel.
//! 2. What was taken has the digest of its source before it is shown.
//! 3. Where either copy has rotted, all that is left of the member's is taken (`a_newer_copy_is_taken_though_a_block_of_it_is_lost`).

use bytes::Bytes;
use wire::brick::{BrickReply, BrickRequest, ChunkSummary, Extent, LostBlock};
use wire::chunk::ChunkKey;
use wire::id::{BrickId, ChunkVersion};
use wire::net::CallError;
use wire::status::Status;

use crate::brick::{Brick, Place, lock};
use crate::chain::pieces::Digest;
use crate::ops::assembly::Assembly;
use crate::ops::copy::{ATTEMPTS, Theirs, differing, everything, status_of_call, their_pieces, unlike};
use crate::ops::patch;
use crate::store::{ChunkStore, Header};

/// Takes a member's copy, or its absence. Returns what this copy is now.
///
/// # Errors
/// As a status; this copy is as it was then.
pub async fn pull(
    brick: &Brick,
    place: &Place,
    key: ChunkKey,
    from: BrickId,
) -> Result<Option<Header>, Status> {
    // Digests that were noted earlier hide rot until the bytes are read.
    let mut has_met_rot = false;
    for _ in 0..ATTEMPTS {
        let Theirs { chunk: summary, digests, extents } = their_pieces(brick, place, key, from).await?;
        let digests = digests.filter(|_| !has_met_rot);
        let Some(summary) = summary else {
            let remove = move |store: &dyn ChunkStore| store.remove(key, ChunkVersion(u64::MAX));
            brick.disk_in(place.chain, None, remove).await?;
            brick.metrics.dropped_chunks.add(1);
            return Ok(None);
        };
        match pull_version(brick, place, from, Assembly::new(summary, extents), digests.as_deref()).await {
            Ok(Some(header)) => {
                brick.metrics.pulled_chunks.add(1);
                return Ok(Some(header));
            }
            Ok(None) => {}
            Err(Status::Corrupt) => has_met_rot = true,
            Err(status) => return Err(status),
        }
    }
    Err(Status::Busy)
}

/// A part of a member's copy, and what of it nobody can read; `None`: it is another version by now.
async fn fetch(
    brick: &Brick,
    place: &Place,
    from: BrickId,
    summary: &ChunkSummary,
    part: Extent,
    in_doubt: bool,
) -> Result<Option<(Bytes, Vec<LostBlock>)>, Status> {
    let (chain, key, Extent { offset, len }) = (place.chain, summary.key, part);
    let request = match in_doubt {
        true => BrickRequest::ReadLeft { chain, key, offset, len },
        false => BrickRequest::ReadCopy { chain, key, offset, len },
    };
    match brick.ask(place, from, request, Bytes::new()).await {
        Ok((_, data)) if data.len() != len as usize => Ok(None),
        Ok((BrickReply::Read { version }, data)) if version == summary.version => {
            Ok(Some((data, Vec::new())))
        }
        Ok((BrickReply::Left { version, lost }, data))
            if version == summary.version && patch::are_in_order(&lost, offset, data.len()) =>
        {
            Ok(Some((data, lost)))
        }
        Ok(_) => Ok(None),
        Err(CallError::Status(Status::Corrupt)) => Err(Status::Corrupt),
        Err(error) => Err(status_of_call(&error)),
    }
}

/// `None`: it changed meanwhile. Without digests the whole of it is taken, as far as it can be read.
async fn pull_version(
    brick: &Brick,
    place: &Place,
    from: BrickId,
    mut assembly: Assembly,
    digests: Option<&[Digest]>,
) -> Result<Option<Header>, Status> {
    let summary = *assembly.to();
    let key = summary.key;
    lock(&brick.copied).mark(key);
    brick.make_room().await?;
    brick.free_blocks_for(&summary).await?;
    let parts = match digests {
        Some(digests) => {
            // Of a copy here with blocks beyond repair nothing is kept.
            let ours = match brick.on_disk(move |store| store.pieces(key)).await? {
                Ok((_, digests)) => digests.into_iter().map(|digest| digest.0).collect(),
                Err(_) => unlike(digests),
            };
            differing(digests, &ours, summary.len)
        }
        None => everything(summary.len),
    };
    for part in parts {
        let Some((data, lost)) = fetch(brick, place, from, &summary, part, digests.is_none()).await? else {
            return Ok(None);
        };
        brick.metrics.resync_bytes.add(data.len() as u64);
        assembly = brick
            .disk(move |store| {
                assembly.take(store, &[part], data, &lost)?;
                Ok(assembly)
            })
            .await?;
    }
    let len = summary.len;
    let assembly = brick
        .disk(move |store| {
            assembly.keep(store, len)?;
            Ok(assembly)
        })
        .await?;
    if !assembly.is_right() {
        return Ok(None);
    }
    let (to, staged) = assembly.done();
    let chain = place.chain.id;
    let switch = move |store: &dyn ChunkStore| store.switch(key, chain, to.version, to.len, staged);
    brick.disk_in(place.chain, None, switch).await?;
    brick.chunk(key).await
}
