//! Stores the [conversion log](crate::jobs::replicated::log) on bricks. The loop runs twice in a grace, so it delays no
//! compaction.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};
use wire::brick::BrickRequest;
use wire::map::{BrickInfo, ClusterMap};
use wire::status::Status;
use wire::version::Added;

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
        loop {
            let stored = if jobs.ctx.is_rolled_back() { Ok(false) } else { store_segment(&jobs).await };
            let has_more =
                stored.inspect_err(|status| warn!(%status, "could not store the conversion log; retrying"));
            if has_more != Ok(true) {
                sleep((jobs.ctx.config.layer_grace / 2).max(jobs.ctx.config.sweep)).await;
            }
        }
    };
    tokio::select! {
        () = stopped(&mut stop) => {}
        () = rounds => {}
    }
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
    let bytes = encode(&Segment { previous, replacements }).map_err(|error| ctx.store_failed(&error))?;
    if spread(jobs, &map, segment, bytes.into()).await == 0 {
        return Err(Status::Busy);
    }
    ctx.propose(Op::Layers(Added(LayerOp::Logged { segment, previous, through }))).await?;
    Ok(has_more)
}

/// Sends a segment to live bricks until enough have stored it. Returns their number.
async fn spread(jobs: &Jobs, map: &ClusterMap, segment: u64, bytes: Bytes) -> usize {
    let (mut untried, mut copies) = (holders(map, segment), 0);
    untried.retain(|brick| brick.alive);
    while copies < SEGMENT_COPIES && !untried.is_empty() {
        let (deadline, mut requests) = (Instant::now() + jobs.ctx.config.list_timeout, Vec::new());
        for brick in untried.drain(..untried.len().min(SEGMENT_COPIES - copies)) {
            let request = BrickRequest::StoreSegment(Added((segment, bytes.clone())));
            requests.push(jobs.bricks.request_brick(brick, map.epoch, request, deadline));
        }
        for result in join_all(requests).await {
            match result {
                Ok(_) => copies += 1,
                Err(error) => debug!(%error, "a brick could not store a segment of the conversion log"),
            }
        }
    }
    copies
}
