//! Terminals: the pseudo-terminal of a remote command, and the user's own one.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::libc;
use rustix::fs::{Mode, OFlags};
use rustix::termios::{self, OptionalActions, Termios, Winsize};
use serde::{Deserialize, Serialize};

/// The size of a terminal, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    /// The height.
    pub rows: u16,
    pub(crate) columns: u16,
}

impl Size {
    /// That of standard input, or the traditional one if that is no terminal.
    pub fn own() -> Size {
        let size = termios::tcgetwinsize(io::stdin());
        size.map_or(Size { rows: 24, columns: 80 }, |size| Size { rows: size.ws_row, columns: size.ws_col })
    }

    /// Gives a terminal this size.
    pub fn set(self, terminal: impl AsFd) -> io::Result<()> {
        let size = Winsize { ws_row: self.rows, ws_col: self.columns, ws_xpixel: 0, ws_ypixel: 0 };
        Ok(termios::tcsetwinsize(terminal, size)?)
    }
}

/// Gives a command a new terminal in a session of its own, and returns the terminal's master side.
#[allow(unsafe_code)]
pub fn attach(command: &mut Command, size: Size) -> io::Result<File> {
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let master = rustix::fs::open("/dev/ptmx", flags, Mode::empty())?;
    // SAFETY: both calls take an open descriptor and no pointer. The second returns a new descriptor, which nothing
    // else owns.
    let slave = unsafe {
        nix::errno::Errno::result(libc::unlockpt(master.as_raw_fd()))?;
        let slave = libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, flags.bits());
        OwnedFd::from_raw_fd(nix::errno::Errno::result(slave)?)
    };
    size.set(&master)?;
    let controlling = slave.try_clone()?;
    command.stdin(slave.try_clone()?).stdout(slave.try_clone()?).stderr(slave);
    // SAFETY: the closure makes two system calls and allocates nothing, so it may run between fork and exec.
    unsafe {
        command.pre_exec(move || {
            rustix::process::setsid()?;
            Ok(rustix::process::ioctl_tiocsctty(&controlling)?)
        });
    }
    Ok(master.into())
}

/// Keeps the user's terminal in raw mode, so that every key reaches the remote one.
#[derive(Debug)]
pub struct Raw(Termios);

impl Raw {
    /// `None` if standard input is no terminal.
    pub fn enter() -> io::Result<Option<Raw>> {
        let Ok(before) = termios::tcgetattr(io::stdin()) else { return Ok(None) };
        let mut raw = before.clone();
        raw.make_raw();
        termios::tcsetattr(io::stdin(), OptionalActions::Drain, &raw)?;
        Ok(Some(Raw(before)))
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        if let Err(error) = termios::tcsetattr(io::stdin(), OptionalActions::Drain, &self.0) {
            tracing::debug!(%error, "the terminal is gone");
        }
    }
}
