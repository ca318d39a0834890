//! Signals the processes that `srun` has started, and ends those that it has left. They are known by `SLURM_STEP_ID`, or by an ancestor that has it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::Duration;

use ha::descendants;
use rustix::process::{Pid, Signal};
use steps::tasks::cgroup;

/// How long the shepherd waits. Reading the environment of a process can hang, and the job's limits must still hold.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The most cgroups that are removed at once. Each takes a descriptor.
const ABANDONED_MAX: usize = 64;

/// The step in a process's environment.
fn step_of(pid: Pid) -> Option<u32> {
    let environment = std::fs::read(format!("/proc/{}/environ", pid.as_raw_pid())).ok()?;
    let number =
        environment.split(|byte| *byte == 0).find_map(|entry| entry.strip_prefix(b"SLURM_STEP_ID="))?;
    str::from_utf8(number).ok()?.parse().ok()
}

/// The processes of one step, or of all.
fn members(step: Option<u32>) -> Vec<Pid> {
    let mut found = BTreeSet::new();
    // A parent comes before its children.
    let is_member = |pid: &Pid| {
        let is_member = match step_of(*pid) {
            Some(own) => step.is_none_or(|step| step == own),
            None => descendants::parent_of(*pid).is_some_and(|parent| found.contains(&parent)),
        };
        is_member && found.insert(pid.as_raw_pid())
    };
    descendants::descendants().into_iter().filter(is_member).collect()
}

/// Signals the processes of one step or of all, except those in the process group `spared`.
pub(super) fn signal(step: Option<u32>, number: i32, spared: Option<Pid>) {
    let (Some(signal), (done, ended)) = (Signal::from_named_raw(number), mpsc::channel::<()>()) else {
        return;
    };
    let send = move || {
        let is_meant =
            |pid: &Pid| spared.is_none_or(|group| rustix::process::getpgid(Some(*pid)) != Ok(group));
        // It fails only if the process has just ended.
        members(step)
            .into_iter()
            .filter(is_meant)
            .for_each(|pid| _ = rustix::process::kill_process(pid, signal));
        drop(done);
    };
    match std::thread::Builder::new().spawn(send) {
        Ok(_) if ended.recv_timeout(WAIT_MAX) == Err(mpsc::RecvTimeoutError::Timeout) => {
            eprintln!("shepherd: signal {number} to the job's steps is delayed");
        }
        Ok(_) => {}
        Err(error) => eprintln!("shepherd: no signal to the job's steps: {error}"),
    }
}

/// Kills and removes the cgroups of the steps whose runner was killed. `parents` are the job's directories for steps.
pub(super) fn remove_abandoned(parents: &[PathBuf]) {
    let abandoned: Vec<_> = cgroup::abandoned(parents).take(ABANDONED_MAX).collect();
    // Dropping one waits for its processes. It stays locked until then, so the next call passes over it.
    if !abandoned.is_empty()
        && let Err(error) = std::thread::Builder::new().spawn(move || drop(abandoned))
    {
        eprintln!("shepherd: no thread to remove the cgroups of killed steps: {error}");
    }
}
