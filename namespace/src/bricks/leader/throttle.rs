//! How fast removed files are freed while a brick is far behind with its cuts, or kept out of chains by them. Nobody waits for them to be
//! freed, so they could come faster than it catches up.
//!
//! 1. They are held to half its pace, and at the end until it is in (`steady_removals_keep_no_chain_from_moving`).
//! 2. One that comes no further is waited for [a while](crate::Config::freeing_patience), and then not for ten times as long
//!    (`removed_files_wait_a_while_for_a_brick_that_comes_back`).
//! 3. So the members of a chain are never far apart (`no_brick_frees_far_ahead_of_its_fellow`). What one has freed and another has not is
//!    levelled when they compare their copies, and for that writers and cuts wait.

use tokio::time::{Instant, sleep_until};

use crate::bricks::Bricks;
use crate::bricks::replicated::membership::is_coming_back;
use crate::config::TRIMS_A_BRICK;
use crate::error::Error;

/// A brick that owes more cuts is far behind. Enough to keep it busy until the next are recorded.
const FAR_BEHIND: u64 = 4 * TRIMS_A_BRICK as u64;
const REST: u32 = 10;

/// See the module's head.
#[derive(Debug, Default)]
pub struct Pace {
    free_until: Option<Instant>,
}

impl Pace {
    /// Returns when so many removed files may be freed.
    ///
    /// # Errors
    /// If the state can't be read.
    pub async fn before_freeing(&mut self, bricks: &Bricks, files: usize) -> Result<(), Error> {
        let is_due = self.free_until.is_none_or(|then| then <= Instant::now());
        if is_due && !catches_up(bricks, 2 * files as u64).await? {
            self.free_until = Some(Instant::now() + bricks.ctx.config.freeing_patience * REST);
        }
        bricks.after_lull().await;
        Ok(())
    }
}

/// Waits until nobody is far behind or kept out, or who is owes so many cuts fewer. `false`: it comes no further.
async fn catches_up(bricks: &Bricks, cuts: u64) -> Result<bool, Error> {
    let (mut trimmed, mut awaited) =
        (bricks.leader.truncation_progress.subscribe(), bricks.leader.blocked_bricks.subscribe());
    let Some(first) = most_owed(bricks)? else { return Ok(true) };
    let (mut least, mut since) = (first, Instant::now());
    while first - least < cuts {
        tokio::select! {
            Ok(()) = trimmed.changed() => {}
            Ok(()) = awaited.changed() => {}
            () = sleep_until(since + bricks.ctx.config.freeing_patience) => return Ok(false),
        }
        let Some(owed) = most_owed(bricks)? else { break };
        if owed < least {
            (least, since) = (owed, Instant::now());
        }
    }
    Ok(true)
}

/// By one of the bricks that are far behind or kept out, if there is any.
fn most_owed(bricks: &Bricks) -> Result<Option<u64>, Error> {
    let (map, owed) = (bricks.ctx.map(), bricks.ctx.counters()?.owed);
    let mut blocked = bricks.leader.blocked_bricks.borrow().clone();
    let lags = |brick, cuts| (cuts > FAR_BEHIND && map.is_alive(brick)) || is_coming_back(&map, brick);
    blocked.extend(owed.iter().filter(|(brick, cuts)| lags(**brick, **cuts)).map(|(brick, _)| brick));
    Ok(blocked.iter().map(|brick| owed.get(brick).copied().unwrap_or(0)).max())
}
