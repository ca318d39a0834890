//! What remains of the first process of a foreground mount after a handover. Its caller still waits for that process ID.
//!
//! The parent has one end of a socket, and each serving process passes the other end to its successor.
//!
//! 1. SIGTERM or SIGINT to the parent stops the mount, and the parent exits with the mount's exit code (`tests`:
//!    `programs_notice_no_handover`).
//! 2. A mount does not outlive its parent (`tests`: `a_users_mount_hands_over_and_dies_with_its_parent`).

use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use cli::launch::mount::TOKEN_VARIABLE;
use nix::sys::signal::{SigSet, Signal};
use rustix::io::Errno;
use rustix::process::WaitOptions;

/// Its hidden subcommand.
pub const NAME: &str = "mount-parent";

fn stop_signals() -> SigSet {
    SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT])
}

/// The serving process's end of the socket.
pub(super) struct Link(tokio::net::UnixStream);

impl Link {
    pub(super) fn new(socket: OwnedFd) -> Result<Link> {
        let socket = UnixStream::from(socket);
        socket.set_nonblocking(true)?;
        Ok(Link(tokio::net::UnixStream::from_std(socket)?))
    }

    /// Returns when the parent has received a stop signal. It ends this process if the parent was killed.
    pub(super) async fn until_stopped(&self) {
        loop {
            match self.0.readable().await.and_then(|()| self.0.try_read(&mut [0])) {
                Ok(1..) => return tracing::info!("the parent process was signalled: stopping"),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Ok(0) | Err(_) => {
                    tracing::error!("the parent process was killed, so the mount ends too");
                    std::process::exit(128 + Signal::SIGKILL as i32);
                }
            }
        }
    }
}

/// Turns this process into the parent. The `exec` frees its memory, and closes its copies of the mount's descriptors.
pub(super) fn become_parent(socket: OwnedFd, mountpoint: &Path) -> ! {
    // Blocked signals stay pending across the `exec`. Later successors are orphans, which a subreaper adopts.
    let blocked = stop_signals().thread_block().context("cannot block signals");
    let adopts = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));
    if let Err(error) = blocked.and(adopts.context("cannot adopt later successors")) {
        tracing::warn!("{error:#}");
    }
    let mut command = Command::new("/proc/self/exe");
    let error =
        command.arg0("brickyard").arg(NAME).arg(mountpoint).env_remove(TOKEN_VARIABLE).stdin(socket).exec();
    tracing::warn!(%error, "the old process keeps its memory");
    // A failed `exec` has replaced the standard input already.
    std::process::exit(wait().inspect_err(cli::term::errors::report).map_or(1, i32::from));
}

/// The entry point. The socket is the standard input.
pub fn main() -> ExitCode {
    wait().map_or_else(|error| super::fail(&error), ExitCode::from)
}

fn wait() -> Result<u8> {
    let mut socket = UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    socket.set_nonblocking(true).with_context(|| format!("{NAME} is started by mount.brickyard"))?;
    let mut forwarding = socket.try_clone()?;
    std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
        // The write fails only when the mount has ended.
        while stop_signals().wait().is_ok() && forwarding.write_all(&[0]).is_ok() {
            cli::process::notify::stopping();
        }
    })?;
    loop {
        let status = match rustix::process::wait(WaitOptions::empty()) {
            Ok(Some((_, status))) => status,
            Ok(None) | Err(Errno::INTR) => continue,
            Err(error) => return Err(error).context("cannot wait for the mount's process"),
        };
        // A process that has handed over leaves the socket open in its successor.
        if !socket.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
            let code = status.exit_status().or(status.terminating_signal().map(|signal| 128 + signal));
            return Ok(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1));
        }
    }
}
