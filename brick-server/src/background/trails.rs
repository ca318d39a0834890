//! Keeps [trails](crate::chain::trails) for as long as a member may need them: [on the disk](trail_files) too while one is away, and for
//! [`TRAILS_KEPT`] otherwise. No writer waits for that.
//!
//! 1. A restart keeps them, and a kill all but those of the last [`BUSY_PAUSE`] (`a_head_that_has_restarted_knows_what_was_written`).
//!
//! Period: [`BUSY_PAUSE`] while a member is away, else [`IDLE_PAUSE`]. Budget: [`BATCH_STEPS`] at a time.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use wire::id::MapEpoch;

use crate::brick::{Brick, lock};
use crate::chain::rules;
use crate::chain::trails::Trails;
use crate::config::{TRAIL_STEPS, TRAILS_KEPT};
use crate::store::dir::Held;
use crate::store::trail_files;

const BUSY_PAUSE: Duration = Duration::from_millis(20);
const IDLE_PAUSE: Duration = Duration::from_millis(500);
const BATCH_STEPS: usize = 4096;

/// Those that are on the disk. Waits for it.
pub fn of_earlier_lives(held: &Held) -> Trails {
    let (mut trails, now) = (Trails::new(TRAIL_STEPS), Instant::now());
    if let Err(error) = held.path().and_then(|dir| trail_files::each(dir, |step| trails.note(step, now))) {
        tracing::info!(brick = %held.identity.brick, %error, "what others have missed will be found by comparing");
    }
    trails
}

/// Runs until `stop`, and writes what is left then. To be called before the brick takes a change.
pub fn run(brick: Arc<Brick>, mut stop: watch::Receiver<bool>) -> impl Future<Output = ()> {
    // The first step that is not in the files; nothing while there are none.
    let mut unwritten = Some(lock(&brick.trails).next_number());
    async move {
        let (mut pause, mut has_stopped) = (BUSY_PAUSE, false);
        while !has_stopped {
            has_stopped = tokio::time::timeout(pause, stop.wait_for(|stop| *stop)).await.is_ok();
            let map = brick.map();
            if !map.chains_of(brick.id).all(rules::is_whole) {
                unwritten = Some(write(&brick, unwritten.unwrap_or(0)).await);
                pause = BUSY_PAUSE;
            } else if map.epoch > MapEpoch(0) {
                pause = IDLE_PAUSE;
                forget_old_ones(&brick);
                if unwritten.take().is_some()
                    && let Err(error) = brick.in_directory(trail_files::remove).await
                {
                    tracing::debug!(brick = %brick.id, %error, "trails of no use stay on the disk");
                }
            }
        }
    }
}

/// Writes the steps from a number on, and returns the one behind them.
async fn write(brick: &Arc<Brick>, mut from: u64) -> u64 {
    let end = lock(&brick.trails).next_number();
    while from < end {
        let (steps, next) = lock(&brick.trails).since(from, BATCH_STEPS);
        if let Err(error) = brick.in_directory(move |dir| trail_files::append(dir, &steps)).await {
            tracing::debug!(brick = %brick.id, %error, "some trails will not outlast a restart");
        }
        from = next;
    }
    from
}

fn forget_old_ones(brick: &Brick) {
    if let Some(then) = Instant::now().checked_sub(TRAILS_KEPT) {
        lock(&brick.trails).forget_before(then);
    }
}
