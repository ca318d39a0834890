//! Wakes the other end of a stream if it is on this host.
//!
//! A mount reports a write only when the data is durable, which takes a sync or up to 100 ms. So each end
//! also listens on an abstract Unix socket. A datagram there carries no data, and the stream works without it.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;

/// The most datagrams that one wait takes. Any user of the host can send them.
const TAKEN_MAX: usize = 64;

/// The two ends may reach the stream's directory by different paths.
fn address(stream: &Path, end: &str) -> io::Result<SocketAddr> {
    let name = crc32c::crc32c(stream.file_name().unwrap_or_default().as_bytes());
    SocketAddr::from_abstract_name(format!("brickyard-stream.{name:08x}.{end}"))
}

/// Wakes an end of the stream in the directory `stream`. It fails if that end is on another host, or has enough datagrams.
pub(super) fn send(stream: &Path, end: &str) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.send_to_addr(&[], &address(stream, end)?).map(drop)
}

/// Whether an end of that stream is on this host.
pub(super) fn is_listening(stream: &Path, end: &str) -> bool {
    UnixDatagram::unbound().and_then(|socket| socket.connect_addr(&address(stream, end)?)).is_ok()
}

/// The socket of one end.
#[derive(Debug)]
pub(super) struct Listener(UnixDatagram);

impl Listener {
    pub fn bind(stream: &Path, end: &str) -> io::Result<Listener> {
        let socket = UnixDatagram::bind_addr(&address(stream, end)?)?;
        socket.set_nonblocking(true)?;
        Ok(Listener(socket))
    }

    /// It is readable from a [`send`] until the next [`Listener::clear`].
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    pub fn clear(&self) {
        for _ in 0..TAKEN_MAX {
            if self.0.recv(&mut [0]).is_err() {
                return;
            }
        }
    }
}
