//! Cut-through: the bytes of a large write go along the chain while the head still receives them, and ahead of the change.
//!
//! ```text
//! client ══ Change ══> head ══ Feed ══> member ══ Feed ══> member      bytes: once over each link, all links at a time
//!                       ├────── Forward ──┘                  │
//!                       └────── Forward ─────────────────────┘         order: no bytes, from the head to each
//! ```
//!
//! That data and order go different ways is the Google File System's idea (Ghemawat et al., 2003, section 3.2).
//!
//! 1. Feeding changes no chunk and holds none: to [`super::change`] it is as if the request had been longer on its way. A client that
//!    stops halfway holds up no reader or writer, and leaves nothing (`half_a_write_is_passed_on_and_changes_nothing`).
//! 2. Whoever was not fed, or has forgotten it, gets the bytes with the change (`who_was_not_fed_gets_the_bytes_from_the_head`).
//! 3. Writes of a session that has several under way are fed whole: they overlap each other, and segments cost calls and copies
//!    (`writes_that_overlap_each_other_are_fed_whole`).

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{Stream, StreamExt, stream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};
use wire::brick::{BrickCall, BrickReply, BrickRequest, ChainRef, Change, Feed};
use wire::chunk::MAX_IO_BYTES;
use wire::id::{BrickId, SessionId};
use wire::net::{Arriving, Endpoint};
use wire::status::Status;

use crate::brick::{Brick, Place, lock};
use crate::chain::rules::Wish;
use crate::config::PEER_PATIENCE;

/// A payload goes in so many segments at most. Each member adds the time of one to a write, and each costs a call.
const SEGMENTS: usize = 8;
/// A session that has so many writes under way at a head keeps the links of a chain busy without segments.
const OVERLAPPING_WRITES: usize = 3;
/// Bytes on their way for each link of a route: changes, which hold their chunks meanwhile, stand in line behind them.
const WINDOW_BYTES: usize = 2 * MAX_IO_BYTES as usize;
/// Bytes of writes that a head feeds, or has fed and not made changes of yet. Members would have to forget more, so further ones fan out.
const AHEAD_BYTES: usize = 32 << 20;

/// What a head needs to feed its members.
#[derive(Debug)]
pub struct Feeder {
    numbers: AtomicU64,
    ahead: Arc<Semaphore>,
    /// Each large write of a session that is under way holds a reference.
    writes: Mutex<BTreeMap<SessionId, Arc<()>>>,
}

impl Default for Feeder {
    fn default() -> Feeder {
        Feeder {
            numbers: AtomicU64::new(0),
            ahead: Arc::new(Semaphore::new(AHEAD_BYTES)),
            writes: Mutex::default(),
        }
    }
}

/// What all who come with this key have in common, for as long as one of them holds it.
fn shared<K: Ord, V>(table: &Mutex<BTreeMap<K, Arc<V>>>, key: K, new: impl FnOnce() -> V) -> Arc<V> {
    let mut table = lock(table);
    table.retain(|_, value| Arc::strong_count(value) > 1);
    table.entry(key).or_insert_with(|| Arc::new(new())).clone()
}

/// Room on the routes that the heads of one process feed along. By the whole route, so that a slow member holds up no chain it is not in.
/// Only heads wait for room: members that did could wait for each other in a ring.
#[derive(Debug, Default)]
pub struct Windows(Mutex<BTreeMap<Vec<Endpoint>, Arc<Semaphore>>>);

impl Windows {
    fn along(&self, place: &Place, members: &[BrickId]) -> Arc<Semaphore> {
        let route = members.iter().filter_map(|member| place.map.endpoint_of(*member).copied()).collect();
        shared(&self.0, route, || Semaphore::new(WINDOW_BYTES * members.len()))
    }
}

/// Who has taken all of a payload.
#[derive(Debug)]
pub struct Fed {
    feed: Feed,
    members: Vec<BrickId>,
    _ahead: OwnedSemaphorePermit,
    _write: Arc<()>,
}

impl Fed {
    /// What this member knows the payload by, if it is one of them.
    pub fn at(&self, member: BrickId) -> Option<Feed> {
        self.members.contains(&member).then_some(self.feed)
    }
}

