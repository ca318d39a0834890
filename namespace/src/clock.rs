//! Two clocks that tolerate changes of the system time. Join tokens expire by the first, and the trash by the second.
//!
//! 1. [`SteadyClock`] is never earlier than the latest time in the state, and it advances even if the system clock is
//!    set back (`steady_clock_never_goes_back_or_stops`).
//! 2. [`WallClock`] distrusts the system clock for a day after a jump forward, which leaves time to correct a mistake
//!    (`forward_jump_is_trusted_after_a_day`).

use std::time::{Duration, Instant};

use wire::meta::Timestamp;

/// A wall clock that never goes back.
#[derive(Debug, Clone, Copy)]
pub struct SteadyClock {
    base: Timestamp,
    at: Instant,
}

fn plus(time: Timestamp, elapsed: Duration) -> Timestamp {
    let nanos = u64::from(time.nanos) + u64::from(elapsed.subsec_nanos());
    // `nanos` is below two billion, so both casts fit.
    let secs =
        time.secs.saturating_add(elapsed.as_secs() as i64).saturating_add((nanos / 1_000_000_000) as i64);
    Timestamp { secs, nanos: (nanos % 1_000_000_000) as u32 }
}

impl SteadyClock {
    /// Starts at `seen`, the latest time in the state.
    pub fn new(seen: Timestamp, at: Instant) -> Self {
        Self { base: seen, at }
    }

    /// The current time, given the system clock `wall` and the monotonic clock `at`.
    pub fn now(&mut self, wall: Timestamp, at: Instant) -> Timestamp {
        let passed = plus(self.base, at.saturating_duration_since(self.at));
        let now = passed.max(wall);
        *self = Self { base: now, at };
        now
    }
}

/// A smaller jump forward counts as an ordinary correction.
const TOLERATED_JUMP: Duration = Duration::from_secs(3600);
/// How long the system clock is suspect after a larger jump.
const SUSPECT_FOR: Duration = Duration::from_secs(86_400);

/// Compares the system clock with the uptime, which cannot be set.
#[derive(Debug, Clone, Copy)]
pub struct WallClock {
    base: Timestamp,
    at: Duration,
    ahead_since: Option<Duration>,
}

impl WallClock {
    /// Trusts that `wall` is the right time at the uptime `at`.
    pub fn new(wall: Timestamp, at: Duration) -> Self {
        Self { base: wall, at, ahead_since: None }
    }

    /// Whether the system clock was suspect at the last check.
    pub fn is_suspect(&self) -> bool {
        self.ahead_since.is_some()
    }

    /// Checks the system clock `wall` at the uptime `at`, and returns whether it can be trusted.
    pub fn is_trusted(&mut self, wall: Timestamp, at: Duration) -> bool {
        if wall <= plus(self.base, at.saturating_sub(self.at) + TOLERATED_JUMP) {
            self.ahead_since = None;
        } else if at.saturating_sub(*self.ahead_since.get_or_insert(at)) >= SUSPECT_FOR {
            *self = Self::new(wall, at);
        }
        !self.is_suspect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Invariant 1.
    #[test]
    fn steady_clock_never_goes_back_or_stops() {
        let time = |secs, nanos| Timestamp { secs, nanos };
        let start = Instant::now();
        let mut clock = SteadyClock::new(time(1000, 900_000_000), start);
        // The system clock was set back before the start, so time continues from the state's.
        assert_eq!(clock.now(time(10, 0), start), time(1000, 900_000_000));
        assert_eq!(clock.now(time(10, 0), start + Duration::from_millis(200)), time(1001, 100_000_000));
        // The system clock catches up, jumps far forward, and is set back again.
        assert_eq!(clock.now(time(2000, 0), start + Duration::from_secs(1)), time(2000, 0));
        assert_eq!(clock.now(time(9000, 0), start + Duration::from_secs(2)), time(9000, 0));
        assert_eq!(clock.now(time(2002, 0), start + Duration::from_secs(3)), time(9001, 0));
    }

    /// Invariant 2.
    #[test]
    fn forward_jump_is_trusted_after_a_day() {
        let wall = |secs| Timestamp { secs, nanos: 0 };
        let at = Duration::from_secs;
        let mut clock = WallClock::new(wall(1_000_000), at(50));
        assert!(clock.is_trusted(wall(1_003_000), at(60)) && clock.is_trusted(wall(5), at(70)));
        // The clock jumps a year forward, and is corrected.
        assert!(!clock.is_trusted(wall(32_000_000), at(100)) && !clock.is_trusted(wall(32_000_600), at(700)));
        assert!(clock.is_trusted(wall(1_000_750), at(800)));
        // The same jump lasts for a day, so the new time is accepted.
        assert!(
            !clock.is_trusted(wall(32_000_000), at(1000)) && !clock.is_trusted(wall(32_086_399), at(87_399))
        );
        assert!(
            clock.is_trusted(wall(32_086_400), at(87_400)) && clock.is_trusted(wall(32_086_500), at(87_500))
        );
    }
}
