//! Waits for the first heartbeats of a leader term. Before them, the leader knows neither which bricks live nor their free space.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};
use wire::id::BrickId;

use crate::bricks::Bricks;

/// The longest pause between two checks for an awaited brick.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns when all live bricks have sent a heartbeat, or the grace period has passed.
pub(crate) async fn until_all_reported(bricks: &Bricks) {
    let grace = Instant::now() + bricks.ctx.config.brick_grace;
    let mut events = bricks.leader.heartbeat_events.subscribe();
    loop {
        events.borrow_and_update();
        if bricks.leader.heartbeats.lock().all_reported(&bricks.ctx.map()) {
            return;
        }
        match timeout_at(grace, events.changed()).await {
            Ok(Ok(())) => {}
            _ => return,
        }
    }
}

impl Bricks {
    /// Returns when the leader knows whether a brick is alive. After a start, the map lists it as alive until it sends
    /// a heartbeat or expires.
    pub(crate) async fn until_liveness_known(&self, brick: BrickId) {
        let until = Instant::now() + self.ctx.config.brick_grace + self.ctx.config.brick_dead_after;
        let mut events = self.leader.heartbeat_events.subscribe();
        while Instant::now() < until
            && self.leader.heartbeats.lock().awaiting_heartbeat(&self.ctx.map()).contains(&brick)
            && !matches!(timeout(POLL_INTERVAL, events.changed()).await, Ok(Err(_)))
        {}
    }

    /// Returns when all live bricks have reported their free space. A new leader has no reports, and would tell
    /// programs that the disks are full.
    pub(crate) async fn until_free_space_known(&self) {
        let until = Instant::now() + self.ctx.config.brick_dead_after;
        let mut events = self.leader.heartbeat_events.subscribe();
        loop {
            events.borrow_and_update();
            let reported: BTreeSet<BrickId> =
                self.leader.heartbeats.lock().reports().into_iter().map(|(brick, _)| brick).collect();
            let is_known =
                self.ctx.map().bricks.values().all(|info| !info.alive || reported.contains(&info.id));
            // A brick that has not reported by then is about to be declared dead.
            if is_known || !matches!(timeout_at(until, events.changed()).await, Ok(Ok(()))) {
                return;
            }
        }
    }
}
