//! An encrypted TCP connection that carries the frames of a stream in place of its segments.
//!
//! The client listens, and sends an [`Offer`] in the stream's first frame, which only its user can read. The protocol is
//! Noise with the offer's key. The client speaks first, so the server knows its peer before it sends anything. Each message
//! has its length (u16, little-endian) before it.
//!
//! 1. Both ends use the connection, or neither does (`a_wrong_offer_leaves_the_frames_in_the_files`).
//! 2. A caller without the key gets no data and delays no other caller (`strangers_do_not_take_the_connection`).
//! 3. A changed byte is an error (`a_changed_byte_is_an_error`).

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use rustix::net::{RecvFlags, sockopt};
use rustix::rand::{GetRandomFlags, getrandom};
use serde::{Deserialize, Serialize};
use snow::{Builder, HandshakeState, StatelessTransportState};

const PROTOCOL: &str = "Noise_NNpsk0_25519_ChaChaPoly_BLAKE2s";
/// Each of the two messages of the handshake has a public key and a tag, and no length before it.
const HANDSHAKE_BYTES: usize = 48;
const TAG_BYTES: usize = 16;
const MESSAGE_MAX: usize = u16::MAX as usize;
/// The client's kernel answers by itself, so only a firewall that drops packets takes this long.
const CONNECT_WITHIN: Duration = Duration::from_millis(100);
const GREETING_WITHIN: Duration = Duration::from_secs(2);
/// A connection that is silent for this time is probed, so that no firewall forgets it.
const PROBE_AFTER: Duration = Duration::from_secs(60);
/// The most callers that have not answered the greeting. Further ones get none.
const CALLERS_MAX: usize = 16;
/// The most bytes of one read.
const READ_BYTES: usize = 256 << 10;

type Key = [u8; 32];

/// Where the client of a stream listens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    address: SocketAddr,
    key: Key,
}

impl Offer {
    fn handshake(
        &self,
        build: impl FnOnce(Builder<'_>) -> Result<HandshakeState, snow::Error>,
    ) -> io::Result<HandshakeState> {
        let builder = PROTOCOL.parse().and_then(|protocol| Builder::new(protocol).psk(0, &self.key));
        builder.and_then(build).map_err(io::Error::other)
    }

    /// Connects to the client.
    pub fn take(&self) -> io::Result<Connection> {
        let mut socket = TcpStream::connect_timeout(&self.address, CONNECT_WITHIN)?;
        socket.set_read_timeout(Some(GREETING_WITHIN))?;
        let mut handshake = self.handshake(|builder| builder.build_responder())?;
        read_handshake(&mut socket, &mut handshake)?;
        write_handshake(&mut socket, &mut handshake)?;
        Connection::new(socket, handshake)
    }
}

fn read_handshake(socket: &mut TcpStream, handshake: &mut HandshakeState) -> io::Result<()> {
    let mut message = [0; HANDSHAKE_BYTES];
    socket.read_exact(&mut message)?;
    handshake.read_message(&message, &mut []).map(drop).map_err(io::Error::other)
}

fn write_handshake(socket: &mut TcpStream, handshake: &mut HandshakeState) -> io::Result<()> {
    let mut message = [0; HANDSHAKE_BYTES];
    handshake.write_message(&[], &mut message).map_err(io::Error::other)?;
    socket.set_nodelay(true)?;
    socket.write_all(&message)
}

/// The client's port, until the server has connected.
#[derive(Debug)]
pub struct Listener {
    socket: TcpListener,
    offer: Offer,
    /// Those that have been greeted.
    callers: Vec<(TcpStream, HandshakeState)>,
}

impl Listener {
    /// Opens a free port at an address of this host.
    pub fn open(address: IpAddr) -> io::Result<Listener> {
        let socket = TcpListener::bind((address, 0))?;
        socket.set_nonblocking(true)?;
        let mut key = Key::default();
        getrandom(&mut key, GetRandomFlags::empty())?;
        Ok(Listener { offer: Offer { address: socket.local_addr()?, key }, socket, callers: Vec::new() })
    }

