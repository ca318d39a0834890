//! Makes the kernel kill a process group when this process ends, even by `SIGKILL`.
//!
//! The signal at a parent's death reaches only the child itself. But when one end of a pipe is closed, the kernel signals the
//! owner of the other end, and a process group can be that owner (`signals_reach_the_tasks_on_every_host`).

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::libc::{F_SETFL, F_SETOWN, O_ASYNC, SIGKILL, c_int, fcntl};
use rustix::process::Pid;

/// Chooses the signal for a descriptor's owner. The crate `libc` lacks it for glibc.
const F_SETSIG: c_int = 10;

/// Both ends of a pipe that carries nothing. Dropping it kills the group too.
#[derive(Debug)]
pub(super) struct Tie([OwnedFd; 2]);

impl Tie {
    pub fn new() -> io::Result<Tie> {
        io::pipe().map(|(reader, writer)| Tie([reader.into(), writer.into()]))
    }

    /// The kernel remembers the group itself, so a later group with the same number is safe.
    #[allow(unsafe_code)]
    pub fn bind(&self, group: Pid) -> io::Result<()> {
        // Either end may be closed first.
        for end in &self.0 {
            for (command, value) in [(F_SETOWN, -group.as_raw_pid()), (F_SETSIG, SIGKILL), (F_SETFL, O_ASYNC)]
            {
                // SAFETY: the descriptor is open, and each of these commands takes an integer.
                Errno::result(unsafe { fcntl(end.as_raw_fd(), command, value) })?;
            }
        }
        Ok(())
    }
}
