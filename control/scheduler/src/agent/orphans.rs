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
    cgroup::remove(dir, work);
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
                .any(|variable| marks.iter().any(|mark| variable == mark.as_bytes()))
            && !sees_another_directory(&entry.path(), dir);
        if theirs {
            found += 1;
            // The process may have exited meanwhile. The caller scans again.
            let _looked_at_again = pidfd_send_signal(held, Signal::KILL);
        }
    }
    found
}

/// Whether the path `dir` leads the process to another directory. The runs of an agent in another container have the same paths.
fn sees_another_directory(process: &Path, dir: &Path) -> bool {
    let identity = |path: &Path| path.metadata().map(|meta| (meta.dev(), meta.ino()));
    let inside = process.join("root").join(dir.strip_prefix("/").unwrap_or(dir));
    matches!((identity(dir), identity(&inside)), (Ok(ours), Ok(theirs)) if ours != theirs)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_run_with_the_same_path_in_another_container_is_spared() {
        let spool = tempfile::tempdir().unwrap();
        let dir = spool.path().join("1.1.1");
        std::fs::create_dir(&dir).unwrap();
        let hide = "mount -t tmpfs none .";
        for (prepare, is_ours) in [("true", true), (hide, true), (&format!("{hide}; mkdir $0"), false)] {
            let mut job = Command::new("unshare")
                .args(["--map-root-user", "--mount", "sh", "-ec", &format!("{prepare}; echo; read line")])
                .arg(&dir)
                .current_dir(spool.path())
                .env(SPOOL_DIR, &dir)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            assert_eq!(BufReader::new(job.stdout.take().unwrap()).read_line(&mut String::new()).unwrap(), 1);
            let killed = kill(&dir, rustix::process::getuid().as_raw());
            job.wait().unwrap();
            assert_eq!(killed, usize::from(is_ours), "{prepare}");
        }
    }
}
