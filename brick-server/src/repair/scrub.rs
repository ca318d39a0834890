//! The scrubber verifies every block and repairs corrupt ones from a peer. It also [checks whole
//! fragments](super::stripes).
//!
//! Period: a round is spread over `scrub_period`. A requested round runs at the full rate and replaces a scheduled one
//! (`a_scrub_that_is_asked_for_waits_for_no_slow_one`). Budget: `scrub_bytes_per_second`. The scrubber yields to client
//! I/O for up to [`PATIENCE`] per second of its own reading.
//!
//! 1. A restart delays no round, and a scheduled round resumes at its saved position
//!    (`a_scrub_goes_on_after_a_restart`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use store::StoreError;
use store::state::positions::{self, ScrubPosition};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use wire::brick::{BrickReply, ChainRef, ScrubReport};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_IO_BYTES};
use wire::id::ChainId;
use wire::rate_limit::RateLimit;
use wire::status::Status;

use super::blocks::{Unanswered, repair_blocks};
use super::{Repair, defragment, stripes};
use crate::cluster::ChainView;
use crate::error::status_of;

/// The scrubber checks for client I/O after the bytes of a second, but at least this many.
const STRETCH_BYTES: u32 = 4 << 20;
/// A shorter read counts as this many bytes for that check.
const LEAST_BYTES: u32 = 32 << 10;
/// How often per period the position is saved: every minute of a week.
const NOTES_A_PERIOD: u32 = 10_000;
/// The longest wait for client I/O to pause.
const PATIENCE: Duration = Duration::from_millis(500);
/// The brick is idle after this long without a request.
const IDLE: Duration = Duration::from_millis(20);
/// Chunks listed at a time.
const PAGE: usize = 64;
/// The pause before a failed round is resumed.
const AGAIN: Duration = Duration::from_secs(60);

/// The scrubber's progress, and requests for a round.
#[derive(Debug, Default)]
pub struct Scrubber {
    report: Mutex<ScrubReport>,
    /// A requested round is due or running.
    hurried: AtomicBool,
    wanted: Notify,
    /// When the current or next scheduled round is due, in milliseconds since 1970, or 0 before that is known.
    due_ms: AtomicU64,
}

impl Scrubber {
    /// The progress of the current or last round.
    pub fn report(&self) -> ScrubReport {
        *self.report.lock()
    }
}

/// Returns the scrubber's progress. With `begin` it starts a round, unless a requested one is running.
pub fn request(repair: &Repair, begin: bool) -> BrickReply {
    let mut report = repair.scrubber.report.lock();
    if begin && !(report.running && repair.scrubber.hurried.load(Ordering::Relaxed)) {
        // The round counts as running from here on, so that the next request sees it.
        *report = ScrubReport { running: true, rounds: report.rounds, ..ScrubReport::default() };
        repair.scrubber.hurried.store(true, Ordering::Relaxed);
        repair.scrubber.wanted.notify_one();
    }
    BrickReply::Scrub(*report)
}

/// The age of the scheduled round if that is over twice the period, and otherwise zero.
pub fn age_if_late(repair: &Repair) -> Duration {
    let due_ms = repair.scrubber.due_ms.load(Ordering::Relaxed);
    let age = Duration::from_millis(ms_in(Duration::ZERO).saturating_sub(due_ms));
    if due_ms > 0 && age > repair.scrub_period.saturating_mul(2) { age } else { Duration::ZERO }
}

/// Runs until `stop`.
pub async fn run(repair: Arc<Repair>, mut stop: watch::Receiver<bool>) {
    let period = repair.scrub_period;
    let found =
        repair.disk.in_directory(|dir| Ok(positions::read::<ScrubPosition>(dir))).await.unwrap_or_default();
    // The clock may have been set back, or the period shortened.
    let left =
        |found: ScrubPosition| Duration::from_millis(found.due_ms.saturating_sub(ms_in(Duration::ZERO)));
    let pause = found.map_or(period, left).min(period);
    let mut bookmark = due_in(&repair, pause, found.unwrap_or_default()).await;
    let mut next = Instant::now() + pause;
    loop {
        let request = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = repair.scrubber.wanted.notified() => true,
            () = tokio::time::sleep_until(next) => false,
        };
        let hurried = repair.scrubber.hurried.load(Ordering::Relaxed);
        if request && !hurried {
            // The requested round has already run.
            continue;
        }
        let done = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            // A request interrupts a scheduled round and starts from the beginning.
            () = repair.scrubber.wanted.notified(), if !hurried => {
                repair.scrubber.wanted.notify_one();
                continue;
            }
            done = round(&repair, (!hurried).then_some(&mut bookmark)) => done,
        };
        let pause = match done {
            Ok(()) => {
                // A scheduled round has already taken most of the period.
                let pause = if hurried { period } else { period / 10 };
                bookmark = due_in(&repair, pause, ScrubPosition::default()).await;
                pause
            }
            Err(status) => {
                tracing::warn!(brick = %repair.cluster.id, %status, "the scrub was interrupted and will resume");
                repair.scrubber.report.lock().running = false;
                AGAIN.min(period)
            }
        };
        next = Instant::now() + pause;
    }
}

