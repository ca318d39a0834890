//! Three clocks that tolerate changes of the system time. Join tokens expire by the first, and the trash by the second. The
//! third gives commands, and thus files, their times.
//!
//! 1. [`SteadyClock`] is never earlier than the latest time in the state, and it advances even if the system clock is
//!    set back (`steady_clock_never_goes_back_or_stops`).
//! 2. [`WallClock`] distrusts the system clock for a day after a jump forward, which leaves time to correct a mistake
//!    (`forward_jump_is_trusted_after_a_day`).
//! 3. [`ClusterClock`] does not go back when the system clock steps back, or when the next leader's is behind, by up to
//!    [`MAX_CLOCK_STEP`] (`cluster_clock_slews_over_a_small_step`, `cluster_clock_continues_after_an_election`).

use std::ops::Range;
use std::time::{Duration, Instant};

use wire::meta::{MAX_CLOCK_STEP, Timestamp, slewed};

/// A wall clock that never goes back.
#[derive(Debug, Clone, Copy)]
pub struct SteadyClock {
    base: Timestamp,
    at: Instant,
}

impl SteadyClock {
    /// Starts at `seen`, the latest time in the state.
    pub fn new(seen: Timestamp, at: Instant) -> Self {
        Self { base: seen, at }
    }

    /// The current time, given the system clock `wall` and the monotonic clock `at`.
    pub fn now(&mut self, wall: Timestamp, at: Instant) -> Timestamp {
        let passed = self.base.plus(at.saturating_duration_since(self.at));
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
        if wall <= self.base.plus(at.saturating_sub(self.at) + TOLERATED_JUMP) {
            self.ahead_since = None;
        } else if at.saturating_sub(*self.ahead_since.get_or_insert(at)) >= SUSPECT_FOR {
            *self = Self::new(wall, at);
        }
        !self.is_suspect()
    }
}

/// The cluster's clock. It equals the system clock, except that it runs slower in place of going back.
#[derive(Debug, Default)]
pub struct ClusterClock {
    /// The latest time that it has given or seen, and when.
    latest: Option<(Timestamp, Instant)>,
}

impl ClusterClock {
    fn earliest(&self, at: Instant) -> Option<Timestamp> {
        self.latest.map(|(time, then)| time.plus(slewed(at.saturating_duration_since(then))))
    }

    /// The current time, given the system clock `wall`, and the monotonic clock before and after that was read.
    pub fn now(&mut self, wall: Timestamp, at: Range<Instant>) -> Timestamp {
        let earliest = self.earliest(at.start).filter(|earliest| earliest.since(wall) <= MAX_CLOCK_STEP);
        let now = earliest.map_or(wall, |earliest| earliest.max(wall));
        self.latest = Some((now, at.end));
        now
    }

    /// Records the time of an applied command, which another leader may have proposed.
    pub fn observe(&mut self, time: Timestamp, wall: Timestamp, at: Instant) {
        if time.since(wall) <= MAX_CLOCK_STEP && self.earliest(at) < Some(time) {
            self.latest = Some((time, at));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Invariant 3.
    #[test]
    fn cluster_clock_slews_over_a_small_step() {
        let (time, start) = (|secs| Timestamp { secs, nanos: 0 }, Instant::now());
        let at = |secs| start + Duration::from_secs(secs)..start + Duration::from_secs(secs);
        let mut clock = ClusterClock::default();
        assert_eq!(clock.now(time(1000), at(0)), time(1000));
        // The system clock steps back by 5 s, and the two meet 500 s later.
        assert_eq!(clock.now(time(995), at(0)), time(1000));
        assert_eq!(clock.now(time(1095), at(100)), time(1099));
        assert_eq!(clock.now(time(1595), at(600)), time(1595));
        // It is set a day ahead by mistake, and corrected.
        assert_eq!(clock.now(time(88_000), at(601)), time(88_000));
        assert_eq!(clock.now(time(1597), at(602)), time(1597));
    }

    /// Invariant 3.
    #[test]
    fn cluster_clock_continues_after_an_election() {
        let (time, start) = (|secs| Timestamp { secs, nanos: 0 }, Instant::now());
        let mut follower = ClusterClock::default();
        follower.observe(time(1005), time(1000), start);
        follower.observe(time(900), time(1000), start);
        follower.observe(time(88_000), time(1000), start);
        let elected = start + Duration::from_secs(100);
        assert_eq!(follower.now(time(1100), elected..elected), time(1104));
    }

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
