//! The health check of a running command. It has a thread, because a check may take seconds.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use files::Stop;
use ha::hook;
use parking_lot::Mutex;

use crate::spec::Health;

/// The longest pause between checks before the first success.
const WHILE_STARTING: Duration = Duration::from_millis(200);

/// What the checks have found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    Starting,
    Healthy,
    /// The command has to be restarted, for this reason. No more checks run.
    Unhealthy(String),
}

/// Checks until it is dropped.
#[derive(Debug)]
pub(crate) struct Checker {
    verdict: Arc<Mutex<Verdict>>,
    done: Stop,
}

impl Checker {
    pub fn start(health: Health, variables: Vec<(String, String)>) -> io::Result<Checker> {
        let checker = Checker { verdict: Arc::new(Mutex::new(Verdict::Starting)), done: Stop::new() };
        let (verdict, done) = (checker.verdict.clone(), checker.done.clone());
        let set = move |new| *verdict.lock() = new;
        std::thread::Builder::new()
            .name("health".into())
            .spawn(move || check(&health, &variables, &done, set))?;
        Ok(checker)
    }

    pub fn verdict(&self) -> Verdict {
        self.verdict.lock().clone()
    }
}

impl Drop for Checker {
    fn drop(&mut self) {
        self.done.set();
    }
}

fn check(health: &Health, variables: &[(String, String)], done: &Stop, set: impl Fn(Verdict)) {
    let (begun, mut has_passed, mut failures) = (Instant::now(), false, 0);
    while !done.wait(if has_passed { health.interval } else { health.interval.min(WHILE_STARTING) }) {
        let Err(error) = hook::run(&health.command, variables, health.timeout, done) else {
            (has_passed, failures) = (true, 0);
            set(Verdict::Healthy);
            continue;
        };
        failures += 1;
        if has_passed && failures >= health.failures {
            return set(Verdict::Unhealthy(format!(
                "the health check failed {failures} times in a row: {error}"
            )));
        }
        if !has_passed && begun.elapsed() >= health.start {
            let start = humantime::format_duration(health.start);
            return set(Verdict::Unhealthy(format!("the health check did not pass within {start}: {error}")));
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// The verdicts of a check that fails on the calls whose numbers match `pattern`.
    fn verdicts(pattern: &str, start: Duration) -> Vec<Verdict> {
        let dir = tempfile::tempdir().unwrap();
        let command =
            format!("echo >>\"$CALLS\"; case $(wc -l <\"$CALLS\") in {pattern}) echo sick; exit 1;; esac");
        let health =
            Health { command, interval: Duration::ZERO, timeout: hook::TIME_LIMIT, failures: 2, start };
        let (seen, calls) = (Mutex::new(Vec::new()), dir.path().join("calls").display().to_string());
        check(&health, &[("CALLS".into(), calls)], &Stop::new(), |verdict| seen.lock().push(verdict));
        seen.into_inner()
    }

    #[test]
    fn failures_count_only_in_a_row_and_after_the_first_success() {
        let last =
            Verdict::Unhealthy("the health check failed 2 times in a row: exit status: 1: sick".into());
        assert_eq!(verdicts("1|2|3|5|7|8", hook::TIME_LIMIT), [Verdict::Healthy, Verdict::Healthy, last]);
    }

    #[test]
    fn a_command_that_never_passes_is_unhealthy_after_its_start_time() {
        let only =
            Verdict::Unhealthy("the health check did not pass within 1ms: exit status: 1: sick".into());
        assert_eq!(verdicts("*", Duration::from_millis(1)), [only]);
    }
}
