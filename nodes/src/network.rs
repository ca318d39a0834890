//! This machine's IPv4 addresses.

use std::net::Ipv4Addr;

use anyhow::{Context, Result};
use ipnet::Ipv4Net;

use crate::values::Mac;

/// Each address with its prefix length and the name of its interface.
pub fn addresses() -> Result<Vec<(String, Ipv4Net)>> {
    let all = nix::ifaddrs::getifaddrs().context("cannot list the network interfaces")?;
    let of = |entry: nix::ifaddrs::InterfaceAddress| {
        let (address, mask) = (entry.address?.as_sockaddr_in()?.ip(), entry.netmask?.as_sockaddr_in()?.ip());
        Some((entry.interface_name, Ipv4Net::with_netmask(address, mask).ok()?))
    };
    Ok(all.filter_map(of).collect())
}

/// The MAC address of the interface that has an address.
///
/// # Errors
/// No Ethernet interface has the address.
pub fn mac_of(address: Ipv4Addr) -> Result<Mac> {
    let own = addresses()?.into_iter().find(|(_, net)| net.addr() == address);
    let (label, _) = own.with_context(|| format!("no interface has the address {address}"))?;
    // An alias has a label such as `eth0:1`.
    let name = label.split(':').next().unwrap_or_default();
    let all = nix::ifaddrs::getifaddrs().context("cannot list the network interfaces")?;
    let links = all.filter(|entry| entry.interface_name == name);
    let mut links = links.filter_map(|entry| entry.address?.as_link_addr().copied());
    let link = links.find(|link| link.halen() == 6).with_context(|| format!("{name} has no MAC address"))?;
    link.to_string().parse()
}
