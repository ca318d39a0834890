//! The `[[network]]` entries of `machines.toml`.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use files::names::plain_name;
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

/// The network of a VM that names none.
pub const DEFAULT: &str = "default";
/// The network of a lab that names none.
pub const LAB: &str = "lab";
/// In place of a network's name: no card at all.
pub const NONE: &str = "none";
/// Begins the name of every device that the agents make.
pub const DEVICE_PREFIX: &str = "by-";
/// The bytes that VXLAN adds to a packet.
const VXLAN_OVERHEAD: u16 = 50;

/// A network. `docs/admin/vms.md` describes each key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Network {
    /// The name by which VMs ask for it.
    pub name: String,
    /// A bridge that the administrator has made on each host.
    pub bridge: Option<String>,
    /// The VXLAN identifier of a network that the agents make.
    pub vxlan: Option<u32>,
    /// Its addresses.
    pub subnet: Ipv4Net,
    pool: Option<[Ipv4Addr; 2]>,
    /// The guests' default route.
    pub gateway: Option<Ipv4Addr>,
    /// The guests' name servers.
    pub dns: Vec<Ipv4Addr>,
    mtu: Option<u16>,
    /// Guests cannot reach each other.
    pub isolated: bool,
    /// Guests may send only from their own addresses.
    pub check_addresses: bool,
    /// Guests on a VXLAN may open connections to the hosts, and the hosts may route for them.
    pub host_access: bool,
    /// The hosts that join a VXLAN even if they run none of its VMs.
    pub hosts: Vec<String>,
    /// The access lists that may use it. Empty means all users.
    pub user_lists: Vec<String>,
    /// Each host lets its guests on a VXLAN out through `gateway`, with its own address as the source.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub nat: bool,
    /// Guests on a bridge get their settings from the site's DHCP server. The network then has no subnet or pool.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dhcp: bool,
}

impl Default for Network {
    fn default() -> Self {
        Network {
            name: String::new(),
            bridge: None,
            vxlan: None,
            subnet: Ipv4Net::default(),
            pool: None,
            gateway: None,
            dns: Vec::new(),
            mtu: None,
            isolated: false,
            check_addresses: true,
            host_access: false,
            hosts: vec!["*".into()],
            user_lists: Vec::new(),
            nat: false,
            dhcp: false,
        }
    }
}

impl Network {
    fn builtins() -> [Network; 2] {
        [(DEFAULT, 200, false), (LAB, 201, true)].map(|(name, number, isolated)| Network {
            name: name.into(),
            vxlan: Some(4000 + u32::from(number)),
            subnet: Ipv4Net::new_assert(Ipv4Addr::new(10, number, 0, 0), 16),
            isolated,
            ..Network::default()
        })
    }

    /// The addresses for guests. By default the last quarter of the subnet is left to the hosts.
    pub fn pool(&self) -> RangeInclusive<Ipv4Addr> {
        let (first, last) = (self.subnet.network().to_bits(), self.subnet.broadcast().to_bits());
        let default = || [first + 2, last - (last - first).div_ceil(4)].map(Ipv4Addr::from_bits);
        let [first, last] = self.pool.unwrap_or_else(default);
        first..=last
    }

    /// The configured MTU, or else 1500 less the overhead of a VXLAN.
    pub fn mtu(&self) -> u16 {
        self.mtu.unwrap_or(if self.vxlan.is_some() { 1500 - VXLAN_OVERHEAD } else { 1500 })
    }

    /// The same network between hosts with IPv6, whose larger header leaves a VXLAN less room.
    #[must_use]
    pub fn over_ipv6(&self) -> Network {
        const LARGER_BY: u16 = 20;
        Network { mtu: self.mtu.or(self.vxlan.map(|_| self.mtu() - LARGER_BY)), ..self.clone() }
    }

    fn check(&self) -> Result<(), String> {
        if !plain_name(&self.name) || self.name == NONE {
            return Err("it needs a name of letters, digits, \".\", \"_\" and \"-\", other than none".into());
        }
        match (&self.bridge, self.vxlan) {
            (Some(bridge), None) if !plain_name(bridge) || bridge.len() > 15 => {
                return Err(format!("{bridge:?} cannot be the name of a bridge"));
            }
            (Some(_), None) if self.nat => {
                return Err("nat needs a vxlan; your own router serves a bridge".into());
            }
            (None, Some(_)) if self.dhcp => return Err("dhcp needs a bridge to the site's network".into()),
            (Some(_), None) if self.pool.is_none() && !self.dhcp => {
                return Err("a network on a bridge needs a pool, or dhcp = true".into());
            }
            (Some(_), None) | (None, Some(1..0x100_0000)) => {}
            _ => return Err("give either bridge, or vxlan with a number from 1 to 16777215".into()),
        }
        if !(576..=9000).contains(&self.mtu()) {
            return Err("mtu must be from 576 to 9000".into());
        }
        if self.dhcp { self.check_dhcp() } else { self.check_subnet() }
    }

