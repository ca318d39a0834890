//! Cut-through: the payload of a large write travels down the chain while the head still receives it.
//!
//! ```text
//! client ══ Change ══> head ══ Feed ══> replica ══ Feed ══> replica    data: once over each link
//!                       ├───── Forward ───┘                   │
//!                       └───── Forward ───────────────────────┘        order: no data
//! ```
//!
//! Data and ordering take separate paths, as in the Google File System (Ghemawat et al., 2003, section 3.2).
//!
//! 1. A pipelined payload changes no chunk and holds no lock. A client that stops halfway blocks no other request
//!    (`half_a_write_is_passed_on_and_changes_nothing`).
//! 2. A replica that lacks the payload gets it with the write (`who_was_not_fed_gets_the_bytes_from_the_head`).
//! 3. A session with several writes in flight sends each as one segment, because they already keep the links busy
//!    (`writes_that_overlap_each_other_are_fed_whole`).

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout};
use wire::brick::{BrickCall, BrickReply, BrickRequest, ChainRef, PipelinedPayload, WriteOp};
use wire::chunk::MAX_IO_BYTES;
use wire::id::BrickId;
use wire::net::{Arriving, Endpoint};
use wire::status::Status;

use super::Writes;
use crate::cluster::ChainView;
use crate::cluster::rules::Access;
use crate::config::PEER_PATIENCE;

/// The most segments of one payload. Each replica adds the time of one segment to a write, and each segment costs a
/// request.
const SEGMENTS: usize = 8;
/// A session with this many writes in flight, to any heads, keeps the links busy without segments.
const OVERLAPPING_WRITES: u64 = 3;
/// The bytes in flight for each link of a route. Writes queue behind them while they hold their chunk locks.
const WINDOW_BYTES: usize = 2 * MAX_IO_BYTES as usize;
/// The most bytes that a head has pipelined but not applied. Further payloads are sent directly, because replicas would
/// have to evict some.
const AHEAD_BYTES: usize = 32 << 20;
/// How often a replica looks for expired payloads.
const EXPIRY_PERIOD: Duration = Duration::from_secs(1);

/// The head's state for pipelining.
#[derive(Debug)]
pub struct Pipeline {
    numbers: AtomicU64,
    ahead: Arc<Semaphore>,
}

impl Default for Pipeline {
    fn default() -> Pipeline {
        Pipeline { numbers: AtomicU64::new(0), ahead: Arc::new(Semaphore::new(AHEAD_BYTES)) }
    }
}

/// The flow-control window of each route, for all heads of one process. A slow replica delays only its own routes. Only
/// heads wait for a window, because waiting replicas could form a cycle.
#[derive(Debug, Default)]
pub struct Windows(Mutex<BTreeMap<Vec<Endpoint>, Arc<Semaphore>>>);

impl Windows {
    /// The window of a route. It lives while any caller holds it.
    fn along(&self, view: &ChainView, members: &[BrickId]) -> Arc<Semaphore> {
        let route = members.iter().filter_map(|replica| view.map.endpoint_of(*replica).copied()).collect();
        let mut windows = self.0.lock();
        windows.retain(|_, window| Arc::strong_count(window) > 1);
        windows.entry(route).or_insert_with(|| Arc::new(Semaphore::new(WINDOW_BYTES * members.len()))).clone()
    }
}

/// The replicas that have received a whole payload.
#[derive(Debug)]
pub struct Pipelined {
    feed: PipelinedPayload,
    members: Vec<BrickId>,
    _ahead: OwnedSemaphorePermit,
}

impl Pipelined {
    /// The payload's id, if this replica has it.
    pub fn at(&self, replica: BrickId) -> Option<PipelinedPayload> {
        self.members.contains(&replica).then_some(self.feed)
    }
}

/// At the head: sends the payload of a large write down the chain as it arrives. Returns `None` for other requests and
/// if no replica got it. The write path reports any error later.
pub async fn send_ahead(
    writes: &Writes,
    windows: &Windows,
    call: &BrickCall,
    payload: &mut Arriving,
) -> Option<Pipelined> {
    let BrickRequest::Write {
        chain,
        key,
        writer,
        answered_below,
        change: WriteOp::Write { .. } | WriteOp::Overlay(_),
        ..
    } = call.request
    else {
        return None;
    };
    let len = payload.total_bytes();
    if !(writes.cut_through_bytes..=MAX_IO_BYTES as usize).contains(&len) {
        return None;
    }
    let view = writes.cluster.admit_now(chain, Access::Write).ok()?;
    view.check_session(writer.session).ok()?;
    if writes.replies.lock().find(key, writer, chain.epoch).is_some() {
        return None;
    }
    let mut members = behind(&view, writes.cluster.id).ok()?;
    let (next, further) = members.split_first()?;
    let segment_bytes = len.div_ceil(SEGMENTS).max(writes.cut_through_bytes / 4);
    if further.is_empty() && payload.wait_for(segment_bytes).await.ok()? == len {
        // The payload arrived at once and has only one link to cross.
        return None;
    }
    let ahead = writes.pipeline.ahead.clone().try_acquire_many_owned(len as u32).ok()?;
    let number = writes.pipeline.numbers.fetch_add(1, Ordering::Relaxed);
    let feed = PipelinedPayload { head: (writes.cluster.id, writes.cluster.boot), number, len: len as u32 };
    // A session numbers its writes in order, and still waits for the write `answered_below`.
    let overlaps = writer.seq.0.saturating_sub(answered_below.0) >= OVERLAPPING_WRITES - 1;
    let segments = segments(payload, if overlaps { len } else { segment_bytes }, further.is_empty());
    let window = windows.along(&view, &members);
    // If this is slow, the head probes the later replicas itself, at the same time as their predecessors do.
    let suspicions = join_all(further.iter().map(|replica| writes.cluster.suspect_if_slow(*replica)));
    let reached = tokio::select! {
        biased;
        reached = pass_all(writes, &view, *next, &window, feed, segments) => reached?,
        _ = suspicions, if !further.is_empty() => return None,
    };
    members.truncate(reached.into());
    Some(Pipelined { feed, members, _ahead: ahead })
}

