//! This machine's network interfaces.

use std::net::IpAddr;

use anyhow::{Context, Result};
use ipnet::Ipv4Net;
use nix::ifaddrs::{InterfaceAddress, InterfaceAddressIterator};

use crate::values::Mac;

/// An address of this machine.
#[derive(Debug, Clone)]
pub struct Card {
    /// The name of its interface.
    pub name: String,
    /// The address.
    pub address: IpAddr,
    /// The interface's MAC address, if it is an Ethernet interface.
    pub mac: Option<Mac>,
}

fn interfaces() -> Result<InterfaceAddressIterator> {
    nix::ifaddrs::getifaddrs().context("cannot list the network interfaces")
}

/// Each IPv4 address with its prefix length and the name of its interface.
pub(crate) fn addresses() -> Result<Vec<(String, Ipv4Net)>> {
    let of = |entry: InterfaceAddress| {
        let (address, mask) = (entry.address?.as_sockaddr_in()?.ip(), entry.netmask?.as_sockaddr_in()?.ip());
        Some((entry.interface_name, Ipv4Net::with_netmask(address, mask).ok()?))
    };
    Ok(interfaces()?.filter_map(of).collect())
}

/// The addresses of both families.
///
/// # Errors
/// The interfaces cannot be listed.
pub fn cards() -> Result<Vec<Card>> {
    let all = Vec::from_iter(interfaces()?);
    let mac_of = |name: &str| {
        let mut links = all.iter().filter(|entry| entry.interface_name == name);
        let link = links
            .find_map(|entry| entry.address?.as_link_addr().copied().filter(|link| link.halen() == 6))?;
        link.to_string().parse().ok()
    };
    let card = |entry: &InterfaceAddress| {
        let socket = entry.address?;
        let ipv4 = socket.as_sockaddr_in().map(|socket| socket.ip().into());
        let address = ipv4.or(socket.as_sockaddr_in6().map(|socket| socket.ip().into()))?;
        // An alias has a label such as `eth0:1`.
        let name = entry.interface_name.split(':').next()?;
        Some(Card { name: name.to_owned(), address, mac: mac_of(name) })
    };
    Ok(all.iter().filter_map(card).collect())
}

/// The MAC address of the interface that has an address.
///
/// # Errors
/// No Ethernet interface has the address.
pub fn mac_of(address: IpAddr) -> Result<Mac> {
    let own = cards()?.into_iter().find(|card| card.address == address);
    let Card { name, mac, .. } = own.with_context(|| format!("no interface has the address {address}"))?;
    mac.with_context(|| format!("{name} has no MAC address"))
}
