//! The scrubber reads every block against its checksum and has bad ones put right from another
//! member.
//!
//! Period: [`Config::scrub_period`] for the whole brick, spread evenly over it;
//! a round that was asked for goes at full pace, and takes the place of one by the clock
//! (`a_scrub_that_is_asked_for_waits_for_no_slow_one`). Budget: at most
//! [`Config::scrub_bytes_per_second`], and it waits while others read and write,
//! though never longer than [`PATIENCE`] for [`STRETCH_BYTES`].
//!
//! 1. A restart puts off no round, and one by the clock goes on where it was (`a_scrub_goes_on_after_a_restart`).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use wire::brick::{BrickReply, ChainRef, ScrubReport};
use wire::chunk::{ChunkKey, MAX_IO_BYTES};
use wire::id::ChainId;
use wire::status::Status;

use crate::background::holdings;
use crate::brick::{Brick, Place, lock};
use crate::chain::pace::Pace;
use crate::config::Config;
use crate::error::status_of;
use crate::ops::repair::{self, Unanswered};
use crate::store::StoreError;
use crate::store::bookmark::{self, Bookmark};

/// It looks whether others are at work each time it has read so much;
const STRETCH_BYTES: u32 = 4 << 20;
/// a short read counts as this much for that.
const LEAST_BYTES: u32 = 32 << 10;
/// How far a round is, is noted so often in a period: every minute of a week.
const NOTES_A_PERIOD: u32 = 10_000;
/// Longest wait for others before it goes on all the same.
const PATIENCE: Duration = Duration::from_millis(500);
/// The brick is idle when nothing was asked of it for so long.
const IDLE: Duration = Duration::from_millis(20);
/// Chunks listed at a time.
const PAGE: usize = 64;
/// Wait before a round that could not be done is tried again.
const AGAIN: Duration = Duration::from_secs(60);

/// What others may know and want of the scrubber.
#[derive(Debug, Default)]
pub struct Scrubber {
    report: Mutex<ScrubReport>,
    /// A round that was asked for is due or under way.
    hurried: AtomicBool,
    wanted: Notify,
}

impl Scrubber {
    /// How far it is.
    pub fn report(&self) -> ScrubReport {
        *lock(&self.report)
    }
}

/// Tells how far the scrubber is, and has it begin if that is wanted.
pub fn asked(brick: &Brick, begin: bool) -> BrickReply {
    let mut report = lock(&brick.scrubber.report);
    if begin && !(report.running && brick.scrubber.hurried.load(Ordering::Relaxed)) {
        // Both under the report's lock. From here on it counts as running, so that whoever asks again sees this round.
        *report = ScrubReport { running: true, rounds: report.rounds, ..ScrubReport::default() };
        brick.scrubber.hurried.store(true, Ordering::Relaxed);
        brick.scrubber.wanted.notify_one();
    }
    BrickReply::Scrub(*report)
}

/// Runs until `stop`.
pub async fn run(brick: Arc<Brick>, mut stop: watch::Receiver<bool>) {
    let period = brick.config.scrub_period;
    let found = brick.in_directory(|dir| Ok(bookmark::read(dir))).await.unwrap_or_default();
    // The clock may have been set back, or the period shortened.
    let left = |found: Bookmark| Duration::from_millis(found.due_ms.saturating_sub(ms_in(Duration::ZERO)));
    let pause = found.map_or(period, left).min(period);
    let mut bookmark = due_in(&brick, pause, found.unwrap_or_default()).await;
    let mut next = Instant::now() + pause;
    loop {
        let asked = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = brick.scrubber.wanted.notified() => true,
            () = tokio::time::sleep_until(next) => false,
        };
        let hurried = brick.scrubber.hurried.load(Ordering::Relaxed);
        if asked && !hurried {
            // What was asked for has been done.
            continue;
        }
        let done = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            // Who asks wants all of it read now, and not what is left of a round of weeks.
            () = brick.scrubber.wanted.notified(), if !hurried => {
                brick.scrubber.wanted.notify_one();
                continue;
            }
            done = round(&brick, Some(&mut bookmark).filter(|_| !hurried)) => done,
        };
        let pause = match done {
            Ok(()) => {
                // A round by the clock has taken most of the period already.
                let pause = if hurried { period } else { period / 10 };
                bookmark = due_in(&brick, pause, Bookmark::default()).await;
                pause
            }
            Err(status) => {
                tracing::warn!(brick = %brick.id, %status, "scrubbing was broken off and will be taken up again");
                lock(&brick.scrubber.report).running = false;
                AGAIN.min(period)
            }
        };
        next = Instant::now() + pause;
    }
}

