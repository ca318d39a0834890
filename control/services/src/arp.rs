//! ARP on one Ethernet interface: probing for an address and announcing it (RFC 5227).

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use nix::sys::socket::LinkAddr;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::net::{AddressFamily, SocketFlags, SocketType, eth};

/// How long an answer to one probe is waited for.
const ANSWER_WITHIN: Duration = Duration::from_millis(75);
const PROBES: usize = 2;
/// The EtherType, and the start of a request: Ethernet, IPv4, the lengths of their addresses, and the operation.
const REQUEST: [u8; 10] = [8, 6, 0, 1, 8, 0, 6, 4, 0, 1];
/// Where the sender's hardware and protocol addresses are in a frame.
const SENDER_MAC: std::ops::Range<usize> = 22..28;
const SENDER_IP: std::ops::Range<usize> = 28..32;

/// A packet socket for ARP.
#[derive(Debug)]
pub(crate) struct Arp {
    socket: OwnedFd,
    mac: [u8; 6],
}

impl Arp {
    pub fn open(link: &LinkAddr) -> io::Result<Arp> {
        let socket = rustix::net::socket_with(
            AddressFamily::PACKET,
            SocketType::RAW,
            SocketFlags::CLOEXEC,
            Some(eth::ARP),
        )?;
        nix::sys::socket::bind(socket.as_raw_fd(), link)?;
        Ok(Arp { socket, mac: link.addr().ok_or(io::ErrorKind::Unsupported)? })
    }

    fn request(&self, sender: Ipv4Addr, target: Ipv4Addr) -> io::Result<()> {
        let frame =
            [&[0xff; 6][..], &self.mac, &REQUEST, &self.mac, &sender.octets(), &[0; 6], &target.octets()];
        rustix::io::write(&self.socket, &frame.concat())?;
        Ok(())
    }

    /// Makes the neighbours send the address's traffic to this interface.
    pub fn announce(&self, address: Ipv4Addr) -> io::Result<()> {
        self.request(address, address)
    }

    /// The hardware address of another host that answers for `address`.
    pub fn probe(&self, address: Ipv4Addr) -> io::Result<Option<String>> {
        for _ in 0..PROBES {
            self.request(Ipv4Addr::UNSPECIFIED, address)?;
            let until = Instant::now() + ANSWER_WITHIN;
            while let Some(left) = until.checked_duration_since(Instant::now()) {
                let left = Timespec::try_from(left).map_err(io::Error::other)?;
                let mut fds = [PollFd::new(&self.socket, PollFlags::IN)];
                if rustix::io::retry_on_intr(|| rustix::event::poll(&mut fds, Some(&left)))? == 0 {
                    break;
                }
                let mut frame = [0; 64];
                rustix::io::read(&self.socket, &mut frame)?;
                if frame[SENDER_IP] == address.octets() && frame[SENDER_MAC] != self.mac {
                    let bytes: Vec<_> = frame[SENDER_MAC].iter().map(|byte| format!("{byte:02x}")).collect();
                    return Ok(Some(bytes.join(":")));
                }
            }
        }
        Ok(None)
    }
}
