//! Listings of chunks.

use store::{ChunkStore, Header, StoreError};
use wire::brick::{BrickReply, ChainRef};
use wire::chunk::{ChunkKey, LastChunks};
use wire::id::{ChainId, Ino, MapEpoch};
use wire::status::Status;

use super::{Reads, version_query};
use crate::cluster::rules::Access;
use crate::config::{LIST_MAX, VERSIONS_A_QUERY};
use crate::disk::{Disk, summary};

/// The chunks fetched at a time to list one file, at first and at most. The last page also reads chunks of the following
/// files, and for a hole or a new file that is the first one.
const FIRST_FILE_PAGE: usize = 16;
const FILE_PAGE: usize = 256;

/// Chunks in order of key.
pub async fn list(
    disk: &Disk,
    chain: Option<ChainId>,
    after: Option<ChunkKey>,
    max: u32,
) -> Result<BrickReply, Status> {
    let max = max.clamp(1, LIST_MAX) as usize;
    let (found, end) = disk.run(move |store| store.list(chain, after, max)).await?;
    Ok(BrickReply::Chunks { chunks: found.iter().map(|(key, header)| summary(*key, header)).collect(), end })
}

/// The files to which the next chunks belong.
pub async fn files(disk: &Disk, after: Option<ChunkKey>, max: u32) -> Result<BrickReply, Status> {
    let max = max.clamp(1, LIST_MAX) as usize;
    let (found, end) = disk.run(move |store| store.list(None, after, max)).await?;
    let keys: Vec<ChunkKey> = found.iter().map(|(key, _)| *key).collect();
    Ok(BrickReply::Files { last_chunks: LastChunks::of(&keys), end })
}

/// Chunks of one file that exist in a chain, in order of index.
pub async fn list_file(
    reads: &Reads,
    map: MapEpoch,
    chain: ChainRef,
    ino: Ino,
    from: u64,
    max: u32,
) -> Result<BrickReply, Status> {
    let view = reads.cluster.admit(map, chain, Access::Read).await?;
    if view.chain()?.head() != Some(reads.cluster.id) {
        // A listing must not show a creation or removal that only this replica has.
        let pending = reads.pending.lock().of_file(chain.id, ino, VERSIONS_A_QUERY);
        if !pending.is_empty() && version_query::resolve(reads, &view, &pending, true).await? > 0 {
            return Err(Status::Busy);
        }
    }
    let max = max.clamp(1, LIST_MAX) as usize;
    let (found, end) = reads.disk.run(move |store| file_page(store, chain.id, ino, from, max)).await?;
    // The replica still serves, so the listing has every write that was acknowledged before the request.
    reads.cluster.admit_now(chain, Access::Read)?;
    Ok(BrickReply::Chunks { chunks: found.iter().map(|(key, header)| summary(*key, header)).collect(), end })
}

/// The first `max` chunks of a file in a chain from an index on, and whether that is all.
pub(super) fn file_page(
    store: &dyn ChunkStore,
    chain: ChainId,
    ino: Ino,
    from: u64,
    max: usize,
) -> Result<(Vec<(ChunkKey, Header)>, bool), StoreError> {
    let mut after = match (from.checked_sub(1), ino.0.checked_sub(1)) {
        (Some(index), _) => Some(ChunkKey { ino, index }),
        (None, Some(before)) => Some(ChunkKey { ino: Ino(before), index: u64::MAX }),
        (None, None) => None,
    };
    let (mut found, mut size) = (Vec::new(), FIRST_FILE_PAGE);
    loop {
        let (page, end) = store.list(None, after, size)?;
        size = FILE_PAGE.min(size * 2);
        for (key, header) in page {
            if key.ino != ino {
                return Ok((found, true));
            }
            after = Some(key);
            if header.chain != chain {
                continue;
            }
            if found.len() == max {
                return Ok((found, false));
            }
            found.push((key, header));
        }
        if end {
            return Ok((found, true));
        }
    }
}
