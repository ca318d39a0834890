//! A clock that never goes back: what join tokens expire by. And the machine's own, as far as it can be relied on: what removed files go by.
//!
//! 1. The first is never behind what the state has seen, and goes on with time whatever happens to the
//!    machine's clock (`it_never_goes_back_and_never_stops`).
//! 2. The machine's clock counts for nothing for a day after it was set ahead: a wrong one is put right by then
//!    (`a_clock_that_was_set_ahead_is_believed_after_a_day`).

use std::time::{Duration, Instant};

use wire::meta::Timestamp;

/// See the module.
#[derive(Debug, Clone, Copy)]
pub struct SteadyClock {
    base: Timestamp,
    at: Instant,
}

fn plus(time: Timestamp, elapsed: Duration) -> Timestamp {
    let nanos = u64::from(time.nanos) + u64::from(elapsed.subsec_nanos());
    // Below two billion, so both parts fit.
    let secs =
        time.secs.saturating_add(elapsed.as_secs() as i64).saturating_add((nanos / 1_000_000_000) as i64);
    Timestamp { secs, nanos: (nanos % 1_000_000_000) as u32 }
}

impl SteadyClock {
    /// Begins at the latest time that was seen.
    pub fn new(seen: Timestamp, at: Instant) -> Self {
        Self { base: seen, at }
    }

    /// The present, where the machine's clock says `wall` and its monotonic one `at`.
    pub fn now(&mut self, wall: Timestamp, at: Instant) -> Timestamp {
        let passed = plus(self.base, at.saturating_duration_since(self.at));
        let now = passed.max(wall);
        *self = Self { base: now, at };
        now
    }
}

/// Clocks are put right by less than this without anybody asking whether they were set.
const AHEAD: Duration = Duration::from_secs(3600);
/// See rule 2.
const DOUBT: Duration = Duration::from_secs(86_400);

/// The machine's clock, beside the time since the machine was started, which nobody can set.
#[derive(Debug, Clone, Copy)]
pub struct WallClock {
    base: Timestamp,
    at: Duration,
    ahead_since: Option<Duration>,
}

impl WallClock {
    /// One that says `wall` and is taken to be right.
    pub fn new(wall: Timestamp, at: Duration) -> Self {
        Self { base: wall, at, ahead_since: None }
    }

    /// Whether it is doubted, as it was seen last.
    pub fn is_doubted(&self) -> bool {
        self.ahead_since.is_some()
    }

    /// Looks at it: whether what it says now can be relied on.
    pub fn is_right(&mut self, wall: Timestamp, at: Duration) -> bool {
        if wall <= plus(self.base, at.saturating_sub(self.at) + AHEAD) {
            self.ahead_since = None;
        } else if at.saturating_sub(*self.ahead_since.get_or_insert(at)) >= DOUBT {
            *self = Self::new(wall, at);
        }
        !self.is_doubted()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Invariant 1.
    #[test]
    fn it_never_goes_back_and_never_stops() {
        let time = |secs, nanos| Timestamp { secs, nanos };
        let start = Instant::now();
        let mut clock = SteadyClock::new(time(1000, 900_000_000), start);
        // The machine's clock was set back before the start: time goes on from what was seen.
        assert_eq!(clock.now(time(10, 0), start), time(1000, 900_000_000));
        assert_eq!(clock.now(time(10, 0), start + Duration::from_millis(200)), time(1001, 100_000_000));
        // It catches up, is set far ahead and back again.
        assert_eq!(clock.now(time(2000, 0), start + Duration::from_secs(1)), time(2000, 0));
        assert_eq!(clock.now(time(9000, 0), start + Duration::from_secs(2)), time(9000, 0));
        assert_eq!(clock.now(time(2002, 0), start + Duration::from_secs(3)), time(9001, 0));
    }

    /// Rule 2.
    #[test]
    fn a_clock_that_was_set_ahead_is_believed_after_a_day() {
        let wall = |secs| Timestamp { secs, nanos: 0 };
        let at = Duration::from_secs;
        let mut clock = WallClock::new(wall(1_000_000), at(50));
        assert!(clock.is_right(wall(1_003_000), at(60)) && clock.is_right(wall(5), at(70)));
        // A year ahead, and put right again.
        assert!(!clock.is_right(wall(32_000_000), at(100)) && !clock.is_right(wall(32_000_600), at(700)));
        assert!(clock.is_right(wall(1_000_750), at(800)));
        // That was the right time, and the one before was not.
        assert!(!clock.is_right(wall(32_000_000), at(1000)) && !clock.is_right(wall(32_086_399), at(87_399)));
        assert!(clock.is_right(wall(32_086_400), at(87_400)) && clock.is_right(wall(32_086_500), at(87_500)));
    }
}
