//! The loop that checks the deadlines of bricks and sessions at every tick.
//!
//! A server is stalled while its process does not run, or while it has no quorum. It accepts no heartbeat and no renewal
//! in that time.
//!
//! 1. A stall that is longer than a tick plus `stall` extends all deadlines (`sessions_survive_the_loss_of_the_quorum`,
//!    `bricks_survive_the_loss_of_the_quorum`).
//! 2. Time that the loop spends on its own work is not a stall (`slow_work_is_not_a_stall`).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::warn;

use crate::bricks::loops::failure_detector::{declare_dead, resolve_partitions};
use crate::coherence::loops::eviction::{evict_for_broken_locks, evict_unresponsive, extend_deadlines};
use crate::context::stop::{Stop, stopped};
use crate::server::namespace::Namespace;

/// The interval at which the high-water marks of the bricks' journals are recorded.
const HIGH_WATER_PERIOD: Duration = Duration::from_secs(10);

/// Detects stalls of this server.
struct StallDetector {
    /// The last time at which the server certainly ran and had a quorum.
    last: Instant,
    /// The total duration of the stalls for which the deadlines have not been extended yet.
    stalled: Duration,
}

impl StallDetector {
    fn new(now: Instant) -> Self {
        Self { last: now, stalled: Duration::ZERO }
    }

    /// Records that the server runs and has a quorum. It should do so at every `tick`.
    fn beat(&mut self, now: Instant, tick: Duration, stall: Duration) {
        let late = now.saturating_duration_since(self.last).saturating_sub(tick);
        self.last = self.last.max(now);
        if late > stall {
            self.stalled += late;
        }
    }
}

/// Runs until `stop` is signalled.
pub async fn run(namespace: Arc<Namespace>, stop: Stop) {
    let detector = Mutex::new(StallDetector::new(Instant::now()));
    tokio::select! {
        () = check_deadlines(&namespace, &detector, stop) => {}
        () = keep_beating(&namespace, &detector) => {}
    }
}

/// Keeps beating while `check_deadlines` waits for a proposal, so that the wait does not count as a stall.
async fn keep_beating(namespace: &Namespace, detector: &Mutex<StallDetector>) {
    let mut ticks = interval(namespace.ctx.config.tick);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if namespace.ctx.log.read_lease().await.is_ok() {
            detector.lock().beat(Instant::now(), namespace.ctx.config.tick, namespace.ctx.config.stall);
        }
    }
}

async fn check_deadlines(namespace: &Arc<Namespace>, detector: &Mutex<StallDetector>, mut stop: Stop) {
    let mut ticks = interval(namespace.ctx.config.tick);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut recorded = Instant::now();
    loop {
        tokio::select! {
            () = stopped(&mut stop) => return,
            _ = ticks.tick() => {}
            () = namespace.ctx.liveness_check.notified() => {}
        }
        if namespace.ctx.log.read_lease().await.is_err() {
            continue;
        }
        let now = Instant::now();
        let late = {
            let mut detector = detector.lock();
            // `keep_beating` may not have run since a stall.
            detector.beat(now, namespace.ctx.config.tick, namespace.ctx.config.stall);
            std::mem::take(&mut detector.stalled)
        };
        if !late.is_zero() {
            warn!(
                late_ms = late.as_millis() as u64,
                "this process stalled or had no quorum; deadlines are extended"
            );
            namespace.bricks.heartbeats().extend(late, now);
            extend_deadlines(&namespace.coherence, late, now);
        }
        if namespace.ctx.is_rolled_back() {
            namespace.adopt_if_due().await;
            continue;
        }
        declare_dead(&namespace.bricks, now).await;
        resolve_partitions(&namespace.bricks, now).await;
        evict_unresponsive(&namespace.coherence, now).await;
        if now.saturating_duration_since(recorded) >= HIGH_WATER_PERIOD {
            recorded = now;
            namespace.bricks.store_high_water().await;
        }
        evict_for_broken_locks(&namespace.coherence, now).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);
    const STALL: Duration = Duration::from_secs(1);

    /// Slow work is not a stall while the beats continue. A real stall counts once, whichever loop runs first after it.
    #[test]
    fn slow_work_is_not_a_stall() {
        let begun = Instant::now();
        let mut detector = StallDetector::new(begun);
        for tenth in 1..=50 {
            detector.beat(begun + TICK * tenth, TICK, STALL);
        }
        assert_eq!(detector.stalled, Duration::ZERO);
        let after = begun + TICK * 75;
        detector.beat(after, TICK, STALL);
        detector.beat(after, TICK, STALL);
        detector.beat(after + TICK, TICK, STALL);
        assert_eq!(detector.stalled, TICK * 24);
    }
}
