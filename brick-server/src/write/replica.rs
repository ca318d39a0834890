//! A replica applies a write that its head has forwarded.

use bytes::Bytes;
use tokio::time::Instant;
use wire::brick::{BrickReply, ChainRef, PipelinedPayload, WriteOp, WriterId};
use wire::chunk::ChunkKey;
use wire::id::{ChunkVersion, MapEpoch};
use wire::map::ReplicaState;
use wire::status::Status;

use super::apply::{Publication, check_range, prepare_with_repair, publish, range_of};
use super::replies::Reply;
use super::{Writes, clone};
use crate::cluster::rules::Access;
use crate::disk::version_of;

/// The fields of [`wire::brick::BrickRequest::Forward`].
#[derive(Debug, Clone, Copy)]
pub struct Request {
    /// The chain.
    pub chain: ChainRef,
    /// The chunk.
    pub key: ChunkKey,
    /// The client's session and request number.
    pub writer: WriterId,
    /// Version it builds on.
    pub base: ChunkVersion,
    /// Version it makes.
    pub to: ChunkVersion,
    /// The change.
    pub change: WriteOp,
    /// The payload, if it was pipelined.
    pub fed: Option<PipelinedPayload>,
}

/// Applies the write if this copy is at `base`. A duplicate gets the same reply.
///
/// # Errors
/// [`Status::Behind`] with this copy's version if the replica needs the head's copy. Nothing has changed after any
/// error.
pub async fn apply(
    writes: &Writes,
    map: MapEpoch,
    request: Request,
    payload: Bytes,
) -> Result<BrickReply, Status> {
    let Request { chain, key, writer, base, to, change, fed } = request;
    let payload = match fed.map(|feed| writes.payloads.lock().take(feed)) {
        None => payload,
        Some(None) => return Ok(BrickReply::PayloadMissing),
        Some(Some(segments)) => {
            writes.metrics.fed_forwards.add(1);
            if let [whole] = &segments[..] { whole.clone() } else { segments.concat().into() }
        }
    };
    let (payload, source) = match change.source() {
        Some(from) => (Bytes::new(), Some((from, payload))),
        None => (payload, None),
    };
    check_range(key, &change, &payload)?;
    if to <= base {
        return Err(Status::Malformed);
    }
    writes.cluster.admit(map, chain, Access::Apply).await?;
    writes.cluster.throttle().await?;
    let _locks = clone::lock_chunks(&writes.disk, key, change).await?;
    let view = writes.cluster.admit_now(chain, Access::Apply)?;
    view.check_session(writer.session)?;
    let header = writes.disk.chunk_before(key, change, payload.len()).await?;
    let version = version_of(header.as_ref());
    let done = |version, delta_blocks: i32| BrickReply::Written {
        version,
        allocated_delta_bytes: i64::from(delta_blocks) * i64::from(wire::chunk::BLOCK_BYTES),
        replicas: vec![(writes.cluster.id, writes.cluster.boot)],
    };
    // A retried clone may have another source than its first attempt, so the head has to compare the copies.
    if let Some(header) = header.filter(|h| source.is_none() && h.version == to && h.writer == Some(writer)) {
        return Ok(done(header.version, header.delta_blocks));
    }
    let serving = view.chain()?.state_of(writes.cluster.id) == Some(ReplicaState::Serving);
    let is_buried =
        header.is_none() && writes.resync.tombstones.lock().over(key, to, Instant::now()).is_some();
    let has_other_source = match source {
        Some((from, stamp)) => clone::source_stamp(&writes.disk, chain.id, from).await? != Some(stamp),
        None => false,
    };
    if version != base || is_buried || has_other_source {
        if serving {
            // This copy may differ from those of the other replicas.
            writes.reads.set_pending(key, chain, to);
        }
        return Err(Status::Behind(version));
    }
    let prepared = prepare_with_repair(writes, &view, key, base, change, &payload).await?;
    // Preparing may have taken long.
    let view = writes.cluster.admit_now(chain, Access::Apply)?;
    view.check_session(writer.session)?;
    if serving {
        writes.reads.set_pending(key, chain, to);
    }
    let bytes = range_of(&change, &payload);
    let header =
        publish(writes, prepared, Publication { chain, key, writer, before: header, to, change, bytes })
            .await?;
    writes.metrics.forwards.add(1);
    let answer = Reply {
        epoch: chain.epoch,
        version: header.version,
        allocated_delta_bytes: i64::from(header.delta_blocks) * i64::from(wire::chunk::BLOCK_BYTES),
        members: Vec::new(),
    };
    writes.replies.lock().record(key, writer, answer);
    Ok(done(header.version, header.delta_blocks))
}
