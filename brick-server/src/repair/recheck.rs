//! Keeps the table of [lost blocks](super::lost) true.
//!
//! Period: a chunk that has changed is examined within [`CHECK_EVERY`]. The repair of all blocks is repeated when a chain
//! changes, and every [`RETRY_EVERY`]. Budget: only the lost blocks are read.
//!
//! 1. A block leaves the table when it is readable or deleted, and not before (`lost_block_is_listed_until_it_is_gone`).

use std::sync::Arc;
use std::time::Duration;

use store::ChunkStore;
use tokio::sync::watch;
use wire::brick::BrickReply;
use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::id::ChunkVersion;
use wire::status::Status;
use wire::version::Added;

use super::blocks::{Unanswered, repair_blocks};
use super::lost::{Cause, Damage};
use super::scrub::view_of;
use super::{Repair, stripes};

const CHECK_EVERY: Duration = Duration::from_millis(500);
const RETRY_EVERY: Duration = Duration::from_secs(60);

/// Runs until `stop`.
pub async fn run(repair: Arc<Repair>, mut stop: watch::Receiver<bool>) {
    let follow_writes = async {
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            pass(&repair, false).await;
        }
    };
    // A repair can wait for other bricks, so it has its own loop.
    let retry = async {
        let mut epochs = repair.cluster.maps.epochs();
        loop {
            let tried_with = repair.cluster.map();
            pass(&repair, true).await;
            let chain_changed = async {
                while repair.cluster.map().chains == tried_with.chains && epochs.changed().await.is_ok() {}
            };
            tokio::select! {
                biased;
                () = chain_changed => tokio::time::sleep(CHECK_EVERY).await,
                () = tokio::time::sleep(RETRY_EVERY) => {}
            }
        }
    };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = follow_writes => {}
        () = retry => {}
    }
}

/// A chunk that cannot be examined keeps its entry.
async fn pass(repair: &Repair, retries: bool) {
    let chunks = repair.lost.lock().chunks();
    for (key, version) in chunks {
        if let Err(status) = examine(repair, key, version, retries).await {
            tracing::debug!(brick = %repair.cluster.id, chunk = %key, %status, "a chunk still has lost blocks");
        }
    }
}

/// Serves [`ListBadBlocks`](wire::brick::BrickRequest::ListBadBlocks).
pub async fn list(repair: &Repair, after: Option<ChunkKey>) -> BrickReply {
    if after.is_none() {
        pass(repair, false).await;
    }
    BrickReply::BadBlocks(Added(repair.lost.lock().page(after)))
}

/// Updates the entry of a chunk that was damaged at `version`. Unless it `retries` the repair, it reads only a chunk that
/// has changed.
async fn examine(repair: &Repair, key: ChunkKey, version: ChunkVersion, retries: bool) -> Result<(), Status> {
    if !retries && repair.disk.chunk(key).await?.is_some_and(|header| header.version == version) {
        return Ok(());
    }
    let chunk_lock = repair.disk.lock_shared(key).await?;
    let Some(Damage { blocks, cause, .. }) = repair.lost.lock().get(key) else { return Ok(()) };
    let Some(header) = repair.disk.chunk(key).await? else {
        repair.lost.lock().forget(key);
        return Ok(());
    };
    if cause == Cause::Hash {
        drop(chunk_lock);
        return stripes::check(repair, key, header).await.map(drop);
    }
    let sort = move |store: &dyn ChunkStore| {
        let mut readable = Vec::new();
        let mut corrupt = Vec::new();
        for block in blocks {
            let (_, lost) = store.read_lossy(key, block * BLOCK_BYTES, BLOCK_BYTES)?;
            if lost.is_empty() { readable.push(block) } else { corrupt.push(block) }
        }
        Ok((readable, corrupt))
    };
    let (readable, corrupt) = repair.disk.run(sort).await?;
    repair.lost.lock().confirm(key, header.version, readable);
    match view_of(repair, header.chain).filter(|_| retries) {
        Some(view) => {
            repair_blocks(repair, &view, (key, header.version), &corrupt, Unanswered::Corrupt).await
        }
        None => Ok(()),
    }
}
