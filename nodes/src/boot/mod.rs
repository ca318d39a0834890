//! The boot server: dnsmasq for DHCP, DNS and TFTP, and an HTTP server for iPXE and the installer.
//!
//! It keeps nothing in memory that is not in the control directory, so it can move with a floating address.

mod answers;
mod disks;
mod dnsmasq;
mod http;
pub(crate) mod protocol;
pub(crate) mod settings;
pub mod unknown;

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use files::watch::{Interest, Watch};
use files::{Stop, WarnOnce};
use ipnet::Ipv4Net;
use parking_lot::RwLock;

use crate::inventory::{Inventory, Node};
use crate::{Site, Storage, network, subnets};
use dnsmasq::Dnsmasq;

/// How to run a boot server.
#[derive(Debug, Clone)]
pub struct Config {
    /// The only interface on which it answers.
    pub interface: String,
    /// One of that interface's addresses, if not the first.
    pub address: Option<Ipv4Addr>,
    /// The port of the HTTP server.
    pub port: u16,
    /// The nodes' default route, if not this server.
    pub gateway: Option<Ipv4Addr>,
    /// The directory with iPXE's `undionly.kpxe` and `snponly.efi`.
    pub ipxe: PathBuf,
    /// A further configuration file for dnsmasq.
    pub dnsmasq_config: Option<PathBuf>,
}

/// The network that a server boots.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Subnet {
    /// The server's address, with the prefix length.
    own: Ipv4Net,
    port: u16,
    gateway: Ipv4Addr,
}

impl Subnet {
    fn find(config: &Config) -> Result<Subnet> {
        let Config { interface, address, port, .. } = config;
        let is_plain = interface.chars().all(|char| char.is_ascii_alphanumeric() || "._-".contains(char));
        ensure!(is_plain, "{interface:?} is not the name of an interface");
        let is_wanted = |(name, own): &(String, Ipv4Net)| {
            name == interface && address.is_none_or(|address| address == own.addr())
        };
        let (_, own) = network::addresses()?.into_iter().find(is_wanted).with_context(|| match address {
            Some(address) => format!("the interface {interface} does not have the address {address}"),
            None => format!("there is no interface {interface} with an IPv4 address"),
        })?;
        let gateway = config.gateway.unwrap_or(own.addr());
        ensure!(own.contains(&gateway), "the gateway {gateway} is not in {}", own.trunc());
        Ok(Subnet { own, port: *port, gateway })
    }

    fn server(&self) -> SocketAddrV4 {
        SocketAddrV4::new(self.own.addr(), self.port)
    }

    /// Whether a node gets its address from this server.
    fn serves(&self, node: &Node) -> bool {
        subnets::has_host(self.own, node.address)
    }

    fn address_of(&self, node: &Node) -> Result<Ipv4Net> {
        let IpAddr::V4(address) = node.address else { anyhow::bail!("a network boot needs an IPv4 address") };
        Ok(Ipv4Net::new(address, self.own.prefix_len())?)
    }
}

/// What the HTTP server's requests share.
struct Shared {
    site: Site,
    storage: Box<dyn Storage>,
    subnet: Subnet,
    /// The nodes that dnsmasq was last given.
    nodes: RwLock<Arc<Vec<Node>>>,
}

impl Shared {
    fn nodes(&self) -> Arc<Vec<Node>> {
        self.nodes.read().clone()
    }

    /// Reads the inventory, and logs each of its mistakes once.
    fn reload(&self, logged: &mut Vec<String>) -> Result<Arc<Vec<Node>>> {
        let Inventory { nodes, mut mistakes } = Inventory::load(&self.site)?;
        let outside = nodes.iter().filter(|node| !self.subnet.serves(node));
        mistakes
            .extend(outside.map(|node| {
                format!("{} is not a host address in {}", node.address, self.subnet.own.trunc())
            }));
        mistakes
            .iter()
            .filter(|mistake| !logged.contains(mistake))
            .for_each(|mistake| tracing::warn!(mistake, "not served"));
        *logged = mistakes;
        *self.nodes.write() = Arc::new(nodes);
        Ok(self.nodes())
    }
}

/// Serves until `stop` is set. `ready` is called with the HTTP server's address when nodes can boot.
///
/// # Errors
/// The interface has no address, a port is taken, or dnsmasq is missing or ends.
pub fn run(
    site: Site,
    storage: Box<dyn Storage>,
    config: &Config,
    stop: &Stop,
    ready: impl FnOnce(SocketAddrV4),
) -> Result<()> {
    let (mut watch, mut logged) = (Watch::new(stop.clone()), Vec::new());
    watch.add(&site.nodes(), (), Interest::Everything);
    let shared = Arc::new(Shared { site, storage, subnet: Subnet::find(config)?, nodes: RwLock::default() });
    let nodes = shared.reload(&mut logged)?;
    let _http = http::serve(&shared)?;
    let mut dnsmasq = Dnsmasq::start(config, shared.subnet, &nodes)?;
    subnets::record(&shared.site, shared.subnet.own)?;
    // Nodes boot without the list of unknown machines, so none of its failures stops the server.
    let listener = unknown::Listener::open(&shared.site, &config.interface, shared.subnet.own.network())
        .inspect_err(|error| tracing::warn!(error = format!("{error:#}"), "unknown machines are not listed"))
        .ok();
    let mut unrecorded = WarnOnce::default();
    ready(shared.subnet.server());
    while !stop.is_set() {
        dnsmasq.check()?;
        if let Some(Err(error)) = listener.as_ref().map(|listener| listener.record_requests(&shared.nodes()))
        {
            unrecorded.warn("cannot record an unknown machine", &format!("{error:#}"));
        }
        if watch.wait(Duration::from_secs(1), &[]).touches(&()) {
            match shared.reload(&mut logged) {
                Ok(nodes) => dnsmasq.update(&nodes)?,
                Err(error) => tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot read the nodes; serving the old ones"
                ),
            }
        }
    }
    Ok(())
}
