//! How a runner pauses its guest for a snapshot. Only the supervisor stops and resumes a guest, because only it knows
//! whether the guest may run here.
//!
//! The two exchange single bytes on the runner's standard input. The supervisor first sends one when the guest runs
//! here. It then answers each request with yes or no.
//!
//! 1. An order of the master ends a pause, so a VM's owner cannot delay a stop or a migration.
//! 2. The runner learns whether its pause has lasted (`work_in_a_broken_pause_fails`).

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

use files::{At, Result, refuse};
use parking_lot::Mutex;

const PAUSE: u8 = b'p';
const RESUME: u8 = b'r';
const YES: u8 = b'y';
const NO: u8 = b'n';

/// The supervisor's end. It never waits for the runner, which is the owner's process.
#[derive(Debug)]
pub(super) struct Requests {
    /// `None` once the runner has closed its end.
    socket: Option<UnixStream>,
    /// The guest is stopped for the runner.
    pub is_paused: bool,
}

impl Requests {
    /// Both ends.
    pub fn new() -> io::Result<(Requests, UnixStream)> {
        let (socket, far) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        Ok((Requests { socket: Some(socket), is_paused: false }, far))
    }

    pub fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.socket.as_ref().map(AsFd::as_fd)
    }

    /// Tells the runner that the guest runs here.
    pub fn begin(&mut self) {
        self.send(YES);
    }

    /// Answers one request, if there is one. `stop_guest` returns whether it has stopped the guest.
    pub fn serve(&mut self, stop_guest: impl FnOnce() -> bool) {
        let mut request = [0];
        let answer = match self.socket.as_mut().map(|socket| socket.read(&mut request)) {
            Some(Ok(1)) if request == [PAUSE] => {
                self.is_paused = stop_guest();
                self.is_paused
            }
            Some(Ok(1)) => std::mem::take(&mut self.is_paused),
            Some(Err(error)) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                return;
            }
            _ => return self.close(),
        };
        self.send(if answer { YES } else { NO });
    }

    fn send(&mut self, byte: u8) {
        if self.socket.as_mut().is_some_and(|socket| socket.write_all(&[byte]).is_err()) {
            self.close();
        }
    }

    /// The runner has ended, which the supervisor sees by itself, or it does not follow the protocol.
    fn close(&mut self) {
        (self.socket, self.is_paused) = (None, false);
    }
}

/// The runner's end.
#[derive(Debug)]
pub(super) struct Pauser(Mutex<UnixStream>);

fn ask(mut socket: &UnixStream, request: u8) -> Result<bool> {
    let mut answer = [0];
    socket
        .write_all(&[request])
        .and_then(|()| socket.read_exact(&mut answer))
        .at("talk to", Path::new("the VM's supervisor"))?;
    Ok(answer == [YES])
}

impl Pauser {
    /// Waits until the guest runs here. Until then it may still run on the source of a migration.
    pub fn wait_for_guest(mut socket: UnixStream) -> io::Result<Pauser> {
        socket.read_exact(&mut [0]).map(|()| Pauser(Mutex::new(socket)))
    }

    /// Calls `work` while the guest is stopped and QEMU has flushed its disks.
    pub fn during_pause(&self, work: impl FnOnce() -> Result<()>) -> Result<()> {
        let socket = self.0.lock();
        if !ask(&socket, PAUSE)? {
            return refuse("the guest cannot be paused now: it may be stopping or migrating".into());
        }
        let result = work();
        if ask(&socket, RESUME)? {
            result
        } else {
            refuse("a stop or a migration has ended the pause".into())
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn work_in_a_broken_pause_fails() {
        for (may_stop, is_broken) in [(true, false), (true, true), (false, false)] {
            let (mut requests, far) = Requests::new().unwrap();
            requests.begin();
            let runner = std::thread::spawn(|| Pauser::wait_for_guest(far).unwrap().during_pause(|| Ok(())));
            while !runner.is_finished() {
                requests.serve(|| may_stop);
                requests.is_paused &= !is_broken;
                std::thread::yield_now();
            }
            assert_eq!(runner.join().unwrap().is_ok(), may_stop && !is_broken);
            assert!(!requests.is_paused);
        }
    }
}
