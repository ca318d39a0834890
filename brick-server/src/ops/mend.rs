//! A brick that has left a chain may have the last good copy of a block: the members got theirs from one that was rotten, while it was away.
//! So before it frees a chunk they read theirs, and get what they lack.
//!
//! 1. [`hand_over`] succeeds only when each member that serves can read all of the chunk, or was offered all that is here, and has durably what
//!    it took of that (`who_has_left_frees_no_block_that_nobody_else_can_read`).
//! 2. Offered bytes take the place of a block only if that can't be read and they have its checksum (`an_offer_changes_nothing_that_can_be_read`).

use bytes::Bytes;
use tokio::time::Instant;
use wire::brick::{BrickCall, BrickProtocol, BrickReply, BrickRequest, ChainRef};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_CHUNK_BYTES, MAX_IO_BYTES};
use wire::id::{BrickId, ChainId, MapEpoch};
use wire::map::ClusterMap;
use wire::status::Status;

use crate::brick::{Brick, lock};
use crate::chain::rules::Wish;
use crate::config::PEER_DEADLINE;
use crate::ops::copy::status_of_call;

/// Makes sure that the members of a chain need nothing of the `len` bytes of a chunk that this brick has kept of it.
///
/// # Errors
/// [`Status::Busy`] if nobody serves the chain, or one that does can't be asked; what the disk says.
pub async fn hand_over(
    brick: &Brick,
    map: &ClusterMap,
    chain: ChainId,
    key: ChunkKey,
    len: u32,
) -> Result<(), Status> {
    let members = map.chains.get(&chain).filter(|chain| chain.head().is_some()).ok_or(Status::Busy)?;
    let chain = ChainRef { id: chain, epoch: members.epoch };
    for member in members.serving() {
        let offer = |offset, bytes| offer(brick, map, (chain, member), key, offset, bytes);
        let mut bad = offer(0, Bytes::new()).await?;
        for offset in (0..len).step_by(MAX_IO_BYTES as usize) {
            if bad == 0 {
                break;
            }
            let (here, _) =
                brick.disk(move |store| store.read_what_is_left(key, offset, MAX_IO_BYTES)).await?;
            bad = offer(offset, here.data).await?;
        }
    }
    Ok(())
}

/// Returns how many blocks of the chunk the member can't read then. Not by [`Brick::ask`]: who is no member has no say in whether one is
/// within reach.
async fn offer(
    brick: &Brick,
    map: &ClusterMap,
    (chain, member): (ChainRef, BrickId),
    key: ChunkKey,
    offset: u32,
    bytes: Bytes,
) -> Result<u32, Status> {
    let endpoint = map.endpoint_of(member).ok_or(Status::Busy)?;
    let call =
        BrickCall { brick: member, map: map.epoch, request: BrickRequest::Mend { chain, key, offset } };
    let asked = brick.net.request::<BrickProtocol>(endpoint, &call, bytes, Instant::now() + PEER_DEADLINE);
    tokio::select! {
        biased;
        reply = asked => match reply {
            Ok((BrickReply::Verified { corrupt_blocks, .. }, _)) => Ok(corrupt_blocks),
            Ok(_) => Err(Status::Busy),
            Err(error) => Err(status_of_call(&error)),
        },
        () = brick.maps.chain_changed(chain) => Err(Status::Busy),
    }
}

/// At a member: takes of `offered`, which lies at `offset` in the chunk, what it lacks, and tells what it can't read after that.
///
/// # Errors
/// As a status.
pub async fn mend(
    brick: &Brick,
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
    brick.admit(map, chain, Wish::Look).await?;
    if !offered.is_empty() {
        take(brick, key, offset, offered).await?;
    }
    let (hash, corrupt_blocks) = brick.disk(move |store| store.verify(key)).await?;
    // What it has taken, now or in a call that was not answered.
    brick.commit().await?;
    // Had it left meanwhile, it might have nothing any more, and so nothing bad.
    brick.admit_now(chain, Wish::Look)?;
    Ok(BrickReply::Verified { hash, corrupt_blocks })
}

async fn take(brick: &Brick, key: ChunkKey, offset: u32, offered: Bytes) -> Result<(), Status> {
    let _gate = brick.shared(key).await?;
    let mended = brick
        .disk(move |store| {
            // At most `MAX_IO_BYTES`.
            let (found, lost) = store.read_what_is_left(key, offset, offered.len() as u32)?;
            let mut mended = Vec::new();
            for (block, bytes) in (offset / BLOCK_BYTES..).zip(offered.chunks(BLOCK_BYTES as usize)) {
                if lost.iter().any(|lost| lost.block == block)
                    && store.repair(key, found.version, block, bytes)?
                {
                    mended.push(block);
                }
            }
            Ok(mended)
        })
        .await?;
    if !mended.is_empty() {
        let count = mended.len();
        brick.metrics.repaired_blocks.add(count as u64);
        tracing::warn!(brick = %brick.id, chunk = %key, count, "repaired blocks from a brick that has left the chain");
        lock(&brick.lost).found(key, mended);
    }
    Ok(())
}
