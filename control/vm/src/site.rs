//! The addresses of the machines around the VMs, which `addresses` gives to no card.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant, SystemTime};

use files::layout::Layout;
use files::{At, Result, disk, text_file};
use serde::Deserialize;

use crate::card::Card;

/// A node's file that is edited in place does not change its directory, so all are read again after this long.
const NODES_READ_EVERY: Duration = Duration::from_secs(60);
/// The numbers of DHCP cards lie in 240.0.0.0/4, which no network uses.
const DHCP_NUMBERS: u32 = 0xf000_0000;

/// What an allocation must know of the machines around the VMs.
#[derive(Debug, Default)]
pub struct Site {
    /// The cluster's ID.
    pub(crate) cluster: String,
    /// The addresses of the listed nodes and their management controllers.
    nodes: BTreeSet<IpAddr>,
    /// The addresses that the agents report.
    hosts: BTreeSet<IpAddr>,
    /// The floating addresses of the services.
    pub floating: BTreeSet<Ipv4Addr>,
    /// When the nodes were read, and the modification time of their directory then.
    read: Option<(Instant, Option<SystemTime>)>,
}

/// The addresses in a node's file, which the crate `nodes` owns.
#[derive(Deserialize)]
struct Node {
    address: IpAddr,
    bmc: Option<String>,
}

impl Site {
    /// Takes the hosts' addresses, and reads those of the nodes if they may have changed.
    pub fn refresh(&mut self, layout: &Layout, hosts: impl Iterator<Item = IpAddr>) -> Result<()> {
        self.hosts = hosts.collect();
        let dir = layout.root().join("nodes");
        let modified = disk::optional(dir.metadata().and_then(|found| found.modified()).at("stat", &dir))?;
        if self.read.is_some_and(|(at, then)| then == modified && at.elapsed() < NODES_READ_EVERY) {
            return Ok(());
        }
        let (names, mut nodes) = (disk::optional(disk::names(&dir))?.unwrap_or_default(), BTreeSet::new());
        for path in names.iter().filter(|name| name.ends_with(".toml")).map(|name| dir.join(name)) {
            match text_file::read(&path).and_then(|text| text_file::parse(&text, &path)) {
                Ok(Node { address, bmc }) => {
                    nodes.insert(address);
                    nodes.extend(bmc.and_then(|bmc| bmc.parse::<IpAddr>().ok()));
                }
                Err(error) if error.is_outage() => return Err(error),
                // The inventory ignores such a node too, and `node list` says so.
                Err(error) => tracing::debug!(%error, "a node's address is unknown"),
            }
        }
        (self.cluster, self.nodes, self.read) =
            (layout.cluster_id()?, nodes, Some((Instant::now(), modified)));
        Ok(())
    }

    /// Whether a machine other than the VM with the cards `own` has this address. A guest can run an agent itself.
    pub(crate) fn has(&self, address: Ipv4Addr, own: &[Card]) -> bool {
        self.nodes.contains(&address.into())
            || self.floating.contains(&address)
            || (self.hosts.contains(&address.into()) && own.iter().all(|card| card.address != address))
    }

    /// Whether VXLANs run over IPv6.
    pub(crate) fn has_ipv6(&self) -> bool {
        self.hosts.iter().any(IpAddr::is_ipv6)
    }

    /// The numbers that a DHCP card tries in turn.
    pub(crate) fn dhcp_numbers(
        &self,
        uid: u32,
        vm: &str,
        card: usize,
    ) -> impl Iterator<Item = Ipv4Addr> + use<> {
        let hash = blake3::hash(format!("{} {uid} {vm} {card}", self.cluster).as_bytes());
        let first = hash.as_bytes()[..4].iter().fold(0u32, |number, byte| (number << 8) | u32::from(*byte));
        (0..u32::MAX).map(move |step| Ipv4Addr::from_bits(first.wrapping_add(step) | DHCP_NUMBERS))
    }
}
