//! Progress in bytes: the amount done, the rate and the time left.

use std::io::IsTerminal;
use std::time::Duration;

use files::units;
use tokio::time::Instant;

/// No rate is shown before this much time has elapsed.
const MIN_ELAPSED: Duration = Duration::from_secs(1);

/// A sample of a running task's progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Progress {
    /// The size of the task, in bytes.
    pub total: u64,
    /// The bytes done; at most `total`.
    pub done: u64,
    /// The time since the task began.
    pub elapsed: Duration,
}

impl Progress {
    /// The average rate in bytes per second, once it is meaningful.
    pub fn rate(&self) -> Option<u64> {
        let ms = self.elapsed.as_millis();
        let rate = (u128::from(self.done) * 1000).checked_div(ms)?;
        (self.elapsed >= MIN_ELAPSED && rate > 0).then(|| u64::try_from(rate).unwrap_or(u64::MAX))
    }

    /// The time left at the average rate.
    pub fn left(&self) -> Option<Duration> {
        self.rate()?;
        let rest = u128::from(self.total.saturating_sub(self.done));
        let ms = (self.elapsed.as_millis() * rest).checked_div(u128::from(self.done))?;
        Some(Duration::from_secs(u64::try_from(ms.div_ceil(1000)).unwrap_or(u64::MAX)))
    }
}

impl std::fmt::Display for Progress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of {}", units::size(self.done), units::size(self.total))?;
        if let Some((rate, left)) = self.rate().zip(self.left()) {
            write!(f, ", {}/s, {} left", units::size(rate), units::duration(left.as_secs()))?;
        }
        Ok(())
    }
}

/// A line on the terminal with what a step has done. It disappears when this is dropped.
#[derive(Debug)]
pub struct ProgressLine {
    step: &'static str,
    next: Instant,
    is_shown: bool,
}

impl ProgressLine {
    const INTERVAL: Duration = Duration::from_millis(500);

    /// It shows nothing yet.
    pub fn new(step: &'static str) -> Self {
        Self { step, next: Instant::now() + Self::INTERVAL, is_shown: false }
    }

    /// Shows the bytes done, at most twice a second.
    pub fn show(&mut self, bytes: u64) {
        self.show_text(|| units::size(bytes));
    }

    /// The same with any text.
    pub fn show_text(&mut self, text: impl FnOnce() -> String) {
        if Instant::now() >= self.next && std::io::stderr().is_terminal() {
            eprint!("\r{}: {}\x1b[K", self.step, text());
            (self.next, self.is_shown) = (Instant::now() + Self::INTERVAL, true);
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        if self.is_shown {
            eprint!("\r\x1b[K");
        }
    }
}

/// The progress of a drain. It is the larger of the bytes that bricks report as copied and the bytes that the drained
/// brick has freed. A brick's count of copied bytes may restart from zero.
#[derive(Debug, Default)]
pub struct DrainProgress {
    first_used: Option<u64>,
    /// The last count of copied bytes from each brick.
    reported: std::collections::BTreeMap<u32, u64>,
    copied: u64,
    done: u64,
    /// The last progress, and the time when it was reached.
    last_change: Option<((usize, u64), Instant)>,
}

impl DrainProgress {
    /// Records the drained brick's used bytes and each brick's count of copied bytes. Returns the total and the bytes
    /// done, neither of which ever decreases.
    pub fn update(&mut self, used: u64, copied: impl IntoIterator<Item = (u32, u64)>) -> (u64, u64) {
        let first = self.first_used.is_none();
        let total = *self.first_used.get_or_insert(used);
        for (brick, now) in copied {
            let before = self.reported.insert(brick, now).unwrap_or(0);
            // Bytes copied before the first sample do not count.
            if !first {
                self.copied += if now >= before { now - before } else { now };
            }
        }
        self.done = self.done.max(self.copied).max(total.saturating_sub(used)).min(total);
        (total, self.done)
    }

    /// Returns for how long the progress has stayed at `reached`.
    pub fn stalled_for(&mut self, reached: (usize, u64), now: Instant) -> Duration {
        match self.last_change {
            Some((before, since)) if before == reached => now.saturating_duration_since(since),
            _ => {
                self.last_change = Some((reached, now));
                Duration::ZERO
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_gives_the_time_that_is_left() {
        let early = Progress { total: 3 << 30, done: 1 << 20, elapsed: Duration::from_millis(900) };
        assert_eq!(early.to_string(), "1.0 MiB of 3.0 GiB");
        let later = Progress { total: 3 << 30, done: 1 << 30, elapsed: Duration::from_secs(10) };
        assert_eq!(later.to_string(), "1.0 GiB of 3.0 GiB, 102.4 MiB/s, 20 s left");
        let idle = Progress { total: 5, done: 0, elapsed: Duration::from_secs(10) };
        assert_eq!((idle.rate(), idle.left()), (None, None));
        let done = Progress { total: 1 << 30, ..later };
        assert_eq!(done.left().unwrap(), Duration::ZERO);
    }

    #[test]
    fn progress_resets_the_stall_time() {
        let (mut drain, begun) = (DrainProgress::default(), Instant::now());
        let at = |seconds| begun + Duration::from_secs(seconds);
        assert_eq!(drain.stalled_for((3, 10), at(0)), Duration::ZERO);
        assert_eq!(drain.stalled_for((3, 10), at(5)), Duration::from_secs(5));
        assert_eq!(drain.stalled_for((3, 11), at(6)), Duration::ZERO);
        assert_eq!(drain.stalled_for((2, 11), at(9)), Duration::ZERO);
        assert_eq!(drain.stalled_for((2, 11), at(19)), Duration::from_secs(10));
    }

    /// Covers counts that restart, and bytes that were freed without a report.
    #[test]
    fn drain_progress_never_decreases() {
        let mut drain = DrainProgress::default();
        assert_eq!(drain.update(1000, [(1, 70), (2, 0)]), (1000, 0), "earlier copies do not count");
        assert_eq!(drain.update(1000, [(1, 170), (2, 50)]), (1000, 150));
        assert_eq!(drain.update(1000, [(1, 20), (2, 50)]), (1000, 170), "the count of brick 1 restarted");
        assert_eq!(drain.update(600, [(1, 20), (2, 50)]), (1000, 400), "freed bytes count");
        assert_eq!(drain.update(900, [(1, 20), (2, 0)]), (1000, 400));
        assert_eq!(drain.update(0, [(1, 9_999)]), (1000, 1000));
    }
}
