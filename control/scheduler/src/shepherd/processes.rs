//! Signals, reaps and counts the shepherd's descendants.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use ha::descendants;
use ha::process_tree::signal_all;
use nix::errno::Errno;
use nix::libc;
use parking_lot::Mutex;
use plan::Usage;
use plan::record::failed;
use rustix::process::{Pid, Signal};

/// Longest time leftovers of a job may take to die before the end is reported anyway.
const LEFTOVERS_MAX: Duration = Duration::from_secs(10);
static REAPED: Mutex<Option<Usage>> = Mutex::new(None);

/// Signals all processes of the job. The shepherd is their subreaper, so neither a double fork nor a new session hides one.
pub(super) fn signal_descendants(signal: Signal) {
    signal_all(&descendants::descendants(), signal);
}

/// Signals some processes of a process group.
pub(super) fn signal_members(group: Pid, number: i32, is_meant: impl Fn(Pid) -> bool) {
    let is_member = |pid: &Pid| is_meant(*pid) && rustix::process::getpgid(Some(*pid)) == Ok(group);
    for pid in descendants::descendants().into_iter().filter(is_member) {
        // It fails only if the process has just ended.
        let _ = Signal::from_named_raw(number).map(|signal| rustix::process::kill_process(pid, signal));
    }
}

/// Reaps one child that has ended, and adds what it has used to [`usage`]. `Ok(None)` if all still run, and an error if
/// there is no child.
#[allow(unsafe_code)]
fn reap_one() -> nix::Result<Option<(Pid, ExitStatus)>> {
    let mut status = 0;
    // SAFETY: it is a structure of integers, for which zeros are valid.
    let mut used: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: both pointers are valid for the call. The kernel's own sum for all children cannot be reset between two runs.
    let pid = Errno::result(unsafe { libc::wait4(-1, &raw mut status, libc::WNOHANG, &raw mut used) })?;
    let Some(pid) = Pid::from_raw(pid) else { return Ok(None) };
    let seconds = |time: libc::timeval| time.tv_sec as f64 + time.tv_usec as f64 / 1e6;
    REAPED.lock().get_or_insert_default().add(&Usage {
        utime_s: seconds(used.ru_utime),
        stime_s: seconds(used.ru_stime),
        maxrss_kib: used.ru_maxrss,
        minflt: used.ru_minflt,
        majflt: used.ru_majflt,
        inblock: used.ru_inblock,
        oublock: used.ru_oublock,
        nvcsw: used.ru_nvcsw,
        nivcsw: used.ru_nivcsw,
        ..Usage::default()
    });
    Ok(Some((pid, ExitStatus::from_raw(status))))
}

/// Kills and collects what the job's first process has left behind. False if some process is still there.
pub(super) fn kill_leftovers() -> bool {
    let begin = Instant::now();
    while let Ok(ended) = reap_one() {
        if begin.elapsed() > LEFTOVERS_MAX {
            eprintln!("shepherd: processes of the job are left and can't be killed");
            return false;
        }
        if ended.is_none() {
            signal_descendants(Signal::KILL);
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    true
}

/// Reaps all children that have ended. Returns the status and `failed` code of `first` if it is among them.
pub(super) fn reap(first: Pid) -> Option<(i32, u32)> {
    let mut found = None;
    while let Ok(Some((pid, status))) = reap_one() {
        if pid == first {
            found = Some(match (status.code(), status.signal()) {
                (Some(code), _) => (code, 0),
                (None, Some(signal)) => (128 + signal, failed::SIGNALLED),
                (None, None) => (255, failed::NO_STATUS),
            });
        }
    }
    found
}

/// What the children have used that were reaped since [`reset_usage`].
pub(super) fn usage() -> Usage {
    REAPED.lock().clone().unwrap_or_default()
}

pub(super) fn reset_usage() {
    *REAPED.lock() = None;
}