    fn check_subnet(&self) -> Result<(), String> {
        if !(8..=29).contains(&self.subnet.prefix_len()) {
            return Err("it needs a subnet with a prefix length from 8 to 29, such as \"10.9.0.0/24\"".into());
        }
        let pool = self.pool();
        let is_usable =
            |address: &&Ipv4Addr| self.subnet.network() < **address && **address < self.subnet.broadcast();
        if let Some(address) =
            [pool.start(), pool.end()].into_iter().chain(&self.gateway).find(|a| !is_usable(a))
        {
            return Err(format!("{address} is not a host address of {}", self.subnet));
        }
        if pool.is_empty() {
            return Err("its pool ends before it begins".into());
        }
        Ok(())
    }

    fn check_dhcp(&self) -> Result<(), String> {
        let keys = [
            ("subnet", self.subnet != Ipv4Net::default()),
            ("pool", self.pool.is_some()),
            ("gateway", self.gateway.is_some()),
            ("dns", !self.dns.is_empty()),
            ("isolated", self.isolated),
        ];
        match keys.into_iter().find(|(_, is_given)| *is_given) {
            Some((key, _)) => {
                Err(format!("{key} does not go with dhcp, because the site's server chooses the addresses"))
            }
            None => Ok(()),
        }
    }

    /// Guests' MAC addresses follow from their IP addresses, so no two pools may overlap.
    fn clashes_with(&self, other: &Network) -> Option<&'static str> {
        if self.dhcp || other.dhcp {
            return (self.name == other.name).then_some("name");
        }
        let (ours, theirs) = (self.pool(), other.pool());
        let subnets_overlap = self.subnet.contains(&other.subnet) || other.subnet.contains(&self.subnet);
        [
            (self.name == other.name, "name"),
            (self.vxlan.is_some() && self.vxlan == other.vxlan, "vxlan"),
            (self.vxlan.or(other.vxlan).is_some() && subnets_overlap, "subnet"),
            (ours.start() <= theirs.end() && theirs.start() <= ours.end(), "pool"),
        ]
        .into_iter()
        .find_map(|(clashes, key)| clashes.then_some(key))
    }
}

/// Adds the built-in networks that are not redefined, and checks all.
pub(super) fn complete(networks: &mut Vec<Network>) -> Result<(), String> {
    for builtin in Network::builtins() {
        if !networks.iter().any(|network| network.name == builtin.name) {
            networks.push(builtin);
        }
    }
    for network in networks.iter_mut().filter(|network| network.nat) {
        network.gateway = network.gateway.or(network.subnet.hosts().next());
    }
    for (index, network) in networks.iter().enumerate() {
        network.check().map_err(|why| format!("network {}: {why}", network.name))?;
        if let Some((other, key)) = networks[..index].iter().find_map(|o| Some((o, network.clashes_with(o)?)))
        {
            return Err(format!("the networks {} and {} overlap in their {key}", other.name, network.name));
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use crate::config::testing::parse;

    #[test]
    fn mistakes_are_named() {
        for (keys, said) in [
            ("subnet = '10.9.0.0/24'", "either bridge"),
            ("vxlan = 9", "needs a subnet"),
            ("vxlan = 9\nnat = true", "needs a subnet"),
            ("vxlan = 9\ndhcp = true", "dhcp needs a bridge"),
            ("bridge = 'br0'\nnat = true", "nat needs a vxlan"),
            ("bridge = 'br0'\ndhcp = true\nsubnet = '10.9.0.0/24'", "subnet does not go with dhcp"),
            ("bridge = 'br0'\ndhcp = true\nisolated = true", "isolated does not go with dhcp"),
            ("bridge = 'br0'\nsubnet = '10.9.0.0/24'", "needs a pool"),
            ("vxlan = 9\nsubnet = '10.9.0.0/24'\npool = ['10.9.0.5', '10.9.0.255']", "10.9.0.255 is not"),
            ("vxlan = 9\nsubnet = '10.9.0.0/24'\npool = ['10.9.0.5', '10.9.0.4']", "ends before"),
            ("vxlan = 9\nsubnet = '10.200.7.0/24'", "n and default overlap in their subnet"),
            ("vxlan = 4201\nsubnet = '10.9.0.0/24'", "n and lab overlap in their vxlan"),
            ("vxlan = 9\nsubnet = '10.9.0.0/24'\nuser_lists = ['x']", "no access list"),
        ] {
            let error = parse(&[("machines.toml", &format!("[[network]]\nname = 'n'\n{keys}"))]).unwrap_err();
            assert!(error.to_string().contains(said), "{keys}: {error}");
        }
    }

    #[test]
    fn the_default_pool_leaves_a_quarter_to_the_hosts() {
        let pool = parse(&[]).unwrap().machines.network("default").unwrap().pool();
        assert_eq!(format!("{pool:?}"), "10.200.0.2..=10.200.191.255");
    }
}
