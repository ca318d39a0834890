//! Searches the bricks for garbage chunks, whose files are deleted or end before them, and records their truncation.
//! There should be none, because deletion and truncation remove chunks themselves. This loop catches the chunks that
//! crashes leave behind, so that no space leaks permanently.
//!
//! A *visit* lists all chunks of one brick without a pause. A brick gets one after it has joined or returned. In a small
//! cluster, each brick also gets one at the start of a leader term, and further ones after pauses that double from `sweep`
//! up to `collect`. A large cluster has a pass over all bricks instead, which takes a week. Both list [`COLLECT_PAGE`]
//! chunks at a time, and transfer about two bytes for each file.
//!
//! 1. A chunk is garbage only if the brick still has it after the state showed it to be obsolete, and the state machine
//!    checks it again. A file that is created, opened or truncated meanwhile is not affected
//!    (`collection_skips_chunks_in_use`).
//! 2. A brick's restart causes no listing of another brick (`restart_of_a_brick_lists_no_other`).
//! 3. A new leader continues the weekly pass (`weekly_pass_continues_after_a_restart`).
//! 4. Nothing is listed while background work is paused (`collection_waits_while_background_work_is_paused`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tracing::{debug, info, warn};
use wire::brick::{BrickCall, BrickProtocol, BrickReply, BrickRequest};
use wire::chunk::ChunkKey;
use wire::id::{BootId, BrickId};
use wire::map::ClusterMap;
use wire::net::CallError;
use wire::rate_limit::BackgroundRate;
use wire::status::Status;
use wire::version::Added;

use crate::bricks::requests::first_heartbeats::until_all_reported;
use crate::command::{Op, Outcome};
use crate::config::{COLLECT_CHUNKS, COLLECT_PAGE};
use crate::context::stop::{Stop, stopped};
use crate::error::Error;
use crate::reclaim::Reclaim;
use crate::reclaim::leader::visits::Visits;
use crate::reclaim::replicated::garbage::as_garbage;
use crate::store::keys;
use crate::store::records::{Counters, GarbageCursor};
use crate::txn::load;

/// A cluster with more chunk copies is large.
const MAX_SMALL_CLUSTER_COPIES: u64 = 1_000_000;
/// The duration of a pass over all bricks of a large cluster.
const PASS_DURATION: Duration = Duration::from_secs(7 * 86_400);
/// The rest of a brick is skipped when this many requests for one page have failed.
const LIST_ATTEMPTS: u32 = 3;

/// One page of a brick's list of chunks.
struct Page {
    chunks: Vec<ChunkKey>,
    end: bool,
}

/// Runs until the leader term ends.
pub async fn run(reclaim: Arc<Reclaim>, mut stop: Stop) {
    let collect = async {
        until_all_reported(&reclaim.bricks).await;
        tokio::join!(visit_bricks(&reclaim), pass_weekly(&reclaim));
    };
    tokio::select! {
        () = stopped(&mut stop) => {}
        () = collect => {}
    }
}

/// The incarnations of the live bricks.
fn incarnations(map: &ClusterMap) -> BTreeMap<BrickId, BootId> {
    map.bricks.values().filter(|brick| brick.alive).map(|brick| (brick.id, brick.boot)).collect()
}

/// The time that the weekly pass has for one page. `None` if the cluster is small.
fn time_for_page(reclaim: &Reclaim) -> Option<Duration> {
    let reports = reclaim.bricks.heartbeats().reports();
    let copies = reports.iter().map(|(_, report)| report.chunks).fold(0, u64::saturating_add);
    let is_large = copies > MAX_SMALL_CLUSTER_COPIES;
    is_large.then(|| PASS_DURATION.mul_f64(f64::from(COLLECT_PAGE) / copies as f64))
}

/// Makes the visits that are due, one at a time. It never returns.
async fn visit_bricks(reclaim: &Arc<Reclaim>) {
    let config = &reclaim.ctx.config;
    let mut maps = reclaim.ctx.maps.subscribe();
    let mut visits =
        Visits::new(&incarnations(&reclaim.ctx.map()), Instant::now(), config.sweep, config.collect);
    loop {
        let now = Instant::now();
        visits.follow(&incarnations(&reclaim.ctx.map()), now);
        let first = visits.first();
        let Some(visit) = first.filter(|visit| visit.due <= now) else {
            let due = first.map_or(now + config.collect, |visit| visit.due);
            // The timeout and a new map both end the wait. The sender lives in the context.
            drop(timeout_at(due, maps.changed()).await);
            continue;
        };
        if visit.follows_restart || time_for_page(reclaim).is_none() {
            let mut after = None;
            while let Some(last) = collect_page(reclaim, visit.brick, after).await {
                after = Some(last);
            }
        }
        visits.finish(visit.brick, Instant::now());
    }
}