/// The wall-clock time after `time`, in milliseconds since 1970.
fn ms_in(time: Duration) -> u64 {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(now.saturating_add(time).as_millis()).unwrap_or(u64::MAX)
}

async fn note(repair: &Arc<Repair>, bookmark: ScrubPosition) {
    if let Err(error) = repair.disk.in_directory(move |dir| positions::write(dir, &bookmark)).await {
        tracing::debug!(brick = %repair.cluster.id, %error, "could not save the scrub position; a restart will resume from an earlier one");
    }
}

/// Saves when the next round starts or resumes.
async fn due_in(repair: &Arc<Repair>, pause: Duration, from: ScrubPosition) -> ScrubPosition {
    // A round that has begun keeps its age.
    let due_ms = if from.after.is_some() { from.due_ms.min(ms_in(pause)) } else { ms_in(pause) };
    repair.scrubber.due_ms.store(due_ms, Ordering::Relaxed);
    let bookmark = ScrubPosition { due_ms, ..from };
    note(repair, bookmark).await;
    bookmark
}

/// Runs a scheduled round from `bookmark` on and updates that. Without a bookmark it runs a requested round.
async fn round(repair: &Arc<Repair>, mut bookmark: Option<&mut ScrubPosition>) -> Result<(), Status> {
    // A shared block is read once for each of its chunks, so a round can read more than the disk's used space.
    let (hurried, total_bytes) = (bookmark.is_none(), repair.disk.bytes_by_chain().await?.values().sum());
    let ScrubPosition { mut after, done_bytes, bad_chunks, lost_blocks, .. } =
        bookmark.as_deref().copied().unwrap_or_default();
    {
        let mut report = repair.scrubber.report.lock();
        let rounds = report.rounds;
        *report = ScrubReport { running: true, total_bytes, done_bytes, bad_chunks, lost_blocks, rounds };
    }
    let Repair { scrub_period, scrub_bytes_per_second, .. } = **repair;
    let (most, evenly) = (scrub_bytes_per_second.max(1), total_bytes / scrub_period.as_secs().max(1));
    let mut throttle = Throttle::new(if hurried { most } else { evenly.clamp(most.min(1 << 20), most) });
    let mut noted = Instant::now();
    loop {
        let (page, end) = repair.disk.run(move |store| store.list(None, after, PAGE)).await?;
        for (key, header) in page {
            chunk(repair, key, header.chain, &mut throttle).await?;
            defragment::consider(repair, key, &header).await?;
            repair.cluster.maps.background.passed(u64::from(header.blocks * BLOCK_BYTES)).await;
            after = Some(key);
            let Some(bookmark) = bookmark.as_deref_mut() else { continue };
            let ScrubReport { done_bytes, bad_chunks, lost_blocks, .. } = repair.scrubber.report();
            *bookmark = ScrubPosition { after, done_bytes, bad_chunks, lost_blocks, ..*bookmark };
            if noted.elapsed() >= scrub_period / NOTES_A_PERIOD {
                note(repair, *bookmark).await;
                noted = Instant::now();
            }
        }
        if end {
            break;
        }
    }
    stripes::find_absent(repair).await?;
    let mut report = repair.scrubber.report.lock();
    if !hurried && repair.scrubber.hurried.load(Ordering::Relaxed) {
        // A round was just requested, and the report belongs to that one.
        return Ok(());
    }
    // Both fields change under one lock.
    report.rounds += 1;
    report.running = false;
    repair.scrubber.hurried.store(false, Ordering::Relaxed);
    let ScrubReport { done_bytes, bad_chunks, lost_blocks, .. } = *report;
    drop(report);
    tracing::info!(brick = %repair.cluster.id, done_bytes, bad_chunks, lost_blocks, "scrubbed");
    Ok(())
}

/// Repairs a chunk that is known to have corrupt blocks.
async fn repair_chunk(repair: &Repair, key: ChunkKey, chain: ChainId) -> Result<(), Status> {
    chunk(repair, key, chain, &mut Throttle::new(repair.scrub_bytes_per_second)).await
}

