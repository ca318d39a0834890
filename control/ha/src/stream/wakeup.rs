//! Wakes the other end of a stream if it uses the same mount.
//!
//! A mount reports a write only when the data is durable, which takes a sync or up to 100 ms. So each end
//! also listens on an abstract Unix socket. A datagram there carries no data, and the stream works without it.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use super::Paths;

/// The most datagrams that one wait takes. Any user of the host can send them.
const TAKEN_MAX: usize = 64;

/// The two ends may reach the stream's directory by different paths.
fn address(stream: &Paths, end: &str) -> io::Result<SocketAddr> {
    let name = crc32c::crc32c(stream.dir.file_name().unwrap_or_default().as_bytes());
    SocketAddr::from_abstract_name(format!("brickyard-stream.{:x}.{name:08x}.{end}", stream.device))
}

/// Wakes the peer. It fails if the peer uses another mount, or has enough datagrams.
pub(super) fn send(stream: &Paths) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.send_to_addr(&[], &address(stream, stream.peer)?).map(drop)
}

/// Whether the peer uses this mount.
pub(super) fn is_listening(stream: &Paths) -> bool {
    UnixDatagram::unbound().and_then(|socket| socket.connect_addr(&address(stream, stream.peer)?)).is_ok()
}

/// The socket of one end.
#[derive(Debug)]
pub(super) struct Listener(UnixDatagram);

impl Listener {
    pub fn bind(stream: &Paths) -> io::Result<Listener> {
        let socket = UnixDatagram::bind_addr(&address(stream, stream.own)?)?;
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
