//! Removes a chunk from a replica because another replica does not have it.
//!
//! 1. A `Drop` names a version and removes nothing newer. It may arrive late, so the head first reserves that version
//!    and recreates the chunk above it (`late_word_of_a_trim_takes_nothing_new`,
//!    `late_word_of_a_failed_write_takes_nothing_new`). A new head has another chain epoch, which rejects the late
//!    request.
//! 2. Any replica may send a `Drop` while it holds its own chunk lock. The receiver therefore waits only briefly for
//!    its lock (`members_that_tell_each_other_of_a_trim_hold_up_nobody`).
//! 3. A new head copies no chunk back for which either side has a [tombstone](super::tombstones). Such a chunk is being
//!    truncated or was never acknowledged (`a_new_head_copies_nothing_back_that_was_freed`).

use bytes::Bytes;
use store::ChunkStore;
use tokio::time::{Instant, timeout};
use wire::brick::{BrickReply, BrickRequest, ChainRef};
use wire::chunk::ChunkKey;
use wire::id::{BrickId, ChunkVersion, MapEpoch};
use wire::status::Status;

use super::Resync;
use super::set_reconciliation::Pair;
use crate::cluster::ChainView;
use crate::cluster::rules::Access;
use crate::config::PEER_PATIENCE;
use crate::disk::locks::ChunkGuard;
use crate::error::status_of_call;

/// Tells the peers that a truncated chunk is gone, unless it exists here.
pub async fn announce(
    resync: &Resync,
    view: &ChainView,
    key: ChunkKey,
    version: ChunkVersion,
) -> Result<(), Status> {
    let _lock = resync.disk.lock(key).await?;
    if resync.disk.chunk(key).await?.is_some() {
        return Ok(());
    }
    if let Some(head) = view.chain()?.head().filter(|head| *head != resync.cluster.id) {
        ask(resync, view, head, BrickRequest::ReserveVersion { chain: view.chain, key, version }).await?;
    }
    for to in view.others(resync.cluster.id)? {
        drop_there(resync, view, key, to, version).await?;
    }
    Ok(())
}

/// Removes a replica's copy, unless it is newer. The caller holds the chunk lock, and is the head or has told the head
/// (rule 1).
pub async fn drop_there(
    resync: &Resync,
    view: &ChainView,
    key: ChunkKey,
    to: BrickId,
    version: ChunkVersion,
) -> Result<(), Status> {
    resync.tombstones.lock().reserve(version);
    ask(resync, view, to, BrickRequest::Drop { chain: view.chain, key, version }).await
}

async fn ask(resync: &Resync, view: &ChainView, to: BrickId, request: BrickRequest) -> Result<(), Status> {
    resync
        .cluster
        .ask(view, to, request, Bytes::new())
        .await
        .map(drop)
        .map_err(|error| status_of_call(&error))
}

/// Rule 1, at the head. It waits for the chunk lock, because an in-flight write may already have a lower version.
pub async fn spent(
    resync: &Resync,
    map: MapEpoch,
    chain: ChainRef,
    key: ChunkKey,
    version: ChunkVersion,
) -> Result<BrickReply, Status> {
    check(version)?;
    let _lock = lock_soon(resync, map, chain, key).await?;
    resync.tombstones.lock().reserve(version);
    Ok(BrickReply::Done)
}

/// Handles a `Drop`.
pub async fn drop_chunk(
    resync: &Resync,
    map: MapEpoch,
    chain: ChainRef,
    key: ChunkKey,
    version: ChunkVersion,
) -> Result<BrickReply, Status> {
    check(version)?;
    let _lock = lock_soon(resync, map, chain, key).await?;
    // Only a truncation makes another replica remove a chunk from the head.
    let is_head =
        resync.cluster.admit_now(chain, Access::Inspect)?.chain()?.head() == Some(resync.cluster.id);
    drop_here(resync, chain, key, version, if is_head { Writes::StayDone } else { Writes::TakenBack })
        .await?;
    Ok(BrickReply::Done)
}