/// The segments of an arriving payload, with offsets. With `joined`, everything that has arrived forms one segment.
fn segments(payload: &mut Arriving, bytes: usize, joined: bool) -> impl Stream<Item = (u32, Bytes)> {
    stream::unfold((payload, 0), move |(payload, offset)| async move {
        let arrived = payload.wait_for(offset + bytes).await.ok()?;
        let end = if joined { arrived } else { offset + bytes };
        let segment = payload.part(offset..end).await.ok()?;
        (!segment.is_empty()).then_some(((offset as u32, segment), (payload, end)))
    })
}

/// How many replicas, from `next` on, have all segments. `None` as soon as a segment fails.
async fn pass_all(
    writes: &Writes,
    view: &ChainView,
    next: BrickId,
    window: &Semaphore,
    feed: PipelinedPayload,
    segments: impl Stream<Item = (u32, Bytes)>,
) -> Option<u8> {
    let passed = segments.map(|(offset, segment)| async move {
        let room = window.acquire_many(segment.len() as u32);
        // Direct payloads use the same links without a window and could starve this one. If it cannot start, it is sent
        // directly too.
        let _room = if offset == 0 { timeout(PEER_PATIENCE, room).await.ok()? } else { room.await }.ok()?;
        pass(writes, view, next, feed, offset, segment).await
    });
    let (mut passed, mut reached) = (pin!(passed.buffer_unordered(SEGMENTS)), u8::MAX);
    while let Some(members) = passed.next().await {
        reached = reached.min(members?);
    }
    Some(reached)
}

/// How many replicas, from `next` on, have received a segment.
async fn pass(
    writes: &Writes,
    view: &ChainView,
    next: BrickId,
    feed: PipelinedPayload,
    offset: u32,
    segment: Bytes,
) -> Option<u8> {
    if writes.cluster.reachability.is_unsteady(next, view.map.bricks.get(&next)?.boot, Instant::now()) {
        return None;
    }
    let request = BrickRequest::Pipeline { chain: view.chain, pipelined: feed, offset };
    let answer = tokio::select! {
        biased;
        () = writes.cluster.reachability.until_out(next) => return None,
        answer = writes.cluster.ask(view, next, request, segment) => answer,
    };
    match answer {
        Ok((BrickReply::Pipelined { replicas: members }, _)) => Some(members),
        other => {
            tracing::debug!(brick = %writes.cluster.id, %next, error = ?other.err(), "could not pipeline a payload to a replica");
            None
        }
    }
}

/// At a replica: keeps a segment and passes it on. After an error it keeps nothing.
pub async fn receive(
    writes: &Writes,
    chain: ChainRef,
    feed: PipelinedPayload,
    offset: u32,
    segment: Bytes,
) -> Result<BrickReply, Status> {
    if feed.len > MAX_IO_BYTES || u64::from(offset) + segment.len() as u64 > u64::from(feed.len) {
        return Err(Status::Malformed);
    }
    // This does not wait for a newer map. That needs the disk, and a waiting segment blocks all chains on its route.
    let view = writes.cluster.admit_now(chain, Access::Apply)?;
    let next = behind(&view, writes.cluster.id)?.first().copied();
    writes.payloads.lock().put(feed, offset, segment.clone(), Instant::now());
    writes.metrics.fed_bytes.add(segment.len() as u64);
    writes.metrics.fed_segments.add(1);
    let further = match next {
        Some(next) => pass(writes, &view, next, feed, offset, segment).await.unwrap_or(0),
        None => 0,
    };
    Ok(BrickReply::Pipelined { replicas: further.saturating_add(1) })
}

/// The serving replicas after this one. Syncing and leaving ones may be slow or down.
fn behind(view: &ChainView, me: BrickId) -> Result<Vec<BrickId>, Status> {
    Ok(view.chain()?.serving().skip_while(|replica| *replica != me).skip(1).collect())
}

/// Discards payloads whose write never came, until `stop`.
pub async fn expire_payloads(writes: Arc<Writes>, mut stop: watch::Receiver<bool>) {
    while timeout(EXPIRY_PERIOD, stop.wait_for(|stop| *stop)).await.is_err() {
        writes.payloads.lock().expire(Instant::now());
    }
}
