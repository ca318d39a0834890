//! The signals that `srun` and `salloc` handle themselves.

use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use nix::sys::signal::SigSet;
use nix::sys::signal::Signal::{
    self, SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTTIN, SIGUSR1, SIGUSR2, SIGWINCH, SIGXFSZ,
};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags, Timespec};

use crate::Failure;

/// The signals by which a user ends a command.
pub(super) const ENDING: [Signal; 4] = [SIGINT, SIGTERM, SIGHUP, SIGQUIT];
/// With SIGTTIN blocked, a read of the terminal from the background fails and does not stop the process.
const OTHERS: [Signal; 5] = [SIGUSR1, SIGUSR2, SIGWINCH, SIGCHLD, SIGTTIN];

fn all() -> SigSet {
    ENDING.into_iter().chain(OTHERS).collect()
}

fn failed(error: nix::Error) -> Failure {
    Failure::new(format!("can't watch for signals: {error}"))
}

/// Makes a write beyond the limit of a file's size an error, and not the end of this process.
pub(super) fn survive_large_files() -> Result<(), Failure> {
    SigSet::from(SIGXFSZ).thread_block().map_err(failed)
}

#[derive(Debug)]
pub(super) struct Signals(SignalFd);

impl AsFd for Signals {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Signals {
    /// Blocks them. Call it before the first thread starts, because threads inherit the mask.
    pub fn catch() -> Result<Signals, Failure> {
        let flags = SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK;
        all().thread_block().and_then(|()| SignalFd::with_flags(&all(), flags)).map(Signals).map_err(failed)
    }

    /// The next signal with its sender's pid, if one arrives in time.
    pub fn next(&self, timeout: Duration) -> Option<(Signal, u32)> {
        let timeout = Timespec::try_from(timeout).ok();
        let _early_is_fine =
            rustix::event::poll(&mut [PollFd::new(&self.0, PollFlags::IN)], timeout.as_ref());
        let found = self.0.read_signal().ok()??;
        Some((Signal::try_from(found.ssi_signo.cast_signed()).ok()?, found.ssi_pid))
    }

    /// Unblocks them while `start` starts a process, which would inherit the mask.
    pub fn released<T>(&self, start: impl FnOnce() -> T) -> Result<T, Failure> {
        all().thread_unblock().map_err(failed)?;
        let started = start();
        all().thread_block().map(|()| started).map_err(failed)
    }
}
