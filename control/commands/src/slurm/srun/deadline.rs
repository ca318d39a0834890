//! Ends the tasks of a step on time. It has a thread, because `srun`'s own can wait for a reader of its output
//! (`a_time_limit_holds_while_nobody_reads_the_output`).

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use files::watch::POLL;
use nix::sys::signal::Signal;
use plan::slurm::KILL_WAIT_S;

/// When the tasks get SIGTERM, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Due {
    at: Instant,
    cause: &'static str,
}

/// The earliest of the times that were set. Dropping it ends its thread.
#[derive(Debug)]
pub(super) struct Deadline {
    dues: mpsc::Sender<Due>,
    cause: Arc<OnceLock<&'static str>>,
}

impl Deadline {
    /// `signal` gets SIGTERM at the deadline, and SIGKILL repeatedly after the grace period.
    pub fn start(signal: impl Fn(Signal) + Send + 'static) -> Deadline {
        let (sender, dues) = mpsc::channel();
        let cause = Arc::new(OnceLock::new());
        let deadline = Deadline { dues: sender, cause: cause.clone() };
        std::thread::spawn(move || {
            let Some(due) = wait_for_earliest(&dues) else { return };
            cause.get_or_init(|| due.cause);
            signal(Signal::SIGTERM);
            let mut kill_at = Instant::now() + Duration::from_secs(KILL_WAIT_S);
            loop {
                match dues.recv_timeout(kill_at.saturating_duration_since(Instant::now())) {
                    Ok(_) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                    Err(RecvTimeoutError::Timeout) => {
                        signal(Signal::SIGKILL);
                        kill_at = Instant::now() + POLL;
                    }
                }
            }
        });
        deadline
    }

    /// Ends the tasks within `time`, unless an earlier time is set. `None` sets nothing.
    pub fn set(&self, time: Option<Duration>, cause: &'static str) {
        if let Some(at) = time.and_then(|time| Instant::now().checked_add(time)) {
            let _thread_outlives_this = self.dues.send(Due { at, cause });
        }
    }

    /// Why the tasks have got SIGTERM, if they have.
    pub fn cause(&self) -> Option<&'static str> {
        self.cause.get().copied()
    }
}

/// `None` if the step ends first.
fn wait_for_earliest(dues: &mpsc::Receiver<Due>) -> Option<Due> {
    let mut earliest = dues.recv().ok()?;
    loop {
        match dues.recv_timeout(earliest.at.saturating_duration_since(Instant::now())) {
            Ok(due) => earliest = earliest.min(due),
            Err(RecvTimeoutError::Timeout) => return Some(earliest),
            Err(RecvTimeoutError::Disconnected) => return None,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_earliest_time_counts() {
        let (sender, signals) = mpsc::channel();
        let deadline = Deadline::start(move |signal| sender.send(signal).unwrap());
        deadline.set(Some(Duration::from_secs(3_600)), "late");
        deadline.set(None, "never");
        assert_eq!(deadline.cause(), None);
        deadline.set(Some(Duration::ZERO), "now");
        assert_eq!(signals.recv().unwrap(), Signal::SIGTERM);
        assert_eq!(deadline.cause(), Some("now"));
        drop(deadline);
        assert!(signals.recv().is_err());
    }
}
