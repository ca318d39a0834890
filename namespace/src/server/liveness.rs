//! The loop that checks the deadlines of bricks and sessions at every tick.
//!
//! 1. If the process does not run for longer than a tick plus `stall`, it could receive no heartbeat, so the loop extends
//!    all deadlines. Time that the loop spends on its own work is not a stall (`work_is_not_standing_still`).

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::warn;

use crate::bricks::loops::failure_detector::{declare_dead, resolve_partitions};
use crate::coherence::loops::eviction::{evict_for_broken_locks, evict_unresponsive};
use crate::context::stop::{Stop, stopped};
use crate::server::namespace::Namespace;
use crate::sync::lock;

/// So often it is noted how far the disks of bricks have come that commit.
const NOTE_PERIOD: Duration = Duration::from_secs(10);

/// Whether this process runs.
struct Pulse {
    /// When it last did for certain.
    last: Instant,
    /// How long it has stood still since that was looked at.
    stood_still: Duration,
}

impl Pulse {
    fn new(now: Instant) -> Self {
        Self { last: now, stood_still: Duration::ZERO }
    }

    /// It runs, as it should every `tick`.
    fn beat(&mut self, now: Instant, tick: Duration, stall: Duration) {
        let late = now.saturating_duration_since(self.last).saturating_sub(tick);
        self.last = self.last.max(now);
        if late > stall {
            self.stood_still += late;
        }
    }
}

/// Runs until told to stop.
pub async fn run(namespace: Arc<Namespace>, stop: Stop) {
    let pulse = Mutex::new(Pulse::new(Instant::now()));
    tokio::select! {
        () = watch(&namespace, &pulse, stop) => {}
        () = keep_beating(&namespace, &pulse) => {}
    }
}

/// Goes on while the other one is at work: what proposing takes is not standing still.
async fn keep_beating(namespace: &Namespace, pulse: &Mutex<Pulse>) {
    let mut ticks = interval(namespace.ctx.config.tick);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        lock(pulse).beat(Instant::now(), namespace.ctx.config.tick, namespace.ctx.config.stall);
    }
}

async fn watch(namespace: &Arc<Namespace>, pulse: &Mutex<Pulse>, mut stop: Stop) {
    let mut ticks = interval(namespace.ctx.config.tick);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut noted = Instant::now();
    loop {
        tokio::select! {
            () = stopped(&mut stop) => return,
            _ = ticks.tick() => {}
            () = namespace.ctx.liveness_check.notified() => {}
        }
        let now = Instant::now();
        let late = {
            let mut pulse = lock(pulse);
            // The other one may not have run since.
            pulse.beat(now, namespace.ctx.config.tick, namespace.ctx.config.stall);
            std::mem::take(&mut pulse.stood_still)
        };
        if !late.is_zero() {
            warn!(late_ms = late.as_millis() as u64, "this process stood still; deadlines are extended");
            namespace.bricks.heartbeats().extend(late);
            namespace.coherence.sessions().extend(late);
        }
        if namespace.ctx.is_behind() {
            namespace.adopt_if_due().await;
            continue;
        }
        declare_dead(&namespace.bricks, now).await;
        resolve_partitions(&namespace.bricks, now).await;
        evict_unresponsive(&namespace.coherence, now).await;
        if now.saturating_duration_since(noted) >= NOTE_PERIOD {
            noted = now;
            namespace.bricks.note_reached().await;
        }
        evict_for_broken_locks(&namespace.coherence, now).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);
    const STALL: Duration = Duration::from_secs(1);

    /// Work that takes long is none while something else runs; and what the process missed counts once, whatever it was at, and whoever runs first.
    #[test]
    fn work_is_not_standing_still() {
        let begun = Instant::now();
        let mut pulse = Pulse::new(begun);
        for tenth in 1..=50 {
            pulse.beat(begun + TICK * tenth, TICK, STALL);
        }
        assert_eq!(pulse.stood_still, Duration::ZERO);
        let after = begun + TICK * 75;
        pulse.beat(after, TICK, STALL);
        pulse.beat(after, TICK, STALL);
        pulse.beat(after + TICK, TICK, STALL);
        assert_eq!(pulse.stood_still, TICK * 24);
    }
}
