//! Waiting for a condition with a deadline.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::still;

/// The longest pause between two polls of a cheap condition.
const STEP: Duration = Duration::from_millis(20);
/// The longest pause between two polls of a condition that runs a program.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// The first pauses are short, because most commands end within milliseconds. A condition that runs a program gets at
/// most a ninth of a core, because the tests beside it need the rest.
fn pause(waited: Duration, poll_took: Duration) -> Duration {
    (waited / 8).clamp(Duration::from_millis(1), STEP).max(poll_took * 8).min(LONGEST_PAUSE)
}

/// Waits until `condition` gives a value, at most `limit`, without the time in which the machine stood still; the error says `what` did not
/// happen.
pub fn until<T>(what: &str, limit: Duration, mut condition: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let start = Instant::now();
    loop {
        let polled = Instant::now();
        if let Some(value) = condition()? {
            return Ok(value);
        }
        if start.elapsed() >= limit && still::waited(start) >= limit {
            bail!("{what}: did not happen within {} s", limit.as_secs_f32());
        }
        std::thread::sleep(pause(start.elapsed(), polled.elapsed()));
    }
}

/// Waits until `condition` holds, at most `limit`.
pub fn until_true(what: &str, limit: Duration, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    until(what, limit, || Ok(condition()?.then_some(())))
}

/// Does all at the same time, and waits for all.
pub fn together<T: Send>(work: Vec<impl FnOnce() -> Result<T> + Send>) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = work.into_iter().map(|work| scope.spawn(work)).collect();
        let join = |thread: std::thread::ScopedJoinHandle<'_, Result<T>>| {
            thread.join().map_err(|_| anyhow::anyhow!("a thread panicked"))?
        };
        threads.into_iter().map(join).collect()
    })
}
