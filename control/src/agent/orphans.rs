//! The processes of a run whose shepherd has died. They are no longer in any process tree of ours.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::shepherd::environment::SPOOL_DIR;

/// Kills the processes of the user `uid` that have the run's directory in their environment, and returns their number.
pub(super) fn kill(dir: &Path, uid: u32) -> usize {
    let mark = format!("{SPOOL_DIR}={}", dir.display());
    let Ok(entries) = std::fs::read_dir("/proc") else { return 0 };
    let mut found = 0;
    for entry in entries.flatten() {
        let number = entry.file_name().to_str().and_then(|n| n.parse::<i32>().ok());
        let Some(pid) = number.and_then(Pid::from_raw) else { continue };
        // Open the pidfd before examining the process, so that a reused PID cannot receive the signal.
        let Ok(held) = pidfd_open(pid, PidfdFlags::empty()) else { continue };
        let environment = std::fs::read(entry.path().join("environ")).unwrap_or_default();
        let theirs = entry.metadata().is_ok_and(|meta| meta.uid() == uid)
            && environment.split(|b| *b == 0).any(|variable| variable == mark.as_bytes());
        if theirs {
            found += 1;
            // The process may have exited meanwhile. The caller scans again.
            let _looked_at_again = pidfd_send_signal(held, Signal::KILL);
        }
    }
    found
}
