//! Decides when a daemon's work is stuck, so that the thread of its heartbeat stops.
//!
//! 1. Work that waits minutes for each of many file operations is not stuck (`slow_work_is_not_stuck`).

use std::time::{Duration, Instant};

use files::progress::Progress;

use crate::silence::Silence;

/// One `fsync` can wait a minute for busy disks. A successor would wait for the same disks.
pub const STUCK_AFTER: Duration = Duration::from_secs(300);

/// Observes the [`Progress`] of another thread.
#[derive(Debug)]
pub struct StallDetector {
    progress: Progress,
    silence: Silence<u64>,
}

impl StallDetector {
    /// For an observer that asks once every `period`.
    pub fn new(progress: Progress, period: Duration) -> StallDetector {
        StallDetector { progress, silence: Silence::new(period) }
    }

    /// Whether the work has made no step for [`STUCK_AFTER`].
    pub fn is_stuck(&mut self, now: Instant) -> bool {
        self.silence.observe(self.progress.count(), now) >= STUCK_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_work_is_not_stuck() {
        const SECOND: Duration = Duration::from_secs(1);
        let progress = Progress::default();
        let mut detector = StallDetector::new(progress.clone(), SECOND);
        let mut now = Instant::now();
        // Makes one step that takes so many seconds, and counts those in which the work is stuck.
        let stuck_seconds = |seconds: u64| {
            progress.note();
            let mut stuck = 0;
            for _ in 0..seconds {
                now += SECOND;
                stuck += u64::from(detector.is_stuck(now));
            }
            stuck
        };
        assert_eq!([120, 120, 120, STUCK_AFTER.as_secs() + 7, 1].map(stuck_seconds), [0, 0, 0, 7, 0]);
    }
}