/// At the head: passes the payload of a large write on as it comes. `None` if the call is another one, or nobody was fed; what is wrong
/// with it is told when it is carried out.
pub async fn lead(brick: &Brick, windows: &Windows, call: &BrickCall, payload: &mut Arriving) -> Option<Fed> {
    let BrickRequest::Change { chain, key, writer, change: Change::Write { .. }, .. } = call.request else {
        return None;
    };
    let len = payload.total_bytes();
    if !(brick.config.cut_through_bytes..=MAX_IO_BYTES as usize).contains(&len) {
        return None;
    }
    let place = brick.admit_now(chain, Wish::Change).ok()?;
    brick.check_session(&place, writer.session).ok()?;
    if lock(&brick.writers).find(key, writer, chain.epoch).is_some() {
        return None;
    }
    let mut members = behind(&place, brick.id).ok()?;
    let (next, further) = members.split_first()?;
    let segment_bytes = len.div_ceil(SEGMENTS).max(brick.config.cut_through_bytes / 4);
    if further.is_empty() && payload.wait_for(segment_bytes).await.ok()? == len {
        // It came at once, and has one link to go.
        return None;
    }
    let ahead = brick.feeder.ahead.clone().try_acquire_many_owned(len as u32).ok()?;
    let number = brick.feeder.numbers.fetch_add(1, Ordering::Relaxed);
    let feed = Feed { head: (brick.id, brick.boot), number, len: len as u32 };
    let write = shared(&brick.feeder.writes, writer.session, || ());
    // One reference is the table's.
    let overlaps = Arc::strong_count(&write) > OVERLAPPING_WRITES;
    let segments = segments(payload, if overlaps { len } else { segment_bytes }, further.is_empty());
    let window = windows.along(&place, &members);
    // Where it takes long the head finds out for itself whom it reaches, at the same time as the members do.
    let doubts = join_all(further.iter().map(|member| brick.wait_in_doubt(*member)));
    let reached = tokio::select! {
        biased;
        reached = pass_all(brick, &place, *next, &window, feed, segments) => reached?,
        _ = doubts, if !further.is_empty() => return None,
    };
    members.truncate(reached.into());
    Some(Fed { feed, members, _ahead: ahead, _write: write })
}

/// A payload as it comes, with offsets; it ends early if that does. `joined`: what has piled up goes as one.
fn segments(payload: &mut Arriving, bytes: usize, joined: bool) -> impl Stream<Item = (u32, Bytes)> {
    stream::unfold((payload, 0), move |(payload, offset)| async move {
        let arrived = payload.wait_for(offset + bytes).await.ok()?;
        let end = if joined { arrived } else { offset + bytes };
        let segment = payload.part(offset..end).await.ok()?;
        (!segment.is_empty()).then_some(((offset as u32, segment), (payload, end)))
    })
}

/// How many members, from `next` on, took all segments; `None` as soon as none can.
async fn pass_all(
    brick: &Brick,
    place: &Place,
    next: BrickId,
    window: &Semaphore,
    feed: Feed,
    segments: impl Stream<Item = (u32, Bytes)>,
) -> Option<u8> {
    let passed = segments.map(|(offset, segment)| async move {
        let room = window.acquire_many(segment.len() as u32);
        // Writes that fan out take the same links and wait for no room: one that can't even begin joins them, or they would starve it.
        let _room = if offset == 0 { timeout(PEER_PATIENCE, room).await.ok()? } else { room.await }.ok()?;
        pass(brick, place, next, feed, offset, segment).await
    });
    let (mut passed, mut reached) = (pin!(passed.buffer_unordered(SEGMENTS)), u8::MAX);
    while let Some(members) = passed.next().await {
        reached = reached.min(members?);
    }
    Some(reached)
}

/// How many members, from `next` on, took a segment.
async fn pass(
    brick: &Brick,
    place: &Place,
    next: BrickId,
    feed: Feed,
    offset: u32,
    segment: Bytes,
) -> Option<u8> {
    if brick.reach.is_unsteady(next, place.map.bricks.get(&next)?.boot, Instant::now()) {
        return None;
    }
    let request = BrickRequest::Feed { chain: place.chain, feed, offset };
    let answer = tokio::select! {
        biased;
        () = brick.reach.until_out(next) => return None,
        answer = brick.ask(place, next, request, segment) => answer,
    };
    match answer {
        Ok((BrickReply::Fed { members }, _)) => Some(members),
        other => {
            tracing::debug!(brick = %brick.id, %next, error = ?other.err(), "could not feed a member");
            None
        }
    }
}

/// At a member: keeps a segment and passes it on.
///
/// # Errors
/// As a status; nothing is kept then.
pub async fn follow(
    brick: &Brick,
    chain: ChainRef,
    feed: Feed,
    offset: u32,
    segment: Bytes,
) -> Result<BrickReply, Status> {
    if feed.len > MAX_IO_BYTES || u64::from(offset) + segment.len() as u64 > u64::from(feed.len) {
        return Err(Status::Malformed);
    }
    // A newer map is not waited for: that takes the disk, and a segment that waits takes room from all chains on its route.
    let place = brick.admit_now(chain, Wish::Follow)?;
    let next = behind(&place, brick.id)?.first().copied();
    lock(&brick.feeds).put(feed, offset, segment.clone(), Instant::now());
    brick.metrics.fed_bytes.add(segment.len() as u64);
    brick.metrics.fed_segments.add(1);
    let further = match next {
        Some(next) => pass(brick, &place, next, feed, offset, segment).await.unwrap_or(0),
        None => 0,
    };
    Ok(BrickReply::Fed { members: further.saturating_add(1) })
}

/// The serving members after this one. Those that come or go are not in the line: they may be slow, or gone.
fn behind(place: &Place, me: BrickId) -> Result<Vec<BrickId>, Status> {
    Ok(place.chain()?.serving().skip_while(|member| *member != me).skip(1).collect())
}
