//! Timeouts on which both sides of a connection rely, above all those of the bricks' failure detection.
//!
//! 1. A brick fences itself before the namespace declares it dead: `fence_after` is less than `dead_after`
//!    (`fencing_comes_before_death`). The brick counts from when it *sent* its last acknowledged heartbeat, and the
//!    namespace from when it last *received* one. Both use monotonic clocks. The namespace rejects the heartbeats of a
//!    brick whose `fence_after` is too long.
//! 2. A brick survives two lost heartbeats: `fence_after` is at least three times `heartbeat` (the same test).

use std::time::Duration;

/// After the last descriptor of an open file is closed, the kernel's release arrives within this time, even under load.
pub const RELEASED_WITHIN: Duration = Duration::from_millis(250);

/// A disk that serves a request within this time is never reported as slow.
pub const SLOW_DISK_ABOVE: Duration = Duration::from_millis(100);

/// The timeouts of the bricks' failure detection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BrickTiming {
    /// The interval between a brick's heartbeats.
    pub heartbeat: Duration,
    /// A brick stops serving this long after it sent its last acknowledged heartbeat.
    pub fence_after: Duration,
    /// The namespace declares a brick dead after this long without a heartbeat.
    pub dead_after: Duration,
}

impl Default for BrickTiming {
    /// 0.5 s, 2.0 s, 2.5 s.
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(500),
            fence_after: Duration::from_millis(2000),
            dead_after: Duration::from_millis(2500),
        }
    }
}

impl BrickTiming {
    /// Checks that fencing precedes death, and that `fence_after` covers three heartbeats.
    ///
    /// # Errors
    /// A description of the violated rule.
    pub fn check(&self) -> Result<(), String> {
        if self.fence_after >= self.dead_after {
            return Err(format!(
                "bricks must fence themselves before they are declared dead, but they fence after {} ms and are \
                 declared dead after {} ms",
                self.fence_after.as_millis(),
                self.dead_after.as_millis()
            ));
        }
        if self.heartbeat * 3 > self.fence_after {
            return Err(format!(
                "the heartbeat interval of {} ms is more than a third of the {} ms after which bricks fence themselves",
                self.heartbeat.as_millis(),
                self.fence_after.as_millis()
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fencing_comes_before_death() {
        let good = BrickTiming::default();
        assert_eq!(good.check(), Ok(()));
        let late = BrickTiming { fence_after: good.dead_after, ..good };
        assert!(late.check().is_err_and(|why| why.contains("2500 ms")));
        let rare = BrickTiming { heartbeat: Duration::from_secs(1), ..good };
        assert!(rare.check().is_err_and(|why| why.contains("1000 ms")));
    }
}
