//! Waits for the effect of a request to a daemon.
//!
//! 1. A wait also polls, because no watch reports a released lock (`wait_sees_an_unreported_change`).
//! 2. A wait times out only after a check that began at or after the limit (`wait_checks_once_more_at_the_limit`).

use std::path::Path;
use std::time::{Duration, Instant};

use crate::watch::Watch;

/// The first interval between two checks. It grows by a quarter each time.
const FIRST_INTERVAL: Duration = Duration::from_millis(5);

/// Calls `check` with the elapsed time until it returns a result or an error. It is called after each change in `dir`,
/// and at least once in each `interval`.
pub fn wait<T, E>(
    dir: &Path,
    interval: Duration,
    mut check: impl FnMut(Duration) -> Result<Option<T>, E>,
) -> Result<T, E> {
    let (begun, mut pause, mut watch) = (Instant::now(), FIRST_INTERVAL, None);
    loop {
        if let Some(result) = check(begun.elapsed())? {
            return Ok(result);
        }
        // A watch costs a thread, and the first check often succeeds. The next check covers the gap.
        watch.get_or_insert_with(|| Watch::of(dir)).wait(pause, &[]);
        pause = interval.min(pause * 5 / 4);
    }
}

/// Like [`wait`], but returns `None` once `limit` has elapsed.
pub fn wait_within<T, E>(
    dir: &Path,
    interval: Duration,
    limit: Duration,
    mut check: impl FnMut() -> Result<Option<T>, E>,
) -> Result<Option<T>, E> {
    wait(dir, interval, |elapsed| {
        let result = check()?;
        Ok((result.is_some() || elapsed >= limit).then_some(result))
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(10);

    #[test]
    fn wait_sees_an_unreported_change() {
        let dir = tempfile::tempdir().unwrap();
        let failed =
            wait::<(), _>(
                dir.path(),
                INTERVAL,
                |elapsed| if elapsed > 3 * INTERVAL { Err("late") } else { Ok(None) },
            );
        assert_eq!(failed, Err("late"));
    }

    #[test]
    fn wait_checks_once_more_at_the_limit() {
        let (dir, begun, limit) = (tempfile::tempdir().unwrap(), Instant::now(), 3 * INTERVAL);
        let at_limit = || Ok::<_, ()>((begun.elapsed() >= limit).then_some(7));
        assert_eq!(wait_within(dir.path(), INTERVAL, limit, at_limit), Ok(Some(7)));
        assert_eq!(wait_within::<(), ()>(dir.path(), INTERVAL, limit, || Ok(None)), Ok(None));
    }
}
