//! What a clone or a merge needs beyond a write: a source that stays unchanged and is the same on every replica.
//!
//! 1. The head and each replica hold the source's chunk lock until they have published the clone.
//! 2. The payload of the `Forward` is the [`Stamp`] of the head's source. A replica whose source differs clones nothing and
//!    gets the head's copy of the destination (`a_replica_with_another_source_gets_the_copy_of_the_head`).

use bytes::Bytes;
use wire::brick::WriteOp;
use wire::chunk::ChunkKey;
use wire::id::ChainId;
use wire::status::Status;

use crate::disk::Disk;
use crate::disk::locks::ChunkGuard;
use crate::resync::dirty_ranges::Stamp;

/// Locks the chunk that `change` modifies, and a clone's source for reading. The lower key is locked first, so that
/// clones in opposite directions cannot deadlock.
///
/// # Errors
/// [`Status::Busy`] if a lock is not granted in time.
pub async fn lock_chunks(
    disk: &Disk,
    key: ChunkKey,
    change: WriteOp,
) -> Result<(ChunkGuard, Option<ChunkGuard>), Status> {
    match change.source() {
        Some(from) if from < key => {
            let source = disk.lock_shared(from).await?;
            Ok((disk.lock(key).await?, Some(source)))
        }
        Some(from) => Ok((disk.lock(key).await?, Some(disk.lock_shared(from).await?))),
        None => Ok((disk.lock(key).await?, None)),
    }
}

/// The encoded stamp of this brick's copy of a source, or `None` if that copy belongs to another chain.
///
/// # Errors
/// A failure of the disk.
pub async fn source_stamp(disk: &Disk, chain: ChainId, from: ChunkKey) -> Result<Option<Bytes>, Status> {
    let source = disk.chunk(from).await?;
    Ok(source.is_none_or(|source| source.chain == chain).then(|| Stamp::of(source.as_ref()).encode()))
}
