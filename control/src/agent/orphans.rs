//! What is left of a run whose shepherd has died. Its processes are no longer in any process tree of ours.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::shepherd::environment::{SLURM_SPOOL_DIR, SPOOL_DIR};
use crate::shepherd::{cgroup, scratch};
use crate::spool::{self, Work};

/// Longest time that the processes may take to die before the run is accounted for anyway.
const KILL_WITHIN: Duration = Duration::from_secs(2);
/// Pause between two rounds of killing them.
const KILL_PAUSE: Duration = Duration::from_millis(5);

/// Kills the run's remaining processes and removes its `TMPDIR`. This precedes the exit record, so no other run of the task
/// can be on this host yet. A failure is only logged, because the accounting must not wait.
pub(super) fn clean_up(dir: &Path) {
    let work = match spool::read_work(dir) {
        Ok((work, _)) => work,
        Err(error) => return tracing::warn!(%error, "what the lost run left behind stays"),
    };
    // On a thread of its own, because a process can keep the reader of its environment waiting for ever.
    let (running, ended) = mpsc::channel::<()>();
    let (own_dir, own_work) = (dir.to_owned(), work.clone());
    let thread = std::thread::Builder::new().name("orphans".into()).spawn(move || {
        kill_all(&own_dir, &own_work);
        drop(running);
    });
    if let Err(error) = thread {
        tracing::warn!(%error, run = %work.key, "the processes of the lost run stay");
    }
    if ended.recv_timeout(KILL_WITHIN) == Err(mpsc::RecvTimeoutError::Timeout) {
        tracing::warn!(run = %work.key, "processes of the lost run are left and can't be killed");
    }
    if let Err(error) = scratch::Remover::default().remove(&work) {
        tracing::warn!(%error, run = %work.key, "its TMPDIR stays");
    }
}

fn kill_all(dir: &Path, work: &Work) {
    let begun = Instant::now();
    while kill(dir, work.person.uid) > 0 && begun.elapsed() < 2 * KILL_WITHIN {
        std::thread::sleep(KILL_PAUSE);
    }
    cgroup::remove(work);
}

/// Kills the processes of the user `uid` that have the run's directory in their environment, and returns their number.
fn kill(dir: &Path, uid: u32) -> usize {
    let marks = [SPOOL_DIR, SLURM_SPOOL_DIR].map(|name| format!("{name}={}", dir.display()));
    let Ok(entries) = std::fs::read_dir("/proc") else { return 0 };
    let mut found = 0;
    for entry in entries.flatten() {
        let number = entry.file_name().to_str().and_then(|n| n.parse::<i32>().ok());
        let Some(pid) = number.and_then(Pid::from_raw) else { continue };
        // Open the pidfd before examining the process, so that a reused PID cannot receive the signal.
        let Ok(held) = pidfd_open(pid, PidfdFlags::empty()) else { continue };
        let environment = || std::fs::read(entry.path().join("environ")).unwrap_or_default();
        let theirs = entry.metadata().is_ok_and(|meta| meta.uid() == uid)
            && environment()
                .split(|b| *b == 0)
                .any(|variable| marks.iter().any(|mark| variable == mark.as_bytes()));
        if theirs {
            found += 1;
            // The process may have exited meanwhile. The caller scans again.
            let _looked_at_again = pidfd_send_signal(held, Signal::KILL);
        }
    }
    found
}