    /// What the server needs to connect.
    pub fn offer(&self) -> Offer {
        self.offer.clone()
    }

    /// One of these is readable when [`Listener::accept`] can make progress.
    pub fn fds(&self) -> Vec<BorrowedFd<'_>> {
        self.callers.iter().map(|(socket, _)| socket.as_fd()).chain([self.socket.as_fd()]).collect()
    }

    /// Returns the server's connection if it has arrived. It does not wait.
    pub fn accept(&mut self) -> Option<Connection> {
        // Any host can call, and a server whose call fails uses the files.
        let refused = |error: &io::Error| tracing::debug!(%error, "a connection to a stream is refused");
        let _refused = self.greet().inspect_err(refused);
        let has_answered = |(socket, _): &mut (TcpStream, HandshakeState)| {
            let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
            rustix::net::recv(&*socket, &mut [0], flags) != Err(Errno::AGAIN)
        };
        self.callers.extract_if(.., has_answered).find_map(|(mut socket, mut handshake)| {
            let answered = read_handshake(&mut socket, &mut handshake);
            answered.and_then(|()| Connection::new(socket, handshake)).inspect_err(refused).ok()
        })
    }

    fn greet(&mut self) -> io::Result<()> {
        let mut socket = match self.socket.accept() {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            accepted => accepted?.0,
        };
        if self.callers.len() >= CALLERS_MAX {
            return Err(io::Error::other("too many callers are silent"));
        }
        // The answer is one small write, so a part of it is a failure.
        socket.set_nonblocking(true)?;
        let mut handshake = self.offer.handshake(|builder| builder.build_initiator())?;
        write_handshake(&mut socket, &mut handshake)?;
        self.callers.push((socket, handshake));
        Ok(())
    }
}

/// A connection whose peer has the key.
#[derive(Debug)]
pub struct Connection {
    socket: TcpStream,
    ciphers: StatelessTransportState,
}

impl Connection {
    fn new(socket: TcpStream, handshake: HandshakeState) -> io::Result<Connection> {
        socket.set_nonblocking(false)?;
        sockopt::set_tcp_keepidle(&socket, PROBE_AFTER)?;
        sockopt::set_socket_keepalive(&socket, true)?;
        let ciphers = handshake.into_stateless_transport_mode().map_err(io::Error::other)?;
        Ok(Connection { socket, ciphers })
    }

    pub(super) fn split(self) -> (Writer, Reader) {
        let connection = Arc::new(self);
        let writer = Writer { connection: connection.clone(), messages: 0 };
        (writer, Reader { connection, messages: 0, sealed: Vec::new() })
    }
}

#[derive(Debug)]
pub(super) struct Writer {
    connection: Arc<Connection>,
    /// The count is the nonce of the next one.
    messages: u64,
}

impl Writer {
    /// Waits while the peer does not read.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Connection { socket, ciphers } = &*self.connection;
        bytes.chunks(MESSAGE_MAX - TAG_BYTES).try_for_each(|plain| {
            let length = plain.len() + TAG_BYTES;
            let mut message = vec![0; 2 + length];
            message[..2].copy_from_slice(&(length as u16).to_le_bytes());
            ciphers.write_message(self.messages, plain, &mut message[2..]).map_err(io::Error::other)?;
            self.messages += 1;
            (&*socket).write_all(&message)
        })
    }
}

/// What a read has found.
#[derive(Debug)]
pub(super) enum Arrival {
    Bytes,
    Nothing,
    /// The peer has ended the connection.
    End,
}

/// Dropping it ends the connection, and so a write that waits.
#[derive(Debug)]
pub(super) struct Reader {
    connection: Arc<Connection>,
    /// The count is the nonce of the next one.
    messages: u64,
    /// The beginning of the next message.
    sealed: Vec<u8>,
}

