//! Searches the bricks for garbage chunks, whose files are deleted or end before them, and records their truncation.
//! There should be none, because deletion and truncation remove chunks themselves. This loop catches the chunks that
//! crashes leave behind, so that no space leaks permanently.
//!
//! The first pass runs when all bricks have reported after a start. The pause then doubles from `sweep` up to
//! `collect`, and starts over when a brick registers. A pass lists one brick and [`COLLECT_PAGE`] chunks at a time, and
//! transfers about two bytes for each file.
//!
//! 1. A chunk is garbage only if the brick still has it after the state showed it to be obsolete, and the state machine
//!    checks it again. A file that is created, opened or truncated meanwhile is not affected
//!    (`collection_skips_chunks_in_use`).

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};
use wire::brick::{BrickCall, BrickProtocol, BrickReply, BrickRequest};
use wire::chunk::ChunkKey;
use wire::id::{BootId, BrickId};
use wire::map::ClusterMap;

use crate::bricks::requests::first_heartbeats::until_all_reported;
use crate::command::{Op, Outcome};
use crate::config::{COLLECT_CHUNKS, COLLECT_PAGE};
use crate::context::stop::{Stop, stopped};
use crate::error::Error;
use crate::reclaim::Reclaim;
use crate::reclaim::replicated::garbage::as_garbage;
use crate::store::keys;
use crate::store::records::Counters;
use crate::txn::load;

/// One page of a brick's list of chunks.
struct Page {
    chunks: Vec<ChunkKey>,
    end: bool,
}

/// Runs until the leader term ends.
pub async fn run(reclaim: Arc<Reclaim>, mut stop: Stop) {
    let mut map = reclaim.ctx.maps.subscribe();
    tokio::select! {
        () = stopped(&mut stop) => return,
        () = until_all_reported(&reclaim.bricks) => {}
    }
    let mut pause = reclaim.ctx.config.sweep;
    let mut incarnations = incarnations(&map.borrow_and_update());
    loop {
        tokio::select! {
            () = stopped(&mut stop) => return,
            () = pass(&reclaim) => {}
        }
        tokio::select! {
            () = stopped(&mut stop) => return,
            () = sleep(pause) => pause = (pause * 2).min(reclaim.ctx.config.collect),
            () = new_incarnation(&mut map, &mut incarnations) => {
                pause = reclaim.ctx.config.sweep;
                tokio::select! {
                    () = stopped(&mut stop) => return,
                    () = sleep(pause) => {}
                }
            }
        }
    }
}

/// The incarnations of the live bricks.
fn incarnations(map: &ClusterMap) -> BTreeSet<(BrickId, BootId)> {
    map.bricks.values().filter(|b| b.alive).map(|b| (b.id, b.boot)).collect()
}

/// Returns when the map has a live incarnation that is not in `known`.
async fn new_incarnation(
    map: &mut watch::Receiver<Arc<ClusterMap>>,
    known: &mut BTreeSet<(BrickId, BootId)>,
) {
    while map.changed().await.is_ok() {
        let before = std::mem::replace(known, incarnations(&map.borrow_and_update()));
        if known.difference(&before).next().is_some() {
            return;
        }
    }
}

/// Searches all live bricks once.
async fn pass(reclaim: &Arc<Reclaim>) {
    if reclaim.ctx.is_rolled_back() {
        return;
    }
    let mut files = 0;
    let map = reclaim.ctx.map();
    for brick in map.bricks.values().filter(|b| b.alive) {
        match collect_brick(reclaim, brick.id).await {
            Ok(count) => files += count,
            Err(error) => {
                reclaim.ctx.store_failed(&error);
            }
        }
    }
    if files > 0 {
        reclaim.ctx.metrics.collect(files);
        info!(files, "found garbage chunks on bricks; deleting them");
    }
}

/// Searches all chunks of a brick. Returns the number of files for which it recorded a truncation.
async fn collect_brick(reclaim: &Arc<Reclaim>, brick: BrickId) -> Result<u64, Error> {
    let mut files = 0;
    let mut after = None;
    loop {
        let Some(page) = list(reclaim, brick, after).await else { return Ok(files) };
        let last = page.chunks.last().copied();
        let mut found = find_garbage(reclaim, page.chunks).await?;
        if !found.is_empty() {
            let Some(again) = list(reclaim, brick, after).await else { return Ok(files) };
            let still: BTreeSet<ChunkKey> = again.chunks.into_iter().collect();
            found.retain(|chunk| still.contains(chunk));
            files += propose(reclaim, &found).await;
        }
        // A page that is not the last and makes no progress would repeat forever.
        if page.end || last <= after {
            return Ok(files);
        }
        after = last;
    }
}

/// Lists a page with the last chunk of each file on a brick. If any chunk of a file is garbage, the last one is.
/// Returns `None` if the brick cannot list it now.
async fn list(reclaim: &Reclaim, brick: BrickId, after: Option<ChunkKey>) -> Option<Page> {
    let map = reclaim.ctx.map();
    let to = map.bricks.get(&brick).filter(|b| b.alive)?.endpoint;
    let request = BrickRequest::Files { after, max: COLLECT_PAGE };
    let call = BrickCall::new(brick, map.epoch, request);
    let deadline = Instant::now() + reclaim.ctx.config.list_timeout;
    match reclaim.ctx.net.request::<BrickProtocol>(&to, &call, Bytes::new(), deadline).await {
        Ok((BrickReply::Files { last_chunks: lasts, end }, _)) => {
            Some(Page { chunks: lasts.keys().take(COLLECT_PAGE as usize).collect(), end })
        }
        Ok(_) => None,
        Err(error) => {
            debug!(%brick, %error, "a brick did not list its chunks");
            None
        }
    }
}

/// The chunks that are garbage in the current state.
async fn find_garbage(reclaim: &Arc<Reclaim>, chunks: Vec<ChunkKey>) -> Result<Vec<ChunkKey>, Error> {
    let reclaim = reclaim.clone();
    let task = tokio::task::spawn_blocking(move || {
        reclaim.ctx.db.with_snapshot(|state| {
            let Some(counters) = load::<Counters>(state, keys::COUNTERS)? else { return Ok(Vec::new()) };
            let mut found = Vec::new();
            for chunk in chunks {
                found.extend(as_garbage(state, counters.next_ino, chunk)?.map(|_| chunk));
            }
            Ok(found)
        })
    });
    task.await.map_err(|error| Error::Thread(std::io::Error::other(error)))?
}

/// Proposes the collection of these chunks. Returns the number of files for which a truncation was recorded.
async fn propose(reclaim: &Reclaim, found: &[ChunkKey]) -> u64 {
    let mut files = 0;
    for batch in found.chunks(COLLECT_CHUNKS) {
        match reclaim.ctx.propose(Op::Collect(batch.to_vec())).await {
            Ok(Outcome::Collected(collected)) => files += collected,
            Ok(_) => {}
            Err(status) => warn!(%status, "could not record the truncation of garbage chunks; retrying"),
        }
    }
    files
}
