//! Looks on the bricks for chunks of no use, those of files that are gone or that end before
//! them, and has them cut. There should be none: removing and shortening files cuts chunks by
//! itself. This is for what slips through in crashes, so that nothing leaks space for good.
//!
//! Period: when all bricks have come up after a start, and again after `sweep`, twice that and
//! so on up to `collect`; a brick that comes up begins that anew. Budget: one brick, and
//! [`COLLECT_PAGE`] of its chunks, at a time; two bytes of its link for each file.
//!
//! 1. A chunk counts only if a brick had it after the state said that it is of no use; and what
//!    is proposed is judged again when it is applied. So a file made, opened or being cut
//!    meanwhile is left alone (`collecting_leaves_what_is_of_use`).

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

use crate::bricks::requests::first_heartbeats::all_up;
use crate::command::{Op, Outcome};
use crate::config::{COLLECT_CHUNKS, COLLECT_PAGE};
use crate::context::stop::{Stop, stopped};
use crate::error::Error;
use crate::reclaim::Reclaim;
use crate::reclaim::replicated::garbage::useless;
use crate::store::keys;
use crate::store::records::Counters;
use crate::txn::load;

/// A brick's list, page by page.
struct Page {
    chunks: Vec<ChunkKey>,
    end: bool,
}

/// Runs until told to stop.
pub async fn run(reclaim: Arc<Reclaim>, mut stop: Stop) {
    let mut map = reclaim.ctx.maps.subscribe();
    tokio::select! {
        () = stopped(&mut stop) => return,
        () = all_up(&reclaim.bricks) => {}
    }
    let mut pause = reclaim.ctx.config.sweep;
    let mut lives = lives(&map.borrow_and_update());
    loop {
        tokio::select! {
            () = stopped(&mut stop) => return,
            () = pass(&reclaim) => {}
        }
        tokio::select! {
            () = stopped(&mut stop) => return,
            () = sleep(pause) => pause = (pause * 2).min(reclaim.ctx.config.collect),
            () = comes_up(&mut map, &mut lives) => {
                pause = reclaim.ctx.config.sweep;
                tokio::select! {
                    () = stopped(&mut stop) => return,
                    () = sleep(pause) => {}
                }
            }
        }
    }
}

/// Bricks that live, and in which life.
fn lives(map: &ClusterMap) -> BTreeSet<(BrickId, BootId)> {
    map.bricks.values().filter(|b| b.alive).map(|b| (b.id, b.boot)).collect()
}

/// Returns when a brick has begun a life that is not among those known.
async fn comes_up(map: &mut watch::Receiver<Arc<ClusterMap>>, known: &mut BTreeSet<(BrickId, BootId)>) {
    while map.changed().await.is_ok() {
        let before = std::mem::replace(known, lives(&map.borrow_and_update()));
        if known.difference(&before).next().is_some() {
            return;
        }
    }
}

/// Looks at all bricks once.
async fn pass(reclaim: &Arc<Reclaim>) {
    if reclaim.ctx.is_behind() {
        return;
    }
    let mut files = 0;
    let map = reclaim.ctx.map();
    for brick in map.bricks.values().filter(|b| b.alive) {
        match one(reclaim, brick.id).await {
            Ok(some) => files += some,
            Err(error) => {
                reclaim.ctx.failed(&error);
            }
        }
    }
    if files > 0 {
        reclaim.ctx.metrics.collect(files);
        info!(files, "found chunks of no use on bricks; they are cut");
    }
}

/// Looks at all chunks of a brick. Returns how many files are cut for it.
async fn one(reclaim: &Arc<Reclaim>, brick: BrickId) -> Result<u64, Error> {
    let mut files = 0;
    let mut after = None;
    loop {
        let Some(page) = list(reclaim, brick, after).await else { return Ok(files) };
        let last = page.chunks.last().copied();
        let mut found = judge(reclaim, page.chunks).await?;
        if !found.is_empty() {
            let Some(again) = list(reclaim, brick, after).await else { return Ok(files) };
            let still: BTreeSet<ChunkKey> = again.chunks.into_iter().collect();
            found.retain(|chunk| still.contains(chunk));
            files += propose(reclaim, &found).await;
        }
        // A page that is neither full nor the last would make this loop for ever.
        if page.end || last <= after {
            return Ok(files);
        }
        after = last;
    }
}

/// A page of a brick's chunks, of each file the last: if any is of no use, that one is. None if it can't be had now.
async fn list(reclaim: &Reclaim, brick: BrickId, after: Option<ChunkKey>) -> Option<Page> {
    let map = reclaim.ctx.map();
    let to = map.bricks.get(&brick).filter(|b| b.alive)?.endpoint;
    let request = BrickRequest::Files { after, max: COLLECT_PAGE };
    let call = BrickCall { brick, map: map.epoch, request };
    let deadline = Instant::now() + reclaim.ctx.config.list_timeout;
    match reclaim.ctx.net.request::<BrickProtocol>(&to, &call, Bytes::new(), deadline).await {
        Ok((BrickReply::Files { lasts, end }, _)) => {
            Some(Page { chunks: lasts.keys().take(COLLECT_PAGE as usize).collect(), end })
        }
        Ok(_) => None,
        Err(error) => {
            debug!(%brick, %error, "a brick did not list its chunks");
            None
        }
    }
}

/// Those chunks that are of no use by the state now.
async fn judge(reclaim: &Arc<Reclaim>, chunks: Vec<ChunkKey>) -> Result<Vec<ChunkKey>, Error> {
    let reclaim = reclaim.clone();
    let judged = tokio::task::spawn_blocking(move || {
        reclaim.ctx.db.at_moment(|state| {
            let Some(counters) = load::<Counters>(state, keys::COUNTERS)? else { return Ok(Vec::new()) };
            let mut found = Vec::new();
            for chunk in chunks {
                found.extend(useless(state, counters.next_ino, chunk)?.map(|_| chunk));
            }
            Ok(found)
        })
    });
    judged.await.map_err(|error| Error::Thread(std::io::Error::other(error)))?
}

/// Has them cut, if they are still of no use.
async fn propose(reclaim: &Reclaim, found: &[ChunkKey]) -> u64 {
    let mut files = 0;
    for some in found.chunks(COLLECT_CHUNKS) {
        match reclaim.ctx.propose(Op::Collect(some.to_vec())).await {
            Ok(Outcome::Collected(collected)) => files += collected,
            Ok(_) => {}
            Err(status) => warn!(%status, "could not have chunks of no use cut; trying again"),
        }
    }
    files
}
