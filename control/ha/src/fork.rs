//! Starts a process as a copy of this one, which takes a fraction of the time that loading the program again does.

use std::panic::{AssertUnwindSafe, catch_unwind};

use nix::unistd::ForkResult;
use rustix::process::Pid;

/// The exit status of a Rust program after a panic.
const PANICKED: i32 = 101;

/// Runs `child` in a copy of this process, which then exits with its result. The copy has all descriptors of this process.
///
/// Returns `None`, and runs nothing, if this process has other threads: a copy could inherit a lock that one of them holds.
///
/// # Errors
/// The kernel refuses another process.
#[allow(unsafe_code)]
pub fn fork(child: impl FnOnce() -> i32) -> std::io::Result<Option<Pid>> {
    if std::fs::read_dir("/proc/self/task")?.count() != 1 {
        return Ok(None);
    }
    // SAFETY: this process has one thread, and only that thread could start another. So the child may do anything.
    match unsafe { nix::unistd::fork() }? {
        ForkResult::Parent { child } => Ok(Pid::from_raw(child.as_raw())),
        // A panic must not unwind into the parent's work.
        ForkResult::Child => std::process::exit(catch_unwind(AssertUnwindSafe(child)).unwrap_or(PANICKED)),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_process_with_threads_is_not_forked() {
        let forked = std::thread::spawn(|| super::fork(|| 0)).join();
        assert!(matches!(forked, Ok(Ok(None))));
    }
}
