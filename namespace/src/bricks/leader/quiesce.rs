//! A quiesce: a short pause in which the leader truncates and frees no file. A brick may enter a chain only while it
//! has no pending truncation, and under a steady stream of truncations that never happens without a pause.
//!
//! 1. Bricks rejoin and replicas move despite steady truncations (`steady_truncations_do_not_block_a_rejoin`,
//!    `steady_truncations_do_not_block_a_drain`).
//! 2. A quiesce waits at most a second, and the next one begins only after ten times its duration. A brick that cannot
//!    truncate therefore does not block clients (`failing_missed_truncation_blocks_no_other`).
//! 3. Correctness does not depend on a quiesce, because the state machine checks the pending truncations itself.

use std::collections::BTreeSet;

use tokio::sync::RwLockWriteGuard;
use tokio::time::{Instant, timeout_at};
use wire::id::BrickId;

use crate::bricks::Bricks;
use crate::config::{MAX_QUIESCE, QUIESCE_PAUSE_FACTOR};
use crate::error::Error;

/// A quiesce is too short for a brick with more pending truncations than this.
pub const MAX_QUIESCE_TRUNCATIONS: u64 = 1024;

/// The quiesce lasts until this guard is dropped.
pub type QuiesceGuard<'a> = RwLockWriteGuard<'a, ()>;

/// Begins each quiesce, and enforces the pause before the next.
#[derive(Debug, Default)]
pub struct Quiescer {
    not_before: Option<Instant>,
}

impl Quiescer {
    /// Whether the pause after the last quiesce has passed.
    pub fn may_begin(&self) -> bool {
        self.not_before.is_none_or(|then| then <= Instant::now())
    }

    /// Begins a quiesce. Returns when the `blocked` bricks have no pending truncation, or at the time limit.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub async fn begin<'a>(
        &mut self,
        bricks: &'a Bricks,
        blocked: &BTreeSet<BrickId>,
    ) -> Result<QuiesceGuard<'a>, Error> {
        let guard = bricks.leader.quiesce.write().await;
        let (begun, mut progress) = (Instant::now(), bricks.leader.truncation_progress.subscribe());
        while bricks.ctx.counters()?.pending.keys().any(|brick| blocked.contains(brick))
            && matches!(timeout_at(begun + MAX_QUIESCE, progress.changed()).await, Ok(Ok(())))
        {}
        self.not_before = Some(Instant::now() + begun.elapsed() * QUIESCE_PAUSE_FACTOR);
        Ok(guard)
    }
}