/// Rule 3, at the head: drops a chunk that only one side has, if the other has a tombstone. Returns whether it did.
pub async fn drop_if_buried(
    resync: &Resync,
    view: &ChainView,
    replica: BrickId,
    listed: &Pair,
) -> Result<bool, Status> {
    let (chain, key) = (view.chain, listed.key);
    let _lock = resync.disk.lock(key).await?;
    match (listed.ours.map(|copy| copy.version), listed.theirs.map(|copy| copy.version)) {
        (None, Some(version)) if is_buried(resync, key, version).await? => {
            drop_there(resync, view, key, replica, version).await.map(|()| true)
        }
        (Some(version), None) => {
            let request = BrickRequest::HasTombstone { chain, key, version };
            match resync.cluster.ask(view, replica, request, Bytes::new()).await {
                Ok((BrickReply::Tombstone(true), _)) => {
                    drop_here(resync, chain, key, version, Writes::TakenBack).await.map(|()| true)
                }
                Ok(_) => Ok(false),
                Err(error) => Err(status_of_call(&error)),
            }
        }
        _ => Ok(false),
    }
}

/// Rule 3, at the replica. It waits for the chunk lock, because a truncation sets its tombstone after the removal.
pub async fn buried(
    resync: &Resync,
    map: MapEpoch,
    chain: ChainRef,
    key: ChunkKey,
    version: ChunkVersion,
) -> Result<BrickReply, Status> {
    let _lock = lock_soon(resync, map, chain, key).await?;
    is_buried(resync, key, version).await.map(BrickReply::Tombstone)
}

async fn is_buried(resync: &Resync, key: ChunkKey, version: ChunkVersion) -> Result<bool, Status> {
    Ok(resync.disk.chunk(key).await?.is_none()
        && resync.tombstones.lock().over(key, version, Instant::now()).is_some())
}

/// Whether the writes of a dropped chunk still count as applied when they are retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Writes {
    StayDone,
    TakenBack,
}

/// Removes this copy, unless it is newer or belongs to another chain. The caller holds the chunk lock.
async fn drop_here(
    resync: &Resync,
    chain: ChainRef,
    key: ChunkKey,
    version: ChunkVersion,
    writes: Writes,
) -> Result<(), Status> {
    resync.tombstones.lock().set(key, version, Instant::now());
    if resync.disk.chunk(key).await?.is_none_or(|header| header.version > version || header.chain != chain.id)
    {
        return Ok(());
    }
    if writes == Writes::TakenBack {
        (resync.forget_replies)(key);
    }
    let remove = move |store: &dyn ChunkStore| Ok(u64::from(store.remove(key, version)?.is_some()));
    resync.metrics.dropped_chunks.add(resync.cluster.run_in_epoch(chain, remove).await?);
    Ok(())
}

/// No chunk reaches version 2^63. A higher reserved version could make later versions overflow.
fn check(version: ChunkVersion) -> Result<(), Status> {
    if version.0 < 1 << 63 { Ok(()) } else { Err(Status::Malformed) }
}

/// Rule 2.
async fn lock_soon(
    resync: &Resync,
    map: MapEpoch,
    chain: ChainRef,
    key: ChunkKey,
) -> Result<ChunkGuard, Status> {
    let view = resync.cluster.admit(map, chain, Access::Inspect).await?;
    let members = &view.chain()?.members;
    // Replicas nearer to the head wait less, so one of two that wait for each other succeeds.
    let rank = members.iter().take_while(|replica| replica.brick != resync.cluster.id).count() as u32;
    let patience = PEER_PATIENCE * (rank + 1) / (members.len() as u32 + 1);
    let chunk_lock = timeout(patience, resync.disk.lock(key)).await.map_err(|_| Status::Busy)??;
    resync.cluster.admit_now(chain, Access::Inspect)?;
    Ok(chunk_lock)
}
