//! Detects a wrong clock. The local clock names the versions of a backup, and decides which of them expire.

use anyhow::{Result, ensure};
use files::units;
use jiff::Timestamp;

/// The largest accepted difference between two clocks.
const TOLERANCE_S: u32 = 600;

/// Rejects a local clock that is far from the cluster's. `offset_ms` is positive if the local clock is ahead.
pub(super) fn ensure_close(offset_ms: i64) -> Result<()> {
    let seconds = offset_ms.unsigned_abs() / 1000;
    let side = if offset_ms > 0 { "ahead of" } else { "behind" };
    ensure!(
        seconds <= u64::from(TOLERANCE_S),
        "this host's clock is {} {side} the cluster's, so the version would get a wrong date; correct the clock",
        units::duration(seconds)
    );
    Ok(())
}

/// The warning for a backup whose newest version lies in the future.
pub(super) fn future_warning(newest: Timestamp, now: Timestamp) -> Option<String> {
    (newest.as_second() - now.as_second() > i64::from(TOLERANCE_S)).then(|| {
        format!(
            "warning: version {newest} lies in the future, so a clock is or was wrong, and `restore --at` may pick an \
             older version than you expect; check this machine's clock, and if it is right, back up to a new directory"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_far_off_is_refused() {
        assert!(ensure_close(600_000).is_ok() && ensure_close(-600_000).is_ok());
        for (offset_ms, words) in [(400 * 86_400_000, "ahead of"), (-601_000, "behind")] {
            assert!(ensure_close(offset_ms).is_err_and(|error| error.to_string().contains(words)));
        }
    }

    #[test]
    fn a_version_in_the_future_gives_a_warning() -> Result<()> {
        let now: Timestamp = "2026-12-18T02:00:00Z".parse()?;
        assert_eq!(future_warning("2026-12-18T02:00:06Z".parse()?, now), None);
        let warning = future_warning("2028-01-22T02:00:00Z".parse()?, now);
        assert!(warning.is_some_and(|text| text.contains("2028-01-22T02:00:00Z lies in the future")));
        Ok(())
    }
}
