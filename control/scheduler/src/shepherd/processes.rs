//! Signals, reaps and counts the shepherd's descendants.

use std::time::{Duration, Instant};

use ha::descendants;
use ha::process_tree::signal_all;
use nix::sys::resource::{UsageWho, getrusage};
use plan::Usage;
use plan::record::failed;
use rustix::process::{Pid, Signal, WaitOptions};

/// Longest time leftovers of a job may take to die before the end is reported anyway.
const LEFTOVERS_MAX: Duration = Duration::from_secs(10);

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

/// Kills and collects what the job's first process has left behind.
pub(super) fn kill_leftovers() {
    let begin = Instant::now();
    // This fails when no child is left.
    while let Ok(ended) = rustix::process::wait(WaitOptions::NOHANG) {
        if begin.elapsed() > LEFTOVERS_MAX {
            return eprintln!("shepherd: processes of the job are left and can't be killed");
        }
        if ended.is_none() {
            signal_descendants(Signal::KILL);
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Reaps all children that have ended. Returns the status and `failed` code of `first` if it is among them.
pub(super) fn reap(first: Pid) -> Option<(i32, u32)> {
    let mut found = None;
    while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
        if pid == first {
            found = Some(match (status.exit_status(), status.terminating_signal()) {
                (Some(code), _) => (code, 0),
                (None, Some(signal)) => (128 + signal, failed::SIGNALLED),
                (None, None) => (255, failed::NO_STATUS),
            });
        }
    }
    found
}

pub(super) fn usage() -> Usage {
    let Ok(u) = getrusage(UsageWho::RUSAGE_CHILDREN) else { return Usage::default() };
    let seconds = |t: nix::sys::time::TimeVal| t.tv_sec() as f64 + t.tv_usec() as f64 / 1e6;
    Usage {
        utime_s: seconds(u.user_time()),
        stime_s: seconds(u.system_time()),
        maxrss_kib: u.max_rss(),
        minflt: u.minor_page_faults(),
        majflt: u.major_page_faults(),
        inblock: u.block_reads(),
        oublock: u.block_writes(),
        nvcsw: u.voluntary_context_switches(),
        nivcsw: u.involuntary_context_switches(),
        ..Usage::default()
    }
}
