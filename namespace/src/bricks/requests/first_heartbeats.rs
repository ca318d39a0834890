//! Waits for the first heartbeats of a leader term. Before them, the leader knows neither which bricks live nor their free space.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};
use wire::id::BrickId;

use crate::bricks::Bricks;
use crate::sync::lock;

/// Pause between two looks whether a brick that is awaited is there.
const LOOK_AGAIN: Duration = Duration::from_millis(250);

/// Returns when all bricks have come up, or had their time to.
pub(crate) async fn all_up(bricks: &Bricks) {
    let grace = Instant::now() + bricks.ctx.config.brick_grace;
    let mut heard = bricks.leader.heartbeat_events.subscribe();
    loop {
        heard.borrow_and_update();
        if lock(&bricks.leader.heartbeats).all_heard(&bricks.ctx.map()) {
            return;
        }
        match timeout_at(grace, heard.changed()).await {
            Ok(Ok(())) => {}
            _ => return,
        }
    }
}

impl Bricks {
    /// Returns when it is known whether a brick lives: just after a start it is counted among the living until it is heard or missed.
    pub(crate) async fn until_heard_of(&self, brick: BrickId) {
        let until = Instant::now() + self.ctx.config.brick_grace + self.ctx.config.brick_dead_after;
        let mut heard = self.leader.heartbeat_events.subscribe();
        while Instant::now() < until
            && lock(&self.leader.heartbeats).unheard(&self.ctx.map()).contains(&brick)
            && !matches!(timeout(LOOK_AGAIN, heard.changed()).await, Ok(Err(_)))
        {}
    }

    /// Returns when all living bricks have said how much room they have: who begins to lead has heard none yet, and programs would be told that the
    /// disks are full.
    pub(crate) async fn until_room_is_known(&self) {
        let until = Instant::now() + self.ctx.config.brick_dead_after;
        let mut heard = self.leader.heartbeat_events.subscribe();
        loop {
            heard.borrow_and_update();
            let told: BTreeSet<BrickId> =
                lock(&self.leader.heartbeats).reports().into_iter().map(|(brick, _)| brick).collect();
            let is_known = self.ctx.map().bricks.values().all(|info| !info.alive || told.contains(&info.id));
            // One that says nothing for so long is about to be declared dead.
            if is_known || !matches!(timeout_at(until, heard.changed()).await, Ok(Ok(()))) {
                return;
            }
        }
    }
}
