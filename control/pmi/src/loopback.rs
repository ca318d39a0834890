//! Keeps the host's other users away from TCP ports on the loopback. The clients of PMIx can use no other kind of socket.

use std::io;
use std::net::{SocketAddr, SocketAddrV4, TcpStream};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use nix::errno::Errno;
use nix::libc;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_ESTABLISHED: u8 = 1;
/// The sizes of `nlmsghdr` with `inet_diag_req_v2`, and the places of fields in `nlmsghdr` with `inet_diag_msg`.
const REQUEST_BYTES: usize = 72;
const ERROR_AT: usize = 16;
const STATE_AT: usize = 17;
const UID_AT: usize = 80;
const INODE_AT: usize = 84;

/// The secret that a connection to a [locked](require_key) port needs.
pub type Key = [u8; 32];

/// Asks the kernel who owns the other end of a connection. Returns `None` if that end is closed.
///
/// `/proc/net/tcp` has the same answer, but each reading walks the host's whole table of connections.
pub fn peer_uid(stream: &TcpStream) -> io::Result<Option<u32>> {
    let (Ok(SocketAddr::V4(peer)), Ok(SocketAddr::V4(own))) = (stream.peer_addr(), stream.local_addr())
    else {
        return Ok(None);
    };
    let mut request = Vec::with_capacity(REQUEST_BYTES);
    request.extend((REQUEST_BYTES as u32).to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend((libc::NLM_F_REQUEST as u16).to_ne_bytes());
    request.extend([0; 8]); // sequence number and sender
    request.extend([libc::AF_INET as u8, libc::IPPROTO_TCP as u8, 0, 0]);
    request.extend([0xff; 4]); // every state
    request.extend(peer.port().to_be_bytes());
    request.extend(own.port().to_be_bytes());
    for address in [peer, own] {
        request.extend(address.ip().octets());
        request.extend([0; 12]);
    }
    request.extend([0; 4]); // every interface
    request.extend([0xff; 8]); // every cookie

    let protocol = Some(netlink::SOCK_DIAG);
    let socket =
        rustix::net::socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, protocol)?;
    rustix::net::send(&socket, &request, SendFlags::empty())?;
    let mut answer = [0; 1024];
    rustix::io::retry_on_intr(|| rustix::net::recv(&socket, &mut answer, RecvFlags::empty()))?;
    let number = |at: usize| u32::from_ne_bytes([answer[at], answer[at + 1], answer[at + 2], answer[at + 3]]);
    if u16::from_ne_bytes([answer[4], answer[5]]) != SOCK_DIAG_BY_FAMILY {
        return match (number(ERROR_AT) as i32).wrapping_neg() {
            libc::ENOENT => Ok(None),
            error => Err(io::Error::from_raw_os_error(error)),
        };
    }
    // The kernel may report root as the owner of a socket that has been closed.
    Ok((answer[STATE_AT] == TCP_ESTABLISHED && number(INODE_AT) != 0).then(|| number(UID_AT)))
}

/// The kernel's `tcp_md5sig`.
#[repr(C)]
struct Signature {
    family: u16,
    address: [u8; 126],
    flags: u8,
    prefix_bits: u8,
    key_bytes: u16,
    interface: i32,
    key: [u8; 80],
}

/// Makes the kernel sign the socket's segments (RFC 2385), and drop all that lack the signature.
#[allow(unsafe_code)]
pub fn require_key(socket: BorrowedFd<'_>, key: &Key) -> io::Result<()> {
    const TCP_MD5SIG_EXT: i32 = 32;
    const HAS_PREFIX: u8 = 1;
    // An empty prefix covers every peer. Any user can send from any address in 127.0.0.0/8.
    let mut signature = Signature {
        family: libc::AF_INET as u16,
        address: [0; 126],
        flags: HAS_PREFIX,
        prefix_bits: 0,
        key_bytes: key.len() as u16,
        interface: 0,
        key: [0; 80],
    };
    signature.key[..key.len()].copy_from_slice(key);
    let value = (&raw const signature).cast();
    let length = size_of::<Signature>() as libc::socklen_t;
    // SAFETY: the descriptor is open, and `value` points to `length` bytes.
    let result =
        unsafe { libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, TCP_MD5SIG_EXT, value, length) };
    Ok(Errno::result(result).map(drop)?)
}

/// Connects to a port that requires the key.
pub fn connect_with_key(address: SocketAddrV4, key: &Key) -> io::Result<TcpStream> {
    let socket =
        rustix::net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    require_key(socket.as_fd(), key)?;
    rustix::io::retry_on_intr(|| rustix::net::connect(&socket, &address))?;
    Ok(socket.into())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};

    use super::*;

    #[test]
    fn only_an_open_connection_has_an_owner() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        assert_eq!(peer_uid(&accepted).unwrap(), Some(rustix::process::geteuid().as_raw()));
        drop(client);
        assert_eq!(peer_uid(&accepted).unwrap(), None);
    }

    #[test]
    fn a_locked_port_accepts_only_connections_with_the_key() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        require_key(listener.as_fd(), &[1; 32]).unwrap();
        let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, listener.local_addr().unwrap().port());
        let without_key = |last: u8| {
            let socket = rustix::net::socket_with(
                AddressFamily::INET,
                SocketType::STREAM,
                SocketFlags::NONBLOCK,
                None,
            )
            .unwrap();
            rustix::net::bind(&socket, &SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, last), 0)).unwrap();
            assert_eq!(rustix::net::connect(&socket, &address), Err(rustix::io::Errno::INPROGRESS));
            socket
        };
        let _earlier = [1, 2].map(without_key);
        let client = connect_with_key(address, &[1; 32]).unwrap();
        assert_eq!(listener.accept().unwrap().1, client.local_addr().unwrap());
    }
}
