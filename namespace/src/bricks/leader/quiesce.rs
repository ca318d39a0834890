//! A moment in which no file is cut or freed, for bricks that are to enter chains: they may only while they owe no cut, and where many programs
//! write files anew that is never so by itself.
//!
//! 1. A brick comes back, and chains are moved, while files are cut all the time (`steady_cuts_keep_no_brick_from_coming_back`,
//!    `steady_cuts_keep_no_chain_from_moving`).
//! 2. A lull waits for bricks a second at most, and ten times as long passes before the next: a brick that can't cut stops nobody
//!    (`a_missed_cut_that_fails_keeps_no_other`).
//! 3. Nothing is right because of it: the state machine looks for itself who owes something.

use std::collections::BTreeSet;

use tokio::sync::RwLockWriteGuard;
use tokio::time::{Instant, timeout_at};
use wire::id::BrickId;

use crate::bricks::Bricks;
use crate::config::{QUIESCE_LONGEST, QUIESCE_REST};
use crate::error::Error;

/// For a brick that owes more cuts a lull is too short.
pub const FEW_CUTS: u64 = 1024;

/// It lasts until this is dropped.
pub type Lull<'a> = RwLockWriteGuard<'a, ()>;

/// Keeps lulls apart.
#[derive(Debug, Default)]
pub struct Lulls {
    not_before: Option<Instant>,
}

impl Lulls {
    /// Whether there may be one now.
    pub fn is_rested(&self) -> bool {
        self.not_before.is_none_or(|then| then <= Instant::now())
    }

    /// Begins one, and returns when these bricks owe nothing, or its time is over.
    ///
    /// # Errors
    /// If the state can't be read.
    pub async fn begin<'a>(
        &mut self,
        bricks: &'a Bricks,
        blocked: &BTreeSet<BrickId>,
    ) -> Result<Lull<'a>, Error> {
        let lull = bricks.leader.quiesce.write().await;
        let (begun, mut trimmed) = (Instant::now(), bricks.leader.truncation_progress.subscribe());
        while bricks.ctx.counters()?.owed.keys().any(|brick| blocked.contains(brick))
            && matches!(timeout_at(begun + QUIESCE_LONGEST, trimmed.changed()).await, Ok(Ok(())))
        {}
        self.not_before = Some(Instant::now() + begun.elapsed() * QUIESCE_REST);
        Ok(lull)
    }
}
