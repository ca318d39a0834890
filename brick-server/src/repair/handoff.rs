//! The handoff of a chunk by a brick that has left its chain. That brick may have the last good copy of a block,
//! because the replicas were resynced from a corrupt one while it was down.
//!
//! 1. [`hand_off`] succeeds only if each serving replica can read the whole chunk or was offered all of this copy, and
//!    has committed what it took (`who_has_left_frees_no_block_that_nobody_else_can_read`).
//! 2. Offered bytes replace only a corrupt block, and only if they match its checksum
//!    (`an_offer_changes_nothing_that_can_be_read`).

use bytes::Bytes;
use tokio::time::Instant;
use wire::brick::{BrickCall, BrickProtocol, BrickReply, BrickRequest, ChainRef};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_CHUNK_BYTES, MAX_IO_BYTES};
use wire::id::{BrickId, ChainId, MapEpoch};
use wire::map::ClusterMap;
use wire::status::Status;

use super::Repair;
use crate::cluster::rules::Access;
use crate::config::PEER_DEADLINE;
use crate::error::status_of_call;

/// Gives the serving replicas the blocks that they lack of this copy, which has `len` bytes.
///
/// # Errors
/// [`Status::Busy`] if the chain has no serving replica or one of them does not answer.
pub async fn hand_off(
    repair: &Repair,
    map: &ClusterMap,
    chain: ChainId,
    key: ChunkKey,
    len: u32,
) -> Result<(), Status> {
    let members = map.chains.get(&chain).filter(|chain| chain.head().is_some()).ok_or(Status::Busy)?;
    let chain = ChainRef { id: chain, epoch: members.epoch };
    for replica in members.serving() {
        let offer = |offset, bytes| offer(repair, map, (chain, replica), key, offset, bytes);
        let mut bad = offer(0, Bytes::new()).await?;
        for offset in (0..len).step_by(MAX_IO_BYTES as usize) {
            if bad == 0 {
                break;
            }
            let (here, _) = repair.disk.run(move |store| store.read_lossy(key, offset, MAX_IO_BYTES)).await?;
            bad = offer(offset, here.data).await?;
        }
    }
    Ok(())
}

/// Offers bytes, and returns how many blocks the replica cannot read afterwards. It bypasses `Cluster::ask`, because a
/// brick outside the chain must not report replicas as unreachable.
async fn offer(
    repair: &Repair,
    map: &ClusterMap,
    (chain, replica): (ChainRef, BrickId),
    key: ChunkKey,
    offset: u32,
    bytes: Bytes,
) -> Result<u32, Status> {
    let endpoint = map.endpoint_of(replica).ok_or(Status::Busy)?;
    let call = BrickCall::new(replica, map.epoch, BrickRequest::Handoff { chain, key, offset });
    let asked =
        repair.cluster.net.request::<BrickProtocol>(endpoint, &call, bytes, Instant::now() + PEER_DEADLINE);
    tokio::select! {
        biased;
        reply = asked => match reply {
            Ok((BrickReply::Verified { corrupt_blocks, .. }, _)) => Ok(corrupt_blocks),
            Ok(_) => Err(Status::Busy),
            Err(error) => Err(status_of_call(&error)),
        },
        () = repair.cluster.maps.chain_changed(chain) => Err(Status::Busy),
    }
}

/// At a replica: repairs blocks from `offered`, which starts at `offset`, and returns how many stay corrupt.
pub async fn accept(
    repair: &Repair,
    map: MapEpoch,
    chain: ChainRef,
    key: ChunkKey,
    offset: u32,
    offered: Bytes,
) -> Result<BrickReply, Status> {
    let end = u64::from(offset) + offered.len() as u64;
    if offered.len() > MAX_IO_BYTES as usize
        || !offset.is_multiple_of(BLOCK_BYTES)
        || end > MAX_CHUNK_BYTES.into()
    {
        return Err(Status::Malformed);
    }
    repair.cluster.admit(map, chain, Access::Inspect).await?;
    if !offered.is_empty() {
        take(repair, key, offset, offered).await?;
    }
    let (hash, corrupt_blocks) = repair.disk.run(move |store| store.verify(key)).await?;
    // This also covers repairs by an earlier request whose reply was lost.
    repair.disk.commit().await?;
    // A replica that has left meanwhile may have freed the chunk, and would report no corrupt block.
    repair.cluster.admit_now(chain, Access::Inspect)?;
    Ok(BrickReply::Verified { hash, corrupt_blocks })
}

async fn take(repair: &Repair, key: ChunkKey, offset: u32, offered: Bytes) -> Result<(), Status> {
    let _lock = repair.disk.lock_shared(key).await?;
    let repaired = repair
        .disk
        .run(move |store| {
            // At most `MAX_IO_BYTES`.
            let (found, lost) = store.read_lossy(key, offset, offered.len() as u32)?;
            let mut repaired = Vec::new();
            for (block, bytes) in (offset / BLOCK_BYTES..).zip(offered.chunks(BLOCK_BYTES as usize)) {
                if lost.iter().any(|lost| lost.block == block)
                    && store.repair(key, found.version, block, bytes)?
                {
                    repaired.push(block);
                }
            }
            Ok(repaired)
        })
        .await?;
    if !repaired.is_empty() {
        let count = repaired.len();
        repair.metrics.repaired_blocks.add(count as u64);
        tracing::warn!(brick = %repair.cluster.id, chunk = %key, count, "repaired blocks from a brick that has left the chain");
        repair.lost.lock().found(key, repaired);
    }
    Ok(())
}
