//! Locks the port on which libpmix listens.
//!
//! libpmix believes the user that a client claims to be, and a silent client stops its only thread. It takes no listener from
//! its caller, so this module finds the listener among the descriptors of the process.

use std::io;
use std::net::SocketAddrV4;
use std::os::fd::{AsFd, OwnedFd, RawFd};

use rustix::io::Errno;
use rustix::net::{Shutdown, sockopt};

use crate::loopback::{self, Key};

/// Returns the listener's address. Call it before libpmix knows any client.
pub fn lock(key: &Key) -> io::Result<SocketAddrV4> {
    let is_listener = |found: &Socket| sockopt::socket_acceptconn(&found.copy) == Ok(true);
    let listener = sockets()?.into_iter().find(is_listener);
    let Socket { copy, address } = listener.ok_or_else(|| io::Error::other("libpmix has no IPv4 port"))?;
    loopback::require_key(copy.as_fd(), key)?;
    // Each connection inherits this.
    sockopt::set_tcp_nodelay(&copy, true)?;
    // No connection from before the lock may stay, whether libpmix has accepted it or not.
    rustix::io::ioctl_fionbio(&copy, true)?;
    loop {
        match rustix::net::accept(&copy) {
            Ok(_) | Err(Errno::CONNABORTED) => {}
            Err(Errno::AGAIN) => break,
            Err(error) => return Err(error.into()),
        }
    }
    for early in sockets()?.iter().filter(|found| found.address == address && !is_listener(found)) {
        let _is_closed_already = rustix::net::shutdown(&early.copy, Shutdown::Both);
    }
    Ok(address)
}

struct Socket {
    copy: OwnedFd,
    address: SocketAddrV4,
}

/// The IPv4 sockets of this process.
#[allow(unsafe_code)]
fn sockets() -> io::Result<Vec<Socket>> {
    let number = |entry: io::Result<std::fs::DirEntry>| entry.ok()?.file_name().to_str()?.parse().ok();
    let numbers: Vec<RawFd> = std::fs::read_dir("/proc/self/fd")?.filter_map(number).collect();
    let socket = |number: RawFd| {
        // SAFETY: the call fails if the descriptor has been closed. Otherwise it returns a new one, which nothing else owns.
        let copy: OwnedFd = unsafe {
            let copy = nix::libc::dup(number);
            (copy >= 0).then(|| std::os::fd::FromRawFd::from_raw_fd(copy))?
        };
        let address = rustix::net::getsockname(&copy).ok()?.try_into().ok()?;
        Some(Socket { copy, address })
    };
    Ok(numbers.into_iter().filter_map(socket).collect())
}