/// What the clock says after so long, in milliseconds since 1970.
fn ms_in(time: Duration) -> u64 {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(now.saturating_add(time).as_millis()).unwrap_or(u64::MAX)
}

async fn note(brick: &Arc<Brick>, bookmark: Bookmark) {
    if let Err(error) = brick.in_directory(move |dir| bookmark::write(dir, &bookmark)).await {
        tracing::debug!(brick = %brick.id, %error, "after a restart the scrubber will go on from an earlier place");
    }
}

/// Notes when a round begins, or goes on.
async fn due_in(brick: &Arc<Brick>, pause: Duration, from: Bookmark) -> Bookmark {
    let bookmark = Bookmark { due_ms: ms_in(pause), ..from };
    note(brick, bookmark).await;
    bookmark
}

/// One by the clock from its bookmark on, which is kept up; without, one that was asked for.
async fn round(brick: &Arc<Brick>, mut bookmark: Option<&mut Bookmark>) -> Result<(), Status> {
    // A shared block is read once for each of its chunks, so the used space of the disk can be too little.
    let (hurried, total_bytes) = (bookmark.is_none(), holdings::count(brick).await?.values().sum());
    let Bookmark { mut after, done_bytes, bad_chunks, lost_blocks, .. } =
        bookmark.as_deref().copied().unwrap_or_default();
    {
        let mut report = lock(&brick.scrubber.report);
        let rounds = report.rounds;
        *report = ScrubReport { running: true, total_bytes, done_bytes, bad_chunks, lost_blocks, rounds };
    }
    let Config { scrub_period, scrub_bytes_per_second, .. } = brick.config;
    let (most, evenly) = (scrub_bytes_per_second.max(1), total_bytes / scrub_period.as_secs().max(1));
    let mut gait = Gait::new(if hurried { most } else { evenly.clamp(most.min(1 << 20), most) });
    let mut noted = Instant::now();
    loop {
        let (page, end) = brick.disk(move |store| store.list(None, after, PAGE)).await?;
        for (key, header) in page {
            chunk(brick, key, header.chain, &mut gait).await?;
            after = Some(key);
            let Some(bookmark) = bookmark.as_deref_mut() else { continue };
            let ScrubReport { done_bytes, bad_chunks, lost_blocks, .. } = brick.scrubber.report();
            *bookmark = Bookmark { after, done_bytes, bad_chunks, lost_blocks, ..*bookmark };
            if noted.elapsed() >= scrub_period / NOTES_A_PERIOD {
                note(brick, *bookmark).await;
                noted = Instant::now();
            }
        }
        if end {
            break;
        }
    }
    let mut report = lock(&brick.scrubber.report);
    if !hurried && brick.scrubber.hurried.load(Ordering::Relaxed) {
        // Another one was asked for just now, and what is told is that one's.
        return Ok(());
    }
    // Both at once: who sees the round ended does not see it run.
    report.rounds += 1;
    report.running = false;
    brick.scrubber.hurried.store(false, Ordering::Relaxed);
    let ScrubReport { done_bytes, bad_chunks, lost_blocks, .. } = *report;
    drop(report);
    tracing::info!(brick = %brick.id, done_bytes, bad_chunks, lost_blocks, "scrubbed");
    Ok(())
}

