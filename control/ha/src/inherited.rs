//! Keeps a new process from inheriting descriptors, and blocked or ignored signals.
//!
//! This program opens every descriptor with close-on-exec, but a library may not. Such a descriptor would keep a dead
//! server's lock or a dead mount's device open while a job runs. So a supervisor first closes all but the standard three.

/// Closes all descriptors beyond stderr. Only for the very beginning of a process, or of a [copy](crate::fork) that uses
/// none of its parent's files.
#[allow(unsafe_code)]
pub fn close() {
    let Ok(entries) = std::fs::read_dir("/proc/self/fd") else { return };
    let open: Vec<i32> =
        entries.filter_map(|e| e.ok()?.file_name().to_str()?.parse().ok()).filter(|fd| *fd > 2).collect();
    for fd in open {
        // SAFETY: nothing in this process uses or drops one of these descriptors from here on. The standard library keeps
        // none beyond the standard three, and the one that listed the directory is closed above (closing its number again is
        // refused with EBADF, as no other thread could have got it meanwhile).
        unsafe { rustix::io::close(fd) };
    }
}

/// Unblocks all signals and sets them back to what they do by default. A shell that starts a server in the background makes it ignore
/// ^C, the supervisor blocks what it waits for: none of that is the job's.
#[allow(unsafe_code)]
pub fn reset_signals() -> nix::Result<()> {
    use nix::sys::signal::{SigHandler, SigSet, Signal, signal};
    for known in Signal::iterator().filter(|s| !matches!(s, Signal::SIGKILL | Signal::SIGSTOP)) {
        // SAFETY: the default action is no code of this process, so there is nothing it could break.
        unsafe { signal(known, SigHandler::SigDfl) }?;
    }
    SigSet::all().thread_unblock()
}
