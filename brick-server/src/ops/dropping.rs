//! A member is told to drop a chunk that another one does not have.
//!
//! 1. Such word names a version and takes nothing newer. It may come late, when its sender has given it up; so before it is sent, the head
//!    knows that this version is spent, and makes the chunk anew above it (`brick-server/tests`: `late_word_of_a_trim_takes_nothing_new`,
//!    `late_word_of_a_failed_write_takes_nothing_new`). Another head has another epoch of the chain, in which it is not heard.
//! 2. Any member may tell the others, and holds its gate meanwhile. Who holds the gate here may be waiting for that one, so it is
//!    waited for only a moment (`brick-server/tests`: `members_that_tell_each_other_of_a_trim_hold_up_nobody`).

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use wire::brick::{BrickReply, BrickRequest, ChainRef, Lineage};
use wire::chunk::ChunkKey;
use wire::id::{BrickId, ChunkVersion, MapEpoch};
use wire::status::Status;

use crate::brick::{Brick, Place, lock};
use crate::chain::gates::Passage;
use crate::chain::rules::Wish;
use crate::config::PEER_PATIENCE;
use crate::ops::copy::status_of_call;
use crate::store::{ChunkStore, Shrunk};

/// Tells the other members that a chunk which was trimmed here is gone, unless something of it is left or it was made anew.
///
/// # Errors
/// As a status.
pub async fn tell(brick: &Brick, place: &Place, key: ChunkKey, version: ChunkVersion) -> Result<(), Status> {
    let _gate = brick.alone(key).await?;
    if brick.chunk(key).await?.is_some() {
        return Ok(());
    }
    if let Some(head) = place.chain()?.head().filter(|head| *head != brick.id) {
        ask(brick, place, head, BrickRequest::Spent { chain: place.chain, key, version }).await?;
    }
    for to in place.others(brick.id)? {
        drop_there(brick, place, key, to, version).await?;
    }
    Ok(())
}

/// Removes a member's copy, unless it is newer. The caller holds the chunk's gate, and is the head or has told it (rule 1).
///
/// # Errors
/// As a status.
pub async fn drop_there(
    brick: &Brick,
    place: &Place,
    key: ChunkKey,
    to: BrickId,
    version: ChunkVersion,
) -> Result<(), Status> {
    lock(&brick.lineages).removed(version);
    ask(brick, place, to, BrickRequest::Drop { chain: place.chain, key, version }).await
}

async fn ask(brick: &Brick, place: &Place, to: BrickId, request: BrickRequest) -> Result<(), Status> {
    brick.ask(place, to, request, Bytes::new()).await.map(drop).map_err(|error| status_of_call(&error))
}

/// Rule 1, at the head. With the gate: a change that has its version already would come after the word.
///
/// # Errors
/// As a status. [`Status::Busy`] if the gate is not had soon.
pub async fn spent(
    brick: &Brick,
    map: MapEpoch,
    chain: ChainRef,
    key: ChunkKey,
    version: ChunkVersion,
) -> Result<BrickReply, Status> {
    check(version)?;
    let _gate = gate_soon(brick, map, chain, key).await?;
    lock(&brick.lineages).removed(version);
    Ok(BrickReply::Done)
}

/// Removes a chunk that another member does not have, unless it is newer.
///
/// # Errors
/// As a status. [`Status::Busy`] if its gate is not had soon.
pub async fn drop_chunk(
    brick: &Brick,
    map: MapEpoch,
    chain: ChainRef,
    key: ChunkKey,
    version: ChunkVersion,
) -> Result<BrickReply, Status> {
    check(version)?;
    let _gate = gate_soon(brick, map, chain, key).await?;
    lock(&brick.tombstones).set(key, version, Instant::now());
    if brick.chunk(key).await?.is_none_or(|header| header.version > version) {
        return Ok(BrickReply::Done);
    }
    // Only a trim takes a chunk from the head: what was done to it stays done. From a member, changes may be taken back.
    let is_trim = brick.admit_now(chain, Wish::Look)?.chain()?.head() == Some(brick.id);
    if !is_trim {
        lock(&brick.writers).forget(key);
    }
    let lineages = brick.lineages.clone();
    let remove = move |store: &dyn ChunkStore| {
        let Some(Shrunk { before, .. }) = store.remove(key, version)? else { return Ok(0) };
        let mut lineages = lock(&lineages);
        if is_trim {
            lineages.cut(key, 0, before.version, Instant::now());
        } else {
            lineages.removed(before.version);
            lineages.taken(key, Some(Lineage::default()), ChunkVersion(0), Instant::now());
        }
        Ok(1)
    };
    brick.metrics.dropped_chunks.add(brick.disk_in(chain, None, remove).await?);
    Ok(BrickReply::Done)
}

/// No chunk gets to 2^63, and above a version that is spent there must be room for all changes to come.
fn check(version: ChunkVersion) -> Result<(), Status> {
    if version.0 < 1 << 63 { Ok(()) } else { Err(Status::Malformed) }
}

/// Rule 2.
async fn gate_soon(brick: &Brick, map: MapEpoch, chain: ChainRef, key: ChunkKey) -> Result<Passage, Status> {
    let place = brick.admit(map, chain, Wish::Look).await?;
    let members = &place.chain()?.members;
    // The nearer to the head the shorter, so that of two who wait for each other one gets through.
    let rank = members.iter().take_while(|member| member.brick != brick.id).count() as u32;
    let patience = PEER_PATIENCE * (rank + 1) / (members.len() as u32 + 1);
    let gate = timeout(patience, brick.alone(key)).await.map_err(|_| Status::Busy)??;
    brick.admit_now(chain, Wish::Look)?;
    Ok(gate)
}
