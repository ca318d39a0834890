//! The steps of a write that the head and the other replicas have in common.

use std::ops::Range;

use bytes::Bytes;
use store::{ChunkStore, Header, Prepared, StoreError, is_clone_range};
use wire::brick::{ChainRef, WriteOp, WriterId};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_CHUNK_BYTES, MAX_IO_BYTES};
use wire::id::ChunkVersion;
use wire::net::BULK_BYTES;
use wire::status::Status;
use wire::version::Added;

use super::Writes;
use crate::cluster::ChainView;
use crate::disk::Cost;
use crate::error::status_of;
use crate::repair::blocks::{Unanswered, repair_blocks};

/// The repairs and commits for which a write waits before it answers "busy". Both of its end blocks can be corrupt. The
/// limit breaks a deadlock between two full bricks whose writes wait for each other.
const ROUNDS: usize = 5;

/// Rejects a change that no chunk can have with [`Status::Malformed`].
pub fn check_range(key: ChunkKey, change: &WriteOp, payload: &Bytes) -> Result<(), Status> {
    let fits = match change {
        WriteOp::Write { offset } => {
            !payload.is_empty()
                && payload.len() <= MAX_IO_BYTES as usize
                && u64::from(*offset) + payload.len() as u64 <= u64::from(MAX_CHUNK_BYTES)
        }
        WriteOp::Punch { offset, len } => {
            payload.is_empty() && u64::from(*offset) + u64::from(*len) <= u64::from(MAX_CHUNK_BYTES)
        }
        WriteOp::Clone { from, offset, len } => {
            payload.is_empty() && *from != key && is_clone_range(*offset, *len)
        }
        WriteOp::Overlay(Added(overlay)) => overlay.split(payload).is_some(),
        WriteOp::Merge(Added(merge)) => payload.is_empty() && merge.from != key,
        WriteOp::Scatter(Added(scatter)) => scatter.split(payload).is_some(),
    };
    if fits { Ok(()) } else { Err(Status::Malformed) }
}

/// Prepares a write. It repairs a corrupt block that the write covers in part, and commits to free space if the disk is
/// full.
pub async fn prepare_with_repair(
    writes: &Writes,
    view: &ChainView,
    key: ChunkKey,
    base: ChunkVersion,
    change: WriteOp,
    payload: &Bytes,
) -> Result<Prepared, Status> {
    let attempt = || {
        let (payload, len) = (payload.clone(), payload.len());
        let cost = if len < BULK_BYTES { writes.disk.cost_of(key, change, len) } else { Cost::Bulk };
        writes.disk.try_run_as(cost, move |store| store.prepare(key, base, change, &payload))
    };
    let mut has_committed = false;
    for _ in 0..ROUNDS {
        match attempt().await? {
            Err(StoreError::Corrupt { version, blocks, .. }) => {
                repair_blocks(&writes.repair, view, (key, version), &blocks, Unanswered::Busy).await?;
            }
            Err(StoreError::NoSpace) if has_committed => return Err(status_of(&StoreError::NoSpace)),
            Err(StoreError::NoSpace | StoreError::ReserveBusy) => {
                writes.resync.staging.drop_abandoned();
                writes.disk.commit().await?;
                has_committed = true;
            }
            other => return other.map_err(|e| status_of(&e)),
        }
    }
    attempt().await?.map_err(|e| status_of(&e))
}

/// A write that is about to be published.
#[derive(Debug)]
pub struct Publication {
    /// The chain.
    pub chain: ChainRef,
    /// The chunk.
    pub key: ChunkKey,
    /// The client's request.
    pub writer: WriterId,
    /// The copy before the write.
    pub before: Option<Header>,
    /// The version that it makes.
    pub to: ChunkVersion,
    /// The change.
    pub change: WriteOp,
    /// The bytes that it changes.
    pub bytes: Range<u32>,
}

/// Publishes a prepared write under the chain's epoch, and appends it to the dirty-range log.
pub async fn publish(
    writes: &Writes,
    prepared: Prepared,
    publication: Publication,
) -> Result<Header, Status> {
    let Publication { chain, key, writer, before, to, change, bytes } = publication;
    let cost = writes.disk.cost_of(key, change, bytes.len());
    let publish = move |store: &dyn ChunkStore| store.publish(prepared, chain.id, Some(writer), to);
    let after = writes.cluster.run_in_session((chain, Some(writer.session)), cost, publish).await?;
    writes.resync.log_dirty_range(chain.id, key, [before, Some(after)], bytes);
    Ok(after)
}

/// A range that covers all bytes that a change changes.
pub fn range_of(change: &WriteOp, payload: &Bytes) -> Range<u32> {
    match *change {
        WriteOp::Write { offset } => offset..offset + payload.len() as u32,
        WriteOp::Punch { offset, len } | WriteOp::Clone { offset, len, .. } => offset..offset + len,
        WriteOp::Overlay(Added(overlay)) => {
            let blocks = overlay.blocks();
            blocks.start * BLOCK_BYTES..blocks.end * BLOCK_BYTES
        }
        WriteOp::Merge(_) => 0..MAX_CHUNK_BYTES,
        WriteOp::Scatter(Added(scatter)) => scatter.span(),
    }
}
