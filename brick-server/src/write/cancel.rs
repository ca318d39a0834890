//! The head decides the outcome of a write that its client has abandoned.
//!
//! An attempt of such a write may still be in transit, or may have reached only some replicas. The client keeps its write
//! lease until the head has answered here, and a layer is sealed only without a lease.
//!
//! 1. An attempt that arrives after the cancellation changes nothing (`cancelled_write_never_applies`).
//! 2. The replicas are durably equal in the chunk, so no crash and no new head changes it.

use wire::brick::{AbandonedWrite, BrickReply};
use wire::id::{ChunkVersion, MapEpoch};
use wire::status::Status;

use super::Writes;
use super::replies::Reply;
use crate::cluster::rules::Access;
use crate::resync::reconcile::reconcile_all;

/// Cancels a write, unless the head has applied it.
pub async fn cancel(writes: &Writes, map: MapEpoch, write: AbandonedWrite) -> Result<BrickReply, Status> {
    let AbandonedWrite { chain, key, writer } = write;
    writes.cluster.admit(map, chain, Access::Write).await?;
    // An attempt that has begun holds this lock until it has ended.
    let _lock = writes.disk.lock(key).await?;
    let view = writes.cluster.admit_now(chain, Access::Write)?;
    // A late attempt counts as a duplicate. No client waits for this reply.
    let members = vec![(writes.cluster.id, writes.cluster.boot)];
    let reply = Reply { epoch: chain.epoch, version: ChunkVersion(0), allocated_delta_bytes: 0, members };
    writes.replies.lock().record(key, writer, reply);
    reconcile_all(&writes.resync, &view, key).await?;
    writes.disk.commit().await?;
    Ok(BrickReply::Done)
}