impl Reader {
    /// Returns when something has arrived, when one of `others` is readable, or after `timeout`.
    pub fn wait(&self, timeout: Duration, others: &[BorrowedFd<'_>]) -> io::Result<()> {
        let fds = others.iter().copied().chain([self.connection.socket.as_fd()]);
        let mut fds = Vec::from_iter(fds.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)));
        match rustix::event::poll(&mut fds, timeout.try_into().ok().as_ref()) {
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Appends the whole messages that have arrived to `bytes`. It does not wait.
    pub fn read(&mut self, bytes: &mut Vec<u8>) -> io::Result<Arrival> {
        let Connection { socket, ciphers } = &*self.connection;
        self.sealed.reserve(READ_BYTES);
        let room = rustix::buffer::spare_capacity(&mut self.sealed);
        match rustix::net::recv(socket, room, RecvFlags::DONTWAIT) {
            Ok((0, _)) | Err(Errno::CONNRESET) => return Ok(Arrival::End),
            Ok(_) => {}
            Err(Errno::AGAIN) => return Ok(Arrival::Nothing),
            Err(error) => return Err(error.into()),
        }
        let mut rest = &self.sealed[..];
        while let Some((length, after)) = rest.split_first_chunk()
            && let Some((message, after)) = after.split_at_checked(u16::from_le_bytes(*length).into())
        {
            let start = bytes.len();
            bytes.resize(start + message.len().saturating_sub(TAG_BYTES), 0);
            let opened = ciphers.read_message(self.messages, message, &mut bytes[start..]);
            opened.inspect_err(|_| bytes.truncate(start)).map_err(io::Error::other)?;
            self.messages += 1;
            rest = after;
        }
        self.sealed.drain(..self.sealed.len() - rest.len());
        Ok(Arrival::Bytes)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let _the_peer_has_reset_it = self.connection.socket.shutdown(Shutdown::Both);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn listener() -> Listener {
        Listener::open(Ipv4Addr::LOCALHOST.into()).unwrap()
    }

    /// What the client and the server get if the server has this offer.
    fn meet(listener: &mut Listener, offer: Offer) -> (Option<Connection>, Option<Connection>) {
        let server = std::thread::spawn(move || offer.take().ok());
        let mut client = None;
        while !server.is_finished() {
            client = client.or_else(|| listener.accept());
        }
        (client.or_else(|| listener.accept()), server.join().unwrap())
    }

    pub fn pair() -> [Connection; 2] {
        let mut listener = listener();
        let offer = listener.offer();
        let (client, server) = meet(&mut listener, offer);
        [client.unwrap(), server.unwrap()]
    }

    #[test]
    fn a_wrong_offer_leaves_the_frames_in_the_files() {
        let mut own = listener();
        let silent = listener();
        let closed = listener().offer();
        for offer in [Offer { key: [7; 32], ..own.offer() }, silent.offer(), closed] {
            assert!(matches!(meet(&mut own, offer), (None, None)));
        }
    }

    #[test]
    fn strangers_do_not_take_the_connection() {
        let mut listener = listener();
        let offer = listener.offer();
        let strangers = [&[][..], &[1; 5], &[1; HANDSHAKE_BYTES], &[1; 500]].map(|bytes| {
            let mut socket = TcpStream::connect(offer.address).unwrap();
            socket.write_all(bytes).unwrap();
            socket
        });
        assert!(matches!(meet(&mut listener, offer), (Some(_), Some(_))));
        drop(listener);
        let mut told = Vec::new();
        (&strangers[0]).read_to_end(&mut told).unwrap();
        assert_eq!(told.len(), HANDSHAKE_BYTES);
    }

    #[test]
    fn a_changed_byte_is_an_error() {
        let [client, server] = pair();
        let mut message = [0; 2 + 1 + TAG_BYTES];
        message[0] = 1 + TAG_BYTES as u8;
        server.ciphers.write_message(0, b"x", &mut message[2..]).unwrap();
        message[2] ^= 1;
        (&server.socket).write_all(&message).unwrap();
        drop(server);
        let (_, mut reader) = client.split();
        let mut bytes = Vec::new();
        let mut reads = std::iter::repeat_with(|| reader.read(&mut bytes));
        let last = reads.find(|read| matches!(read, Err(_) | Ok(Arrival::End)));
        assert!(last.unwrap().is_err() && bytes.is_empty());
    }
}