async fn chunk(
    repair: &Repair,
    key: ChunkKey,
    chain: ChainId,
    throttle: &mut Throttle,
) -> Result<(), Status> {
    let (header, extents) = repair.disk.run(move |store| store.extents(key)).await?;
    let (fragment, mut parts) = (header.filter(|header| stripes::is_fragment(repair, header)), Vec::new());
    let (mut bad, mut lost) = (0, 0);
    for extent in extents {
        for offset in (extent.offset..extent.end()).step_by(MAX_IO_BYTES as usize) {
            let piece = MAX_IO_BYTES.min(extent.end() - offset);
            throttle.give_way(repair, piece).await;
            let chunk_lock = repair.disk.lock_shared(key).await?;
            let found = repair.disk.try_run(move |store| store.read(key, offset, piece)).await?;
            match found {
                Ok(found) => parts.extend(fragment.map(|_| found.data)),
                Err(StoreError::Corrupt { version, blocks, .. }) => {
                    bad += blocks.len() as u64;
                    let repaired = match view_of(repair, chain) {
                        Some(view) => {
                            repair_blocks(repair, &view, (key, version), &blocks, Unanswered::Corrupt).await
                        }
                        None => Err(Status::Corrupt),
                    };
                    match repaired {
                        Ok(()) => {}
                        Err(Status::Corrupt) => lost += left(repair, key, offset, piece).await?,
                        Err(status) => {
                            tracing::warn!(brick = %repair.cluster.id, chunk = %key, ?blocks, %status,
                                "could not repair corrupt blocks yet");
                            lost += blocks.len() as u64;
                        }
                    }
                }
                Err(error) => return Err(status_of(&error)),
            }
            drop(chunk_lock);
            repair.metrics.scrubbed_bytes.add(piece.into());
            repair.scrubber.report.lock().done_bytes += u64::from(piece);
            throttle.rate_limit.passed(piece.into()).await;
        }
    }
    if let Some(fragment) = fragment.filter(|_| bad == 0)
        && stripes::is_wrong(repair, key, parts).await?
    {
        bad = u64::from(fragment.blocks);
        lost = if stripes::rewrite(repair, key, fragment).await? { 0 } else { bad };
    }
    if bad > 0 {
        let mut report = repair.scrubber.report.lock();
        report.bad_chunks += 1;
        report.lost_blocks += lost;
    }
    Ok(())
}

/// The number of blocks in a range that are still corrupt.
async fn left(repair: &Repair, key: ChunkKey, offset: u32, len: u32) -> Result<u64, Status> {
    let (_, lost) = repair.disk.run(move |store| store.read_lossy(key, offset, len)).await?;
    Ok(lost.len() as u64)
}

/// The current view of a chain.
pub(super) fn view_of(repair: &Repair, chain: ChainId) -> Option<ChainView> {
    let map = repair.cluster.map();
    let epoch = map.epoch_of(chain)?;
    Some(ChainView { map, chain: ChainRef { id: chain, epoch } })
}

/// Limits the scrubber's rate and makes it yield to client I/O.
struct Throttle {
    rate_limit: RateLimit,
    /// The bytes that it may read before it yields again.
    left_bytes: u32,
    /// The bytes between two yields.
    stretch_bytes: u32,
}

impl Throttle {
    fn new(bytes_per_second: u64) -> Throttle {
        let stretch_bytes = u32::try_from(bytes_per_second).unwrap_or(u32::MAX).max(STRETCH_BYTES);
        Throttle { rate_limit: RateLimit::new(bytes_per_second), left_bytes: 0, stretch_bytes }
    }

    /// Called before each read.
    async fn give_way(&mut self, repair: &Repair, bytes: u32) {
        if self.left_bytes == 0 {
            wait_for_others(repair).await;
            self.left_bytes = self.stretch_bytes;
        }
        self.left_bytes = self.left_bytes.saturating_sub(bytes.max(LEAST_BYTES));
    }
}

/// Waits until the brick is idle, but at most for [`PATIENCE`].
async fn wait_for_others(repair: &Repair) {
    let request = || {
        let metrics = &repair.metrics;
        metrics.reads.get() + metrics.changes.get() + metrics.forwards.get()
    };
    let begun = Instant::now();
    let mut before = request();
    while begun.elapsed() < PATIENCE {
        tokio::time::sleep(IDLE).await;
        let now = request();
        if now == before {
            return;
        }
        before = now;
    }
}

/// Verifies a whole chunk, and repairs its corrupt blocks from a peer. A fragment is also checked against its header.
pub async fn verify(repair: &Repair, key: ChunkKey) -> Result<BrickReply, Status> {
    let (hash, mut corrupt_blocks) = repair.disk.run(move |store| store.verify(key)).await?;
    match repair.disk.chunk(key).await? {
        Some(header) if corrupt_blocks > 0 => repair_chunk(repair, key, header.chain).await?,
        Some(header) if stripes::is_fragment(repair, &header) => {
            if stripes::check(repair, key, header).await? {
                corrupt_blocks = header.blocks;
            }
        }
        Some(_) | None => {}
    }
    Ok(BrickReply::Verified { hash, corrupt_blocks })
}
