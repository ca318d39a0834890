//! Measures how long another process has been unresponsive.

use std::time::{Duration, Instant};

/// The time for which an observed value has stayed the same.
///
/// A long gap between two observations counts only in part. The observer may have been stopped, or the filesystem
/// may have stalled for all clients, and then the other process could not send a heartbeat either.
#[derive(Debug)]
pub struct Silence<T> {
    most_per_gap: Duration,
    last: Option<(T, Instant)>,
    silent: Duration,
}

impl<T: PartialEq> Silence<T> {
    /// For an observer that polls once every `period`.
    pub fn new(period: Duration) -> Self {
        Silence { most_per_gap: period + Duration::from_millis(500), last: None, silent: Duration::ZERO }
    }

    /// The result of the last observation.
    pub fn so_far(&self) -> Duration {
        self.silent
    }

    /// Notes the current value and returns for how long it has not changed.
    pub fn observe(&mut self, value: T, now: Instant) -> Duration {
        self.silent = match &self.last {
            Some((last, at)) if *last == value => {
                self.silent + now.duration_since(*at).min(self.most_per_gap)
            }
            _ => Duration::ZERO,
        };
        self.last = Some((value, now));
        self.silent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_resets_it_and_the_observers_own_pause_does_not_count() {
        let (start, seconds) = (Instant::now(), Duration::from_secs);
        let mut silence = Silence::new(seconds(1));
        let seen: Vec<u128> = [(0, 'a'), (1, 'a'), (2, 'a'), (600, 'a'), (601, 'b'), (602, 'b')]
            .map(|(at, value)| silence.observe(value, start + seconds(at)).as_millis())
            .into();
        assert_eq!(seen, [0, 1000, 2000, 3500, 0, 1000]);
    }
}
