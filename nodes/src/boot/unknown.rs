//! The machines that have asked a boot server for an address, and that are no nodes.
//!
//! The server listens to DHCP broadcasts beside dnsmasq, and answers none. It keeps one file for its subnet.
//!
//! 1. Only a request from the DHCP client's port counts, because a user of a node cannot send from there.
//! 2. The file has at most [`MACHINES_MAX`] machines, and none that has been silent for [`FORGET_AFTER_S`]
//!    (`the_list_is_bounded_and_keeps_the_order_of_arrival`).
//! 3. No packet gives the file anything but a MAC address and a [`Client`] (`only_a_whole_discover_is_read`).

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrIn, sockopt};
use serde::{Deserialize, Serialize};

use crate::Site;
use crate::inventory::{Inventory, NODES_MAX, Node};
use crate::records::{self, Version};
use crate::values::Mac;

/// The most machines that a boot server remembers.
pub const MACHINES_MAX: usize = NODES_MAX;
/// How long it remembers one after its last request.
pub const FORGET_AFTER_S: i64 = 7 * 86_400;
/// The time of a machine's last request is written at most this often.
const REFRESH_AFTER_S: i64 = 60;
/// The most packets of one round, so that a flood does not keep the server from its other work.
const PACKETS_MAX: usize = 1_000;
const SERVER_PORT: u16 = 67;
const CLIENT_PORT: u16 = 68;

/// What has sent a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Client {
    /// The network boot of BIOS firmware.
    Bios,
    /// The network boot of UEFI firmware.
    Uefi,
    /// Anything else, such as a running system or a management controller.
    Other,
}

/// A machine that is no node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unknown {
    /// Its network card.
    pub mac: Mac,
    /// Its firmware, if that has ever asked.
    pub client: Client,
    /// Its first request, in seconds since 1970.
    pub first_seen: i64,
    /// Its last request, to within a minute.
    pub last_seen: i64,
}

/// The file of one subnet.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    version: Version,
    /// In the order of their first requests.
    machine: Vec<Unknown>,
}

impl Stored {
    fn note(&mut self, mac: Mac, client: Client, now_s: i64) {
        if let Some(known) = self.machine.iter_mut().find(|known| known.mac == mac) {
            known.client = if client == Client::Other { known.client } else { client };
            known.last_seen = if now_s - known.last_seen < REFRESH_AFTER_S { known.last_seen } else { now_s };
            return;
        }
        if self.machine.len() >= MACHINES_MAX {
            // A machine that has tried to boot outlasts those that have not.
            let least = self
                .machine
                .iter()
                .enumerate()
                .min_by_key(|(_, one)| (one.client != Client::Other, one.last_seen));
            let place = least.map_or(0, |(place, _)| place);
            self.machine.remove(place);
        }
        self.machine.push(Unknown { mac, client, first_seen: now_s, last_seen: now_s });
    }

    fn prune(&mut self, nodes: &[Node], now_s: i64) {
        let listed: BTreeSet<&Mac> = nodes.iter().map(|node| &node.mac).collect();
        self.machine.retain(|one| now_s - one.last_seen < FORGET_AFTER_S && !listed.contains(&one.mac));
    }
}

/// The sender of a DHCPDISCOVER on Ethernet. RFC 2131 has the layout, and RFC 4578 the firmware's architecture.
fn discover(packet: &[u8]) -> Option<(Mac, Client)> {
    const REQUEST_ON_ETHERNET: [u8; 3] = [1, 1, 6];
    const COOKIE: [u8; 4] = [99, 130, 83, 99];
    const MESSAGE_TYPE: u8 = 53;
    const ARCHITECTURE: u8 = 93;
    let mut options =
        packet.get(236..).filter(|_| packet.starts_with(&REQUEST_ON_ETHERNET))?.strip_prefix(&COOKIE)?;
    let (mut is_discover, mut client) = (false, Client::Other);
    loop {
        options = match options {
            [] | [255, ..] => break,
            [0, rest @ ..] => rest,
            [code, rest @ ..] => {
                let (length, rest) = rest.split_first()?;
                let (value, rest) = rest.split_at_checked(usize::from(*length))?;
                match (*code, value) {
                    (MESSAGE_TYPE, _) => is_discover = value == [1],
                    (ARCHITECTURE, [0, 0, ..]) => client = Client::Bios,
                    (ARCHITECTURE, _) => client = Client::Uefi,
                    _ => {}
                }
                rest
            }
        };
    }
    let mac = packet[28..34].iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":");
    is_discover.then_some((mac.parse().ok()?, client))
}

/// Adds requests to a file. The file is read each time, so [`forget`] only has to remove it.
fn record(path: &Path, requests: Vec<(Mac, Client)>, nodes: &[Node], now_s: i64) -> Result<()> {
    let before: Stored = records::load(path)?.unwrap_or_default();
    let mut after = before.clone();
    after.prune(nodes, now_s);
    requests.into_iter().for_each(|(mac, client)| after.note(mac, client, now_s));
    if after == before { Ok(()) } else { records::store(path, &after) }
}

/// Receives the DHCP broadcasts on one interface.
#[derive(Debug)]
pub(super) struct Listener {
    socket: UdpSocket,
    path: PathBuf,
}