/// Passes over all bricks again and again while the cluster is large. It never returns.
async fn pass_weekly(reclaim: &Arc<Reclaim>) {
    let ctx = &reclaim.ctx;
    let mut cursor = match load::<GarbageCursor>(&*ctx.db, keys::GARBAGE_CURSOR) {
        Ok(stored) => stored.unwrap_or_default(),
        Err(error) => {
            ctx.store_failed(&error);
            GarbageCursor::default()
        }
    };
    loop {
        let Some(time) = time_for_page(reclaim) else {
            sleep(ctx.config.sweep).await;
            continue;
        };
        let next_page_at = Instant::now() + time;
        cursor = advance(reclaim, cursor).await;
        if let Err(status) = ctx.propose(Op::SaveGarbageCursor(Added(cursor))).await {
            warn!(%status, "could not save the position of garbage collection");
        }
        sleep_until(next_page_at).await;
    }
}

/// Searches the page at a cursor, and returns the next cursor. The first live brick follows the last.
async fn advance(reclaim: &Arc<Reclaim>, cursor: GarbageCursor) -> GarbageCursor {
    let live = incarnations(&reclaim.ctx.map());
    let Some(brick) = live.range(cursor.brick..).chain(&live).next().map(|(brick, _)| *brick) else {
        return cursor;
    };
    let after = cursor.after.filter(|_| brick == cursor.brick);
    match collect_page(reclaim, brick, after).await {
        Some(last) => GarbageCursor { brick, after: Some(last) },
        None => GarbageCursor { brick: BrickId(brick.0.wrapping_add(1)), after: None },
    }
}

/// Searches one page of a brick's chunks. Returns its last chunk, unless the search of the brick ends here.
async fn collect_page(reclaim: &Arc<Reclaim>, brick: BrickId, after: Option<ChunkKey>) -> Option<ChunkKey> {
    let page = list(reclaim, brick, after).await?;
    let last = page.chunks.last().copied();
    let mut found = match find_garbage(reclaim, page.chunks).await {
        Ok(found) => found,
        Err(error) => {
            reclaim.ctx.store_failed(&error);
            return None;
        }
    };
    if !found.is_empty() {
        let still: BTreeSet<ChunkKey> = list(reclaim, brick, after).await?.chunks.into_iter().collect();
        found.retain(|chunk| still.contains(chunk));
        let files = propose(reclaim, &found).await;
        if files > 0 {
            reclaim.ctx.metrics.collect(files);
            info!(%brick, files, "found garbage chunks on bricks; deleting them");
        }
    }
    // A page that is not the last and makes no progress would repeat forever.
    last.filter(|_| !page.end && last > after)
}

/// Lists a page with the last chunk of each file on a brick. If any chunk of a file is garbage, the last one is. It waits
/// while background work is paused or a rollback is detected. Returns `None` if the brick cannot list the page.
async fn list(reclaim: &Reclaim, brick: BrickId, after: Option<ChunkKey>) -> Option<Page> {
    let ctx = &reclaim.ctx;
    let mut failures = 0;
    loop {
        let map = ctx.map();
        if *map.background != BackgroundRate::Paused && !ctx.is_rolled_back() {
            let to = map.bricks.get(&brick).filter(|info| info.alive)?.endpoint;
            let call = BrickCall::new(brick, map.epoch, BrickRequest::Files { after, max: COLLECT_PAGE });
            let deadline = Instant::now() + ctx.config.list_timeout;
            match ctx.net.request::<BrickProtocol>(&to, &call, Bytes::new(), deadline).await {
                Ok((BrickReply::Files { last_chunks, end }, _)) => {
                    return Some(Page {
                        chunks: last_chunks.keys().take(COLLECT_PAGE as usize).collect(),
                        end,
                    });
                }
                Ok(_) => return None,
                Err(CallError::Status(Status::Overloaded(_))) => {}
                Err(error) => {
                    debug!(%brick, %error, "a brick did not list its chunks");
                    failures += 1;
                }
            }
        }
        if failures == LIST_ATTEMPTS {
            return None;
        }
        sleep(ctx.config.sweep).await;
    }
}

/// The chunks that are garbage in the current state.
async fn find_garbage(reclaim: &Arc<Reclaim>, chunks: Vec<ChunkKey>) -> Result<Vec<ChunkKey>, Error> {
    let reclaim = reclaim.clone();
    let task = tokio::task::spawn_blocking(move || {
        reclaim.ctx.db.with_uncached_snapshot(|state| {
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
