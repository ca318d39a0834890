//! What Debian 12's `ip` can't set on a link, asked of the kernel itself (`rtnetlink(7)`).

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;

use anyhow::{Context, Result, anyhow};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::kernel;

/// Attributes of a link, from `linux/if_link.h`: its name, and the largest packet that it takes from TCP, over IPv6 and IPv4.
const IFLA_IFNAME: u16 = 3;
const IFLA_GSO_MAX_SIZE: u16 = 41;
const IFLA_GSO_IPV4_MAX_SIZE: u16 = 63;
/// Of the head of a message, and of that of a link.
const HEAD_BYTES: usize = 16;

/// Has TCP hand a device of a network namespace packets of up to so many bytes. More than 64 KiB take Linux 6.3; an older one
/// keeps to that and says nothing.
pub fn set_packet_bytes(namespace: &str, device: &str, bytes: u32) -> Result<()> {
    let mut link = vec![0; HEAD_BYTES];
    for (kind, value) in [
        (IFLA_IFNAME, format!("{device}\0").as_bytes()),
        (IFLA_GSO_MAX_SIZE, &bytes.to_ne_bytes()),
        (IFLA_GSO_IPV4_MAX_SIZE, &bytes.to_ne_bytes()),
    ] {
        link.extend((4 + value.len() as u16).to_ne_bytes().iter().chain(&kind.to_ne_bytes()).chain(value));
        link.resize(link.len().next_multiple_of(4), 0);
    }
    let asked = std::thread::scope(|scope| scope.spawn(|| set_link(namespace, &link)).join());
    asked
        .map_err(|_| anyhow!("a thread panicked"))?
        .with_context(|| format!("cannot set the size of packets of {device} in {namespace}"))
}

/// The thread stays in that namespace.
fn set_link(namespace: &str, link: &[u8]) -> io::Result<()> {
    let namespace = File::open(format!("/run/netns/{namespace}"))?;
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
    let mut socket = kernel::route_socket()?;
    let flags = (libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16;
    let len = (HEAD_BYTES + link.len()) as u32;
    socket.write_all(
        &[&len.to_ne_bytes()[..], &libc::RTM_SETLINK.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], link]
            .concat(),
    )?;
    let mut answer = [0; HEAD_BYTES + 4];
    socket.read_exact(&mut answer)?;
    let [.., a, b, c, d] = answer;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        negative => Err(io::Error::from_raw_os_error(-negative)),
    }
}
