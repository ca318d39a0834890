//! Stale reads: a brick that has lost the namespace answers clients that find no leader either.
//!
//! 1. A brick answers only explicit stale reads, and only while it is fenced
//!    (`a_brick_cut_off_says_what_was_to_who_asks_for_that`).
//! 2. It answers only for chains in which it served and had peered, so it has every write that was acknowledged until
//!    then. It cannot query the head, so it rejects reads of pending versions.

use bytes::Bytes;
use wire::brick::{BrickReply, ChainRef, Extent, StaleRead};
use wire::chunk::{ChunkKey, MAX_IO_BYTES};
use wire::id::MapEpoch;
use wire::status::Status;
use wire::version::Added;

use super::layers::Chunks;
use super::list::file_page;
use super::{Reads, remote};
use crate::cluster::ChainView;
use crate::config::LIST_MAX;
use crate::disk::locks::ChunkGuard;
use crate::disk::summary;
use crate::repair::holes;

/// Answers under the brick's last map.
///
/// # Errors
/// [`Status::Busy`] if the client must ask another replica, or send a normal read.
pub async fn read(reads: &Reads, chain: ChainRef, look: StaleRead) -> Result<(BrickReply, Bytes), Status> {
    let view = reads.cluster.admit_stale(chain)?;
    let chunks = Fenced { reads, view: &view };
    let answer = match look {
        StaleRead::Read { key, offset, len } => {
            if len > MAX_IO_BYTES {
                return Err(Status::Malformed);
            }
            let _lock = chunks.lock(key).await?;
            // No repair is possible now. The client tries another replica.
            let found = reads.disk.run(move |store| store.read(key, offset, len)).await?;
            holes::reject(&reads.disk, &view, key, offset, &found).await?;
            (BrickReply::Read { version: found.version }, found.data)
        }
        StaleRead::Extents { key } => {
            let _lock = chunks.lock(key).await?;
            let (header, extents) = reads.disk.run(move |store| store.extents(key)).await?;
            (BrickReply::Extents { len: header.map_or(0, |h| h.len), extents }, Bytes::new())
        }
        StaleRead::ListFile { ino, from, max } => {
            let is_head = view.chain()?.head() == Some(reads.cluster.id);
            if !is_head && !reads.pending.lock().of_file(chain.id, ino, 1).is_empty() {
                return Err(Status::Busy);
            }
            let max = max.clamp(1, LIST_MAX) as usize;
            let (found, end) =
                reads.disk.run(move |store| file_page(store, chain.id, ino, from, max)).await?;
            let chunks = found.iter().map(|(key, header)| summary(*key, header)).collect();
            (BrickReply::Chunks { chunks, end }, Bytes::new())
        }
        StaleRead::Layers(Added(read)) => remote::answer(reads, &chunks, read, true).await?,
    };
    // If contact has returned, others may have written the chunk meanwhile.
    reads.cluster.admit_stale(chain)?;
    Ok(answer)
}

/// The chunks of a chain in which this brick has served last.
struct Fenced<'a> {
    reads: &'a Reads,
    view: &'a ChainView,
}

impl Chunks for Fenced<'_> {
    async fn lock(&self, key: ChunkKey) -> Result<ChunkGuard, Status> {
        let chunk_lock = self.reads.disk.lock_shared(key).await?;
        check_confirmed(self.reads, self.view, key).map(|()| chunk_lock)
    }

    async fn read(&self, key: ChunkKey, range: Extent) -> Result<Bytes, Status> {
        self.reads.disk.run(move |store| Ok(store.read(key, range.offset, range.len)?.data)).await
    }
}

/// Checks without a query that this copy is the chain's. The caller holds the chunk lock.
fn check_confirmed(reads: &Reads, view: &ChainView, key: ChunkKey) -> Result<(), Status> {
    let blocked = &view.map.blocked;
    let is_confirmed = if view.chain()?.head() == Some(reads.cluster.id) {
        !reads.divergent.has_of(key, |session| blocked.contains_key(session))
    } else {
        let cleared = reads.cleared.lock().get(&view.chain.id).copied().unwrap_or(MapEpoch(0));
        let is_cleared = cleared >= view.map.epoch || blocked.newest().is_none_or(|newest| newest < cleared);
        is_cleared && reads.pending.lock().find(key).is_none()
    };
    if is_confirmed { Ok(()) } else { Err(Status::Busy) }
}
