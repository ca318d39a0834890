//! A VM's network card.

use std::net::Ipv4Addr;

use plan::config::networks::Network;
use serde::Deserialize;
use serde::Serialize;

/// The first two bytes of every guest's MAC address. The other four are its card's `address`.
pub(crate) const MAC_PREFIX: u16 = 0x02b7;

/// A network card of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Card {
    /// The settings of its network.
    pub network: Network,
    /// The guest's IP address. With DHCP it is a unique number, which serves only for the MAC address.
    pub address: Ipv4Addr,
}

impl Card {
    /// The guest's IP address, unless the site's DHCP server chooses it.
    pub fn ip(&self) -> Option<Ipv4Addr> {
        (!self.network.dhcp).then_some(self.address)
    }

    pub(crate) fn mac(&self) -> String {
        let ([x, y], [a, b, c, d]) = (MAC_PREFIX.to_be_bytes(), self.address.octets());
        format!("{x:02x}:{y:02x}:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
    }

    /// Its address with the prefix length.
    pub(crate) fn cidr(&self) -> String {
        format!("{}/{}", self.address, self.network.subnet.prefix_len())
    }
}
