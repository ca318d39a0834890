//! The order in which the kernel kills processes when memory runs out.
//!
//! A child inherits `oom_score_adj`. If the writer of a value has `CAP_SYS_RESOURCE`, that value also becomes the least
//! that an unprivileged process may set. A stage therefore sets its value before it becomes the user.
//!
//! 1. A job goes first, and its shepherd does not (`a_job_is_killed_before_its_shepherd` in the crate `control`).
//! 2. A service or a hook does not inherit a daemon's protection (`a_hook_is_not_protected`).

use std::ffi::CStr;
use std::io;

use rustix::fs::{Mode, OFlags};

const OWN: &CStr = c"/proc/self/oom_score_adj";
/// The value of servers, mounts, daemons and their supervisors. At -1000, one that leaks could never be killed.
const DAEMON: i32 = -900;
/// The value of a user's VM.
pub const VM: &str = "500";
/// The value of a job's processes.
pub const JOB: &str = "1000";
/// The value of any other process.
pub(crate) const ORDINARY: &str = "0";

/// Sets the value of this process. It allocates nothing, so it may be called between `fork` and `exec`.
pub fn set(value: &str) -> io::Result<()> {
    let file = rustix::fs::open(OWN, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
    Ok(rustix::io::write(file, value.as_bytes()).map(drop)?)
}

pub(crate) fn current() -> io::Result<i32> {
    std::fs::read_to_string(&*OWN.to_string_lossy())?.trim().parse().map_err(io::Error::other)
}

/// Whether the kernel spares this process, and so would spare its children.
pub(crate) fn is_protected() -> bool {
    current().is_ok_and(|value| value < 0)
}

/// Gives up the protection that this process has inherited.
pub fn drop_protection() -> io::Result<()> {
    if is_protected() { set(ORDINARY) } else { Ok(()) }
}

/// Makes the kernel kill this process last, if it has the right to.
pub fn protect() {
    match current().and_then(|value| set(&value.min(DAEMON).to_string())) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
        Err(error) => tracing::warn!(%error, "the kernel may kill this process when memory runs out"),
    }
}