/// Reads a chunk in which somebody found bad blocks, now.
///
/// # Errors
/// As a status.
pub async fn put_right(brick: &Brick, key: ChunkKey, chain: ChainId) -> Result<(), Status> {
    chunk(brick, key, chain, &mut Gait::new(brick.config.scrub_bytes_per_second)).await
}

async fn chunk(brick: &Brick, key: ChunkKey, chain: ChainId, gait: &mut Gait) -> Result<(), Status> {
    let (_, extents) = brick.disk(move |store| store.extents(key)).await?;
    let (mut bad, mut lost) = (0, 0);
    for extent in extents {
        for offset in (extent.offset..extent.end()).step_by(MAX_IO_BYTES as usize) {
            let piece = MAX_IO_BYTES.min(extent.end() - offset);
            gait.give_way(brick, piece).await;
            let gate = brick.shared(key).await?;
            let found = brick.on_disk(move |store| store.read(key, offset, piece)).await?;
            match found {
                Ok(_) => {}
                Err(StoreError::Corrupt { version, blocks, .. }) => {
                    bad += blocks.len() as u64;
                    let repaired = match place(brick, chain) {
                        Some(place) => {
                            repair::blocks(brick, &place, (key, version), &blocks, Unanswered::Corrupt).await
                        }
                        None => Err(Status::Corrupt),
                    };
                    match repaired {
                        Ok(()) => {}
                        Err(Status::Corrupt) => lost += left(brick, key, offset, piece).await?,
                        Err(status) => {
                            tracing::warn!(brick = %brick.id, chunk = %key, ?blocks, %status,
                                "bad blocks could not be put right now");
                            lost += blocks.len() as u64;
                        }
                    }
                }
                Err(error) => return Err(status_of(&error)),
            }
            drop(gate);
            brick.metrics.scrubbed_bytes.add(piece.into());
            lock(&brick.scrubber.report).done_bytes += u64::from(piece);
            gait.pace.passed(piece.into()).await;
        }
    }
    if bad > 0 {
        let mut report = lock(&brick.scrubber.report);
        report.bad_chunks += 1;
        report.lost_blocks += lost;
    }
    Ok(())
}

/// Bad blocks that are left of a piece.
async fn left(brick: &Brick, key: ChunkKey, offset: u32, len: u32) -> Result<u64, Status> {
    let (_, lost) = brick.disk(move |store| store.read_what_is_left(key, offset, len)).await?;
    Ok(lost.len() as u64)
}

/// The chain of a chunk as it is now.
fn place(brick: &Brick, chain: ChainId) -> Option<Place> {
    let map = brick.map();
    let epoch = map.epoch_of(chain)?;
    Some(Place { map, chain: ChainRef { id: chain, epoch } })
}

/// How fast it reads.
struct Gait {
    pace: Pace,
    /// What may be read before others are waited for again, in bytes.
    left_bytes: u32,
}

impl Gait {
    fn new(bytes_per_second: u64) -> Gait {
        Gait { pace: Pace::new(bytes_per_second), left_bytes: 0 }
    }

    /// Before a read of so many bytes.
    async fn give_way(&mut self, brick: &Brick, bytes: u32) {
        if self.left_bytes == 0 {
            wait_for_others(brick).await;
            self.left_bytes = STRETCH_BYTES;
        }
        self.left_bytes = self.left_bytes.saturating_sub(bytes.max(LEAST_BYTES));
    }
}

/// Returns when nobody asked anything of the brick for a moment, or patience is at its end.
async fn wait_for_others(brick: &Brick) {
    let asked = || {
        let metrics = &brick.metrics;
        metrics.reads.get() + metrics.changes.get() + metrics.forwards.get()
    };
    let begun = Instant::now();
    let mut before = asked();
    while begun.elapsed() < PATIENCE {
        tokio::time::sleep(IDLE).await;
        let now = asked();
        if now == before {
            return;
        }
        before = now;
    }
}
