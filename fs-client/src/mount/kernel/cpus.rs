//! The CPUs of the host, and the threads that are pinned to one.

use std::io;
use std::path::Path;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

const CPUS: &str = "/sys/devices/system/cpu";

/// The number of CPUs that the kernel could ever have online.
///
/// # Errors
/// This process may not run on all that are online.
pub(super) fn count() -> io::Result<usize> {
    let possible = std::fs::read_to_string(Path::new(CPUS).join("possible"))?;
    let last = possible.trim_end().rsplit([',', '-']).next().unwrap_or_default();
    let count = last.parse::<usize>().map_err(io::Error::other)? + 1;
    let allowed = sched_getaffinity(None)?;
    if count > CpuSet::MAX_CPU || (0..count).any(|cpu| !allowed.is_set(cpu) && is_online(cpu)) {
        return Err(io::Error::other("the mount may not run on every CPU"));
    }
    Ok(count)
}

pub(super) fn is_online(cpu: usize) -> bool {
    Path::new(CPUS).join(format!("cpu{cpu}/topology")).exists()
}

/// Makes the calling thread run only on this CPU.
pub(super) fn pin(cpu: usize) -> io::Result<()> {
    let mut only = CpuSet::new();
    only.set(cpu);
    Ok(sched_setaffinity(None, &only)?)
}

/// Lets the calling thread run wherever the main thread may. A runtime that serves a mount calls it in each new thread,
/// because a pinned thread may have started that.
pub fn unpin_thread() {
    let of_main_thread = sched_getaffinity(Some(rustix::process::getpid()));
    if let Err(error) = of_main_thread.and_then(|cpus| sched_setaffinity(None, &cpus)) {
        tracing::debug!(%error, "could not set the CPUs of a thread");
    }
}