impl Listener {
    /// The socket has the broadcast address, so it takes no packet away from dnsmasq.
    pub fn open(site: &Site, interface: &str, network: Ipv4Addr) -> Result<Listener> {
        let open = || -> nix::Result<UdpSocket> {
            let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
            let fd = socket::socket(AddressFamily::Inet, SockType::Datagram, flags, None)?;
            socket::setsockopt(&fd, sockopt::ReuseAddr, &true)?;
            socket::setsockopt(&fd, sockopt::BindToDevice, &OsString::from(interface))?;
            socket::bind(
                fd.as_raw_fd(),
                &SockaddrIn::from(SocketAddrV4::new(Ipv4Addr::BROADCAST, SERVER_PORT)),
            )?;
            Ok(UdpSocket::from(fd))
        };
        let socket = open().with_context(|| format!("cannot listen to DHCP requests on {interface}"))?;
        Ok(Listener { socket, path: site.unknown().join(network.to_string()) })
    }

    /// Records the requests that have arrived, unless they are from `nodes`.
    pub fn record_requests(&self, nodes: &[Node]) -> Result<()> {
        let (mut packet, mut requests) = ([0; 1500], Vec::<(Mac, Client)>::new());
        for _ in 0..PACKETS_MAX {
            match self.socket.recv_from(&mut packet) {
                Ok((length, from)) if from.port() == CLIENT_PORT => {
                    requests.extend(discover(&packet[..length]))
                }
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error).context("cannot receive a DHCP request"),
            }
        }
        requests.retain(|(mac, _)| nodes.iter().all(|node| node.mac != *mac));
        if requests.is_empty() { Ok(()) } else { record(&self.path, requests, nodes, now_s()) }
    }
}

fn now_s() -> i64 {
    files::clock::now_ms() / 1000
}

/// The unknown machines of all subnets, in the order of their first requests.
///
/// # Errors
/// A file cannot be read.
pub fn list(site: &Site, inventory: &Inventory) -> Result<Vec<Unknown>> {
    let mut all = Stored::default();
    for name in records::names(&site.unknown())? {
        all.machine.extend(records::load::<Stored>(&site.unknown().join(name))?.unwrap_or_default().machine);
    }
    all.prune(&inventory.nodes, now_s());
    all.machine.sort_by_key(|one| one.first_seen);
    // Two subnets can share one cable.
    let mut seen = BTreeSet::new();
    all.machine.retain(|one| seen.insert(one.mac.clone()));
    Ok(all.machine)
}

/// Empties the list.
///
/// # Errors
/// A file cannot be removed.
pub fn forget(site: &Site) -> Result<()> {
    records::names(&site.unknown())?.iter().try_for_each(|name| records::remove(&site.unknown().join(name)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::inventory::tests::node;
    use crate::site::tests::site;

    fn mac(number: usize) -> Mac {
        format!("0200{number:08x}").parse().unwrap()
    }

    fn packet(options: &[u8]) -> Vec<u8> {
        let mut packet = vec![0; 236];
        packet[..3].copy_from_slice(&[1, 1, 6]);
        packet[28..34].copy_from_slice(&[2, 0, 0, 0, 0, 9]);
        packet.extend_from_slice(&[99, 130, 83, 99]);
        packet.extend_from_slice(options);
        packet
    }

    #[test]
    fn only_a_whole_discover_is_read() {
        let client = |options: &[u8]| discover(&packet(options)).map(|(_, client)| client);
        assert_eq!(discover(&packet(&[53, 1, 1, 255, 7])), Some((mac(9), Client::Other)));
        assert_eq!(client(&[0, 93, 2, 0, 0, 53, 1, 1]), Some(Client::Bios));
        assert_eq!(client(&[53, 1, 1, 93, 2, 0, 7, 255]), Some(Client::Uefi));
        let others: [&[u8]; 4] = [&[53, 1, 3], &[53, 1, 1, 60, 9, 0], &[53, 1, 1, 60], &[]];
        assert_eq!(others.map(client), [None; 4]);
        let whole = packet(&[53, 1, 1]);
        assert!((0..whole.len()).all(|length| discover(&whole[..length]).is_none()));
    }

    #[test]
    fn the_list_is_bounded_and_keeps_the_order_of_arrival() {
        let ((_dir, site), now_s) = (site(), now_s());
        let (path, inventory) =
            (site.unknown().join("10.0.0.0"), Inventory { nodes: vec![node(2)], mistakes: Vec::new() });
        let listed = || {
            list(&site, &inventory).unwrap().into_iter().map(|one| (one.mac, one.client)).collect::<Vec<_>>()
        };
        record(&path, vec![(mac(7), Client::Bios)], &[], now_s - FORGET_AFTER_S).unwrap();
        record(
            &path,
            vec![(mac(3), Client::Uefi), (mac(2), Client::Bios), (mac(1), Client::Other)],
            &[],
            now_s - 99,
        )
        .unwrap();
        record(&path, vec![(mac(3), Client::Other)], &[], now_s - 98).unwrap();
        assert_eq!(listed(), [(mac(3), Client::Uefi), (mac(1), Client::Other)]);
        let flood = (100..100 + MACHINES_MAX).map(|number| (mac(number), Client::Other)).collect();
        record(&path, flood, &inventory.nodes, now_s).unwrap();
        let after = listed();
        assert_eq!((after.len(), &after[0].0), (MACHINES_MAX, &mac(3)));
        forget(&site).unwrap();
        assert!(listed().is_empty());
    }
}
