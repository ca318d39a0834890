//! The subnets on which boot servers have run, so that commands can warn of a mistyped address.

use std::net::IpAddr;

use anyhow::{Context, Result};
use ipnet::Ipv4Net;

use crate::inventory::Node;
use crate::{Site, records};

/// Whether a machine in the subnet can have this address.
pub(crate) fn has_host(subnet: Ipv4Net, address: IpAddr) -> bool {
    let IpAddr::V4(address) = address else { return false };
    subnet.contains(&address) && ![subnet.network(), subnet.broadcast()].contains(&address)
}

/// Records that a boot server answers on a subnet.
pub(crate) fn record(site: &Site, subnet: Ipv4Net) -> Result<()> {
    let path = site.subnets().join(subnet.network().to_string());
    Ok(files::publish(&path, format!("{}\n", subnet.trunc()).as_bytes(), 0o644)?)
}

/// A warning for each node that is outside all recorded subnets. Before the first boot server has run, there are none.
///
/// # Errors
/// A record cannot be read.
pub fn warnings(site: &Site, nodes: &[Node]) -> Result<Vec<String>> {
    let load = |name: &String| {
        let path = site.subnets().join(name);
        records::text(&path)?.trim().parse().with_context(|| format!("{} holds no subnet", path.display()))
    };
    let subnets = records::names(&site.subnets())?.iter().map(load).collect::<Result<Vec<Ipv4Net>>>()?;
    if subnets.is_empty() {
        return Ok(Vec::new());
    }
    let list = subnets.iter().map(Ipv4Net::to_string).collect::<Vec<_>>().join(" or ");
    let outside = nodes.iter().filter(|node| !subnets.iter().any(|subnet| has_host(*subnet, node.address)));
    let warning = |Node { name, address, .. }: &Node| {
        format!("no boot server answers {name}: {address} is not a host address in {list}")
    };
    Ok(outside.map(warning).collect())
}
