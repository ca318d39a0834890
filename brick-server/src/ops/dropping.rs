//! A member is told to drop a chunk that another one does not have.
//!
//! 1. Such word names a version and takes nothing newer. It may come late, when its sender has given it up; so before it is sent, the head
//!    knows that this version is spent, and makes the chunk anew above it (`brick-server/tests`: `late_word_of_a_trim_takes_nothing_new`,
//!    `late_word_of_a_failed_write_takes_nothing_new`). Another head has another epoch of the chain, in which it is not heard.
//! 2. Any member may tell the others, and holds its gate meanwhile. Who holds the gate here may be waiting for that one, so it is
//!    waited for only a moment (`brick-server/tests`: `members_that_tell_each_other_of_a_trim_hold_up_nobody`).
//! 3. A new head copies nothing back that is [buried](crate::chain::tombstones) on a member: writers would wait for all that one has freed
//!    before the other. What was acknowledged all serving members took, so such a copy is being trimmed or was never acknowledged
//!    (`brick-server/tests`: `a_new_head_copies_nothing_back_that_was_freed`).

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use wire::brick::{BrickReply, BrickRequest, ChainRef};
use wire::chunk::ChunkKey;
use wire::id::{BrickId, ChunkVersion, MapEpoch};
use wire::status::Status;

use crate::brick::{Brick, Place, lock};
use crate::chain::gates::Passage;
use crate::chain::rules::Wish;
use crate::chain::spans::Pair;
use crate::config::PEER_PATIENCE;
use crate::ops::copy::status_of_call;
use crate::store::ChunkStore;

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
    lock(&brick.tombstones).reserve(version);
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
    lock(&brick.tombstones).reserve(version);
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
    // Only a trim has another member take a chunk from the head.
    let is_head = brick.admit_now(chain, Wish::Look)?.chain()?.head() == Some(brick.id);
    drop_here(brick, chain, key, version, if is_head { Changes::StayDone } else { Changes::TakenBack })
        .await?;
    Ok(BrickReply::Done)
}

/// Rule 3, at the head: drops a chunk that only it or only `member` has, if it is buried on the other. Says whether it was.
///
/// # Errors
/// As a status.
pub async fn drop_if_buried(
    brick: &Brick,
    place: &Place,
    member: BrickId,
    listed: &Pair,
) -> Result<bool, Status> {
    let (chain, key) = (place.chain, listed.key);
    let _gate = brick.alone(key).await?;
    match (listed.ours.map(|copy| copy.version), listed.theirs.map(|copy| copy.version)) {
        (None, Some(version)) if is_buried(brick, key, version).await? => {
            drop_there(brick, place, key, member, version).await.map(|()| true)
        }
        (Some(version), None) => {
            let request = BrickRequest::IsBuried { chain, key, version };
            match brick.ask(place, member, request, Bytes::new()).await {
                Ok((BrickReply::Buried(true), _)) => {
                    drop_here(brick, chain, key, version, Changes::TakenBack).await.map(|()| true)
                }
                Ok(_) => Ok(false),
                Err(error) => Err(status_of_call(&error)),
            }
        }
        _ => Ok(false),
    }
}

/// Rule 3, at the member. With the gate: a trim sets its tombstone after it has removed the chunk.
///
/// # Errors
/// As a status. [`Status::Busy`] if the gate is not had soon.
pub async fn buried(
    brick: &Brick,
    map: MapEpoch,
    chain: ChainRef,
    key: ChunkKey,
    version: ChunkVersion,
) -> Result<BrickReply, Status> {
    let _gate = gate_soon(brick, map, chain, key).await?;
    is_buried(brick, key, version).await.map(BrickReply::Buried)
}

async fn is_buried(brick: &Brick, key: ChunkKey, version: ChunkVersion) -> Result<bool, Status> {
    Ok(brick.chunk(key).await?.is_none()
        && lock(&brick.tombstones).over(key, version, Instant::now()).is_some())
}

/// What becomes of the changes of a chunk that is dropped, should one of them come once more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Changes {
    StayDone,
    TakenBack,
}

/// Removes this copy, unless it is newer. The caller holds its gate.
async fn drop_here(
    brick: &Brick,
    chain: ChainRef,
    key: ChunkKey,
    version: ChunkVersion,
    changes: Changes,
) -> Result<(), Status> {
    lock(&brick.tombstones).set(key, version, Instant::now());
    if brick.chunk(key).await?.is_none_or(|header| header.version > version) {
        return Ok(());
    }
    if changes == Changes::TakenBack {
        lock(&brick.writers).forget(key);
    }
    let remove = move |store: &dyn ChunkStore| Ok(u64::from(store.remove(key, version)?.is_some()));
    brick.metrics.dropped_chunks.add(brick.disk_in(chain, None, remove).await?);
    Ok(())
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
