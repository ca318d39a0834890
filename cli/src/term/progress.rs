//! Progress in bytes: the amount done, the rate and the time left.

use std::time::Duration;

use files::units;
pub use health::bricks::Progress;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use tokio::time::Instant;

/// A line on standard error with what a step has done, if that is a terminal. It disappears when this is dropped.
#[derive(Debug)]
pub struct ProgressLine {
    step: &'static str,
    begun: Instant,
    bar: ProgressBar,
}

impl ProgressLine {
    /// A step that ends within this time shows no line.
    const QUIET_FOR: Duration = Duration::from_millis(500);
    const DRAWS_PER_SECOND: u8 = 4;

    /// It shows nothing yet.
    pub fn new(step: &'static str) -> Self {
        let bar =
            ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr_with_hz(Self::DRAWS_PER_SECOND));
        let style =
            ProgressStyle::with_template("{wide_msg}").unwrap_or_else(|_| ProgressStyle::default_spinner());
        Self { step, begun: Instant::now(), bar: bar.with_style(style).with_finish(ProgressFinish::AndClear) }
    }

    /// Shows the bytes done.
    pub fn show(&self, bytes: u64) {
        self.show_text(|| units::size(bytes));
    }

    /// Shows a text after the name of the step.
    pub fn show_text(&self, text: impl FnOnce() -> String) {
        if !self.bar.is_hidden() && self.begun.elapsed() >= Self::QUIET_FOR {
            self.bar.set_message(format!("{}: {}", self.step, text()));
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
