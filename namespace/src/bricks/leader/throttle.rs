//! Limits the rate at which orphans are freed while a brick lags with its truncations, or is blocked from a chain by
//! them. No client waits for an orphan to be freed, so new truncations could otherwise arrive faster than the brick
//! completes them.
//!
//! 1. Orphans are freed at half the brick's rate, and in the end not at all until the brick has joined
//!    (`steady_removals_do_not_block_a_drain`).
//! 2. The throttle waits [a limited time](crate::Config::throttle_timeout) for a brick that makes no progress, and is
//!    then off for ten times as long (`freeing_waits_briefly_for_a_returning_brick`).
//! 3. The replicas of a chain therefore never differ by many files (`no_brick_frees_far_ahead_of_its_peer`). They
//!    reconcile such differences when they compare their copies, which delays writes and truncations.

use tokio::time::{Instant, sleep_until};

use crate::bricks::Bricks;
use crate::bricks::replicated::membership::is_rejoining;
use crate::config::TRUNCATIONS_PER_BRICK;
use crate::error::Error;

/// A brick with more pending truncations lags. This many keep it busy until the next ones are recorded.
const LAG_THRESHOLD: u64 = 4 * TRUNCATIONS_PER_BRICK as u64;
const REST_FACTOR: u32 = 10;

/// The throttle of the loop that frees orphans.
#[derive(Debug, Default)]
pub struct Throttle {
    unthrottled_until: Option<Instant>,
}

impl Throttle {
    /// Returns when this many orphans may be freed.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub async fn before_freeing(&mut self, bricks: &Bricks, files: usize) -> Result<(), Error> {
        let is_due = self.unthrottled_until.is_none_or(|then| then <= Instant::now());
        if is_due && !catches_up(bricks, 2 * files as u64).await? {
            self.unthrottled_until = Some(Instant::now() + bricks.ctx.config.throttle_timeout * REST_FACTOR);
        }
        bricks.after_quiesce().await;
        Ok(())
    }
}

/// Waits until no brick lags or is blocked, or the longest backlog has shrunk by `count`. Returns false if the backlog
/// makes no progress.
async fn catches_up(bricks: &Bricks, count: u64) -> Result<bool, Error> {
    let (mut progress, mut blocked) =
        (bricks.leader.truncation_progress.subscribe(), bricks.leader.blocked_bricks.subscribe());
    let Some(first) = max_pending(bricks)? else { return Ok(true) };
    let (mut least, mut since) = (first, Instant::now());
    while first - least < count {
        tokio::select! {
            Ok(()) = progress.changed() => {}
            Ok(()) = blocked.changed() => {}
            () = sleep_until(since + bricks.ctx.config.throttle_timeout) => return Ok(false),
        }
        let Some(pending) = max_pending(bricks)? else { break };
        if pending < least {
            (least, since) = (pending, Instant::now());
        }
    }
    Ok(true)
}

/// The highest number of pending truncations among the bricks that lag or are blocked, if there are any.
fn max_pending(bricks: &Bricks) -> Result<Option<u64>, Error> {
    let (map, pending) = (bricks.ctx.map(), bricks.ctx.counters()?.pending);
    let mut blocked = bricks.leader.blocked_bricks.borrow().clone();
    let lags = |brick, count| (count > LAG_THRESHOLD && map.is_alive(brick)) || is_rejoining(&map, brick);
    blocked.extend(pending.iter().filter(|(brick, count)| lags(**brick, **count)).map(|(brick, _)| brick));
    Ok(blocked.iter().map(|brick| pending.get(brick).copied().unwrap_or(0)).max())
}
