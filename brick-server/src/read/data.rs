//! A client's read of a chunk's bytes or extents, in one layer or through several.

use bytes::Bytes;
use store::{ReadBytes, StoreError};
use wire::brick::{BrickReply, ChainRef, Extent, LayerRead};
use wire::chunk::{ChunkKey, MAX_IO_BYTES};
use wire::id::MapEpoch;
use wire::status::Status;

use super::layers::Chunks;
use super::{Reads, remote, version_query};
use crate::cluster::ChainView;
use crate::cluster::rules::Access;
use crate::disk::locks::ChunkGuard;
use crate::error::status_of;
use crate::repair::blocks::{Unanswered, repair_blocks};
use crate::repair::holes;

/// How often a read tries to confirm a chunk that keeps changing.
const ATTEMPTS: usize = 4;

type Answer = Result<(BrickReply, Bytes), Status>;

/// Reads verified bytes. Corrupt blocks are repaired from a peer first.
pub async fn read(
    reads: &Reads,
    map: MapEpoch,
    chain: ChainRef,
    key: ChunkKey,
    offset: u32,
    len: u32,
) -> Answer {
    if len > MAX_IO_BYTES {
        return Err(Status::Malformed);
    }
    reads.cluster.admit(map, chain, Access::Read).await?;
    let (_lock, view) = lock_confirmed(reads, chain, key).await?;
    let found = read_with_repair(reads, &view, key, Extent { offset, len }).await?;
    holes::reject(&reads.disk, &view, key, offset, &found).await?;
    // The disk may have been slow, or the process may have stalled.
    reads.cluster.admit_now(chain, Access::Read)?;
    reads.metrics.reads.add(1);
    reads.metrics.read_bytes.add(found.data.len() as u64);
    Ok((BrickReply::Read { version: found.version }, found.data))
}

/// The caller holds the chunk lock.
async fn read_with_repair(
    reads: &Reads,
    view: &ChainView,
    key: ChunkKey,
    range: Extent,
) -> Result<ReadBytes, Status> {
    let Extent { offset, len } = range;
    match reads.disk.read(key, offset, len).await? {
        Err(StoreError::Corrupt { version, blocks, .. }) => {
            repair_blocks(&reads.repair, view, (key, version), &blocks, Unanswered::Busy).await?;
            reads.disk.run(move |store| store.read(key, offset, len)).await
        }
        other => other.map_err(|e| status_of(&e)),
    }
}

/// The chunks of a chain in which this brick serves.
struct Serving<'a> {
    reads: &'a Reads,
    view: ChainView,
}

impl Chunks for Serving<'_> {
    async fn lock(&self, key: ChunkKey) -> Result<ChunkGuard, Status> {
        lock_confirmed(self.reads, self.view.chain, key).await.map(|(chunk_lock, _)| chunk_lock)
    }

    async fn read(&self, key: ChunkKey, range: Extent) -> Result<Bytes, Status> {
        read_with_repair(self.reads, &self.view, key, range).await.map(|found| found.data)
    }
}

/// Reads a chunk through the layers of its file.
pub async fn read_layers(reads: &Reads, map: MapEpoch, chain: ChainRef, read: LayerRead) -> Answer {
    let view = reads.cluster.admit(map, chain, Access::Read).await?;
    let is_for_bytes = read.query.bytes().is_some();
    let (reply, data) = remote::answer(reads, &Serving { reads, view }, read, false).await?;
    reads.cluster.admit_now(chain, Access::Read)?;
    if is_for_bytes {
        reads.metrics.reads.add(1);
        reads.metrics.read_bytes.add(data.len() as u64);
    }
    Ok((reply, data))
}

/// Locks a chunk for reading, once its version is known to be on all replicas.
///
/// # Errors
/// [`Status::Busy`] if the head does not confirm the version.
async fn lock_confirmed(
    reads: &Reads,
    chain: ChainRef,
    key: ChunkKey,
) -> Result<(ChunkGuard, ChainView), Status> {
    for _ in 0..ATTEMPTS {
        let chunk_lock = reads.disk.lock_shared(key).await?;
        // The wait for the lock may have been long.
        let view = reads.cluster.admit_now(chain, Access::Read)?;
        if view.chain()?.head() == Some(reads.cluster.id) {
            // An unresolved write of an ended session must be undone before any read.
            if reads.divergent.has_of(key, |session| view.map.blocked.contains_key(session)) {
                return Err(Status::Busy);
            }
            return Ok((chunk_lock, view));
        }
        let Some(pending) = reads.pending.lock().find(key) else {
            version_query::clear_blocked(reads, &view).await?;
            return Ok((chunk_lock, view));
        };
        // The head may have to write the chunk here before it answers.
        drop(chunk_lock);
        if version_query::resolve(reads, &view, &[(key, pending)], true).await? > 0 {
            reads.metrics.unsettled_reads.add(1);
        }
    }
    Err(Status::Busy)
}

/// The ranges in which a chunk has data.
pub async fn extents(
    reads: &Reads,
    map: MapEpoch,
    chain: ChainRef,
    key: ChunkKey,
) -> Result<BrickReply, Status> {
    reads.cluster.admit(map, chain, Access::Read).await?;
    let _lock = lock_confirmed(reads, chain, key).await?;
    let (header, extents) = reads.disk.run(move |store| store.extents(key)).await?;
    reads.cluster.admit_now(chain, Access::Read)?;
    Ok(BrickReply::Extents { len: header.map_or(0, |h| h.len), extents })
}
