//! Stores the [conversion log](crate::jobs::replicated::log) on bricks. The loop runs twice in a grace, so it delays no
//! compaction.
//!
//! 1. When a brick begins to drain, is removed or gets a new disk, each segment gets all its copies on the other bricks
//!    (`conversion_log_follows_a_drain`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};
use wire::brick::BrickRequest;
use wire::id::StoreId;
use wire::job::SEGMENT_RETENTION;
use wire::map::{BrickInfo, ClusterMap};
use wire::status::Status;
use wire::version::Added;

use crate::bricks::replicated::desired_state;
use crate::bricks::requests::first_heartbeats::until_all_reported;
use crate::command::Op;
use crate::command::snapshots::LayerOp;
use crate::config::SEGMENT_CONVERSIONS;
use crate::context::stop::{Stop, stopped};
use crate::jobs::Jobs;
use crate::jobs::replicated::log::unlogged;
use crate::store::jobs::Segment;
use crate::store::records::encode;

/// The bricks that store a segment.
pub const SEGMENT_COPIES: usize = 4;
/// The most data numbers of sources in a segment, so that it fits into a request.
const SEGMENT_SOURCES: usize = 16_384;

/// Runs until the leader term ends.
pub async fn run(jobs: Arc<Jobs>, mut stop: Stop) {
    let rounds = async {
        // Only the bricks show that this state was rolled back. A segment from before that would fork the log, and the
        // replay would never find it among the predecessors of the bricks' last segment.
        until_all_reported(&jobs.bricks).await;
        loop {
            let stored = if jobs.ctx.is_rolled_back() { Ok(false) } else { store_segment(&jobs).await };
            let has_more =
                stored.inspect_err(|status| warn!(%status, "could not store the conversion log; retrying"));
            if has_more != Ok(true) {
                sleep(pause(&jobs)).await;
            }
        }
    };
    tokio::select! {
        () = stopped(&mut stop) => {}
        () = rounds => {}
        () = follow_bricks(&jobs) => {}
    }
}

fn pause(jobs: &Jobs) -> Duration {
    (jobs.ctx.config.layer_grace / 2).max(jobs.ctx.config.sweep)
}

/// The disks of the bricks that are not draining.
fn staying(jobs: &Jobs, map: &ClusterMap) -> Result<BTreeSet<StoreId>, Status> {
    let desired = desired_state::read(&*jobs.ctx.db, map).map_err(|error| jobs.ctx.store_failed(&error))?;
    Ok(map
        .bricks
        .values()
        .filter(|brick| !desired.draining.contains(&brick.id))
        .map(|brick| brick.store)
        .collect())
}

/// Invariant 1. A new leader repeats the work for the drains that are under way.
async fn follow_bricks(jobs: &Jobs) {
    let mut disks: BTreeSet<StoreId> = jobs.ctx.map().bricks.values().map(|brick| brick.store).collect();
    loop {
        sleep(pause(jobs)).await;
        if !jobs.ctx.is_rolled_back() {
            match spread_again(jobs, &disks).await {
                Ok(now) => disks = now,
                Err(status) => warn!(%status, "could not copy the conversion log to other bricks; retrying"),
            }
        }
    }
}

/// Stores the segments again if one of these disks no longer stays. Returns the disks that stay.
async fn spread_again(jobs: &Jobs, before: &BTreeSet<StoreId>) -> Result<BTreeSet<StoreId>, Status> {
    let map = jobs.ctx.map();
    let (disks, oldest_s) =
        (staying(jobs, &map)?, jobs.ctx.wall_now().secs.saturating_sub_unsigned(SEGMENT_RETENTION.as_secs()));
    let mut next = if before.is_subset(&disks) { 0 } else { map.pools.last_segment };
    let mut seen = BTreeSet::from([0]);
    while seen.insert(next) {
        let map = jobs.ctx.map();
        let segment = jobs.fetch_segment(&map, next).await.filter(|segment| segment.stored_at_s >= oldest_s);
        let Some(segment) = segment else { break };
        spread(jobs, &map, next, &segment).await?;
        next = segment.previous;
    }
    Ok(disks)
}

/// All bricks, in the order in which they get a segment: the live ones first, and each host once before any twice.
pub fn holders(map: &ClusterMap, segment: u64) -> Vec<&BrickInfo> {
    let mut bricks: Vec<&BrickInfo> = map.bricks.values().collect();
    // A brick's rank does not depend on the others, so a later map has the same bricks near the front.
    bricks.sort_by_key(|brick| (segment ^ u64::from(brick.id.0)).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let (mut on_host, mut ranked) = (BTreeMap::<&str, usize>::new(), Vec::new());
    for brick in bricks {
        let earlier = on_host.entry(&brick.host).or_default();
        ranked.push(((!brick.alive, *earlier), brick));
        *earlier += usize::from(brick.alive);
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, brick)| brick).collect()
}

/// Stores the next segment. Returns whether more conversions may wait.
async fn store_segment(jobs: &Jobs) -> Result<bool, Status> {
    let (ctx, map) = (&jobs.ctx, jobs.ctx.map());
    let mut waiting = unlogged(&*ctx.db, SEGMENT_CONVERSIONS).map_err(|error| ctx.store_failed(&error))?;
    let mut sources = 0;
    waiting.retain(|(_, replacement)| {
        sources += replacement.sources.len();
        sources <= SEGMENT_SOURCES
    });
    let Some(&(through, _)) = waiting.last() else { return Ok(false) };
    let has_more = waiting.len() == SEGMENT_CONVERSIONS || sources > SEGMENT_SOURCES;
    // A random id tells the segments of different attempts and of lost states apart.
    let [a, b, c, d, e, f, g, h, ..] = wire::net::pki::random_id().map_err(|_| Status::Busy)?;
    let (segment, previous) = (u64::from_le_bytes([a, b, c, d, e, f, g, h]).max(1), map.pools.last_segment);
    let replacements = waiting.into_iter().map(|(_, replacement)| replacement).collect();
    spread(jobs, &map, segment, &Segment { previous, stored_at_s: ctx.wall_now().secs, replacements })
        .await?;
    ctx.propose(Op::Layers(Added(LayerOp::Logged { segment, previous, through }))).await?;
    Ok(has_more)
}

/// Sends a segment to live bricks until enough have stored it. Draining bricks come last. It fails if none has.
async fn spread(jobs: &Jobs, map: &ClusterMap, id: u64, segment: &Segment) -> Result<(), Status> {
    let bytes = Bytes::from(encode(segment).map_err(|error| jobs.ctx.store_failed(&error))?);
    let (mut untried, mut copies, disks) = (holders(map, id), 0, staying(jobs, map)?);
    untried.retain(|brick| brick.alive);
    untried.sort_by_key(|brick| !disks.contains(&brick.store));
    while copies < SEGMENT_COPIES && !untried.is_empty() {
        let (deadline, mut requests) = (Instant::now() + jobs.ctx.config.list_timeout, Vec::new());
        for brick in untried.drain(..untried.len().min(SEGMENT_COPIES - copies)) {
            let request = BrickRequest::StoreSegment(Added((id, bytes.clone())));
            requests.push(jobs.bricks.request_brick(brick, map.epoch, request, deadline));
        }
        for result in join_all(requests).await {
            match result {
                Ok(_) => copies += 1,
                Err(error) => debug!(%error, "a brick could not store a segment of the conversion log"),
            }
        }
    }
    if copies == 0 { Err(Status::Busy) } else { Ok(()) }
}
