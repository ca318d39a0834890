//! This machine's IPv4 addresses.

use anyhow::{Context, Result};
use ipnet::Ipv4Net;

/// Each address with its prefix length and the name of its interface.
pub fn addresses() -> Result<Vec<(String, Ipv4Net)>> {
    let all = nix::ifaddrs::getifaddrs().context("cannot list the network interfaces")?;
    let of = |entry: nix::ifaddrs::InterfaceAddress| {
        let (address, mask) = (entry.address?.as_sockaddr_in()?.ip(), entry.netmask?.as_sockaddr_in()?.ip());
        Some((entry.interface_name, Ipv4Net::with_netmask(address, mask).ok()?))
    };
    Ok(all.filter_map(of).collect())
}
