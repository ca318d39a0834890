//! A socket to QEMU or to a guest that carries lines. The other side is not trusted.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};

/// A longer line is an error.
const LINE_MAX: usize = 4 << 20;

#[derive(Debug)]
pub(crate) struct Port {
    socket: UnixStream,
    /// What has arrived of the next lines.
    unread: Vec<u8>,
}

/// A socket takes no timeout of zero.
fn left_until(deadline: Instant) -> Option<Duration> {
    Some(deadline.saturating_duration_since(Instant::now()).max(Duration::from_micros(1)))
}

impl Port {
    /// A port, and the end that QEMU gets.
    pub fn pair() -> io::Result<(Port, UnixStream)> {
        let (socket, far) = UnixStream::pair()?;
        Ok((Port { socket, unread: Vec::new() }, far))
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    pub fn send(&mut self, bytes: &[u8], deadline: Instant) -> io::Result<()> {
        self.socket.set_write_timeout(left_until(deadline))?;
        self.socket.write_all(bytes)
    }

    /// Sends a descriptor with a blank, which a reader of JSON skips.
    pub fn send_fd(&self, fd: BorrowedFd<'_>) -> io::Result<()> {
        let (fds, mut space) = ([fd], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
        let mut rights = SendAncillaryBuffer::new(&mut space);
        rights.push(SendAncillaryMessage::ScmRights(&fds));
        Ok(rustix::net::sendmsg(&self.socket, &[IoSlice::new(b" ")], &mut rights, SendFlags::NOSIGNAL)
            .map(drop)?)
    }

    /// The next line without its end, or `None` at the deadline.
    pub fn line(&mut self, deadline: Instant) -> io::Result<Option<Vec<u8>>> {
        let (mut buffer, mut searched) = (vec![0; 64 << 10], 0);
        loop {
            if let Some(end) = self.unread[searched..].iter().position(|byte| *byte == b'\n') {
                let mut line: Vec<u8> = self.unread.drain(..=searched + end).collect();
                line.pop();
                return Ok(Some(line));
            }
            searched = self.unread.len();
            if searched > LINE_MAX {
                self.unread.clear();
                return Err(io::Error::other("it has sent a line of more than 4 MiB"));
            }
            self.socket.set_read_timeout(left_until(deadline))?;
            match self.socket.read(&mut buffer) {
                Ok(0) => return Err(io::Error::new(ErrorKind::BrokenPipe, "QEMU has ended")),
                Ok(length) => self.unread.extend(&buffer[..length]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}
