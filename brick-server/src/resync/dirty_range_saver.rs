//! Appends the [dirty-range log](super::dirty_ranges) to [its files](store::state::dirty_ranges) while a replica is down. Otherwise it
//! expires entries after [`DIRTY_RANGES_KEPT`]. No write waits for this loop.
//!
//! 1. The log survives a restart. A kill loses the last [`BUSY_PAUSE`] of it
//!    (`a_head_that_has_restarted_knows_what_was_written`).
//!
//! Period: [`BUSY_PAUSE`] while a replica is down, else [`IDLE_PAUSE`]. Budget: [`BATCH_STEPS`] entries at a time.

use std::sync::Arc;
use std::time::Duration;

use store::dir::LockedDir;
use store::state::dirty_ranges as range_log;
use tokio::sync::watch;
use tokio::time::Instant;
use wire::id::MapEpoch;

use super::Resync;
use super::dirty_ranges::DirtyRangeLog;
use crate::cluster::rules;
use crate::config::{DIRTY_RANGES, DIRTY_RANGES_KEPT};

const BUSY_PAUSE: Duration = Duration::from_millis(20);
const IDLE_PAUSE: Duration = Duration::from_millis(500);
const BATCH_STEPS: usize = 4096;

/// Loads the log of earlier incarnations. Blocks on the disk.
pub fn load(held: &LockedDir) -> DirtyRangeLog {
    let (mut dirty_ranges, now) = (DirtyRangeLog::new(DIRTY_RANGES), Instant::now());
    if let Err(error) =
        held.path().and_then(|dir| range_log::each(dir, |step| dirty_ranges.append(step, now)))
    {
        tracing::info!(brick = %held.identity.brick, %error, "could not load the dirty-range log; resync will compare chunks instead");
    }
    dirty_ranges
}

/// Runs until `stop`, and saves the remaining entries then. Call it before the brick accepts a write.
pub fn run(resync: Arc<Resync>, mut stop: watch::Receiver<bool>) -> impl Future<Output = ()> {
    // The first entry that is not in the files; `None` while there are no files.
    let mut unwritten = Some(resync.dirty_ranges.lock().next_number());
    async move {
        let (mut pause, mut has_stopped) = (BUSY_PAUSE, false);
        while !has_stopped {
            has_stopped = tokio::time::timeout(pause, stop.wait_for(|stop| *stop)).await.is_ok();
            let map = resync.cluster.map();
            if !map.chains_of(resync.cluster.id).all(rules::is_whole) {
                unwritten = Some(write(&resync, unwritten.unwrap_or(0)).await);
                pause = BUSY_PAUSE;
            } else if map.epoch > MapEpoch(0) {
                pause = IDLE_PAUSE;
                forget_old_ones(&resync);
                if unwritten.take().is_some()
                    && let Err(error) = resync.disk.in_directory(range_log::remove).await
                {
                    tracing::debug!(brick = %resync.cluster.id, %error, "could not remove the obsolete dirty-range log");
                }
            }
        }
    }
}

/// Saves the entries from number `from` on, and returns the next number.
async fn write(resync: &Arc<Resync>, mut from: u64) -> u64 {
    let end = resync.dirty_ranges.lock().next_number();
    while from < end {
        let (steps, next) = resync.dirty_ranges.lock().since(from, BATCH_STEPS);
        if let Err(error) = resync.disk.in_directory(move |dir| range_log::append(dir, &steps)).await {
            tracing::debug!(brick = %resync.cluster.id, %error, "could not save the dirty-range log; a restart will lose a part of it");
        }
        from = next;
    }
    from
}

fn forget_old_ones(resync: &Resync) {
    if let Some(then) = Instant::now().checked_sub(DIRTY_RANGES_KEPT) {
        resync.dirty_ranges.lock().forget_before(then);
    }
}
