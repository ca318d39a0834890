//! The address and transport of a service.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::id::ParseIdError;

/// An address with its transport, written `quic://127.0.0.1:7000`, `tls://[::1]:7000` or
/// `memory://7`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Endpoint {
    /// QUIC, for sessions, metadata, heartbeats and distant nodes.
    Quic(SocketAddr),
    /// TLS over TCP, for bulk data within the cluster.
    Tls(SocketAddr),
    /// A number in a [`MemoryHub`](crate::net::MemoryHub), within one process.
    Memory(u64),
}

impl Endpoint {
    /// The network address, if it has one.
    pub fn address(&self) -> Option<SocketAddr> {
        match *self {
            Endpoint::Quic(address) | Endpoint::Tls(address) => Some(address),
            Endpoint::Memory(_) => None,
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Endpoint::Quic(address) => write!(f, "quic://{address}"),
            Endpoint::Tls(address) => write!(f, "tls://{address}"),
            Endpoint::Memory(number) => write!(f, "memory://{number}"),
        }
    }
}

impl FromStr for Endpoint {
    type Err = ParseIdError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = match text.split_once("://") {
            Some(("quic", address)) => address.parse().ok().map(Endpoint::Quic),
            Some(("tls", address)) => address.parse().ok().map(Endpoint::Tls),
            Some(("memory", number)) => number.parse().ok().map(Endpoint::Memory),
            _ => None,
        };
        parsed.ok_or_else(|| ParseIdError {
            text: text.to_owned(),
            what: "endpoint like quic://127.0.0.1:7000",
        })
    }
}

/// Where a peer is if it has moved along with this host from one subnet to another, and both have kept their host numbers.
/// It is only an address to try.
pub fn moved_along(peer: SocketAddr, from: IpAddr, to: IpAddr) -> Option<SocketAddr> {
    let address = match (peer.ip(), from, to) {
        (IpAddr::V4(peer), IpAddr::V4(from), IpAddr::V4(to)) if from.octets()[3] == to.octets()[3] => {
            Ipv4Addr::from_bits(peer.to_bits().wrapping_sub(from.to_bits()).wrapping_add(to.to_bits())).into()
        }
        (IpAddr::V6(peer), IpAddr::V6(from), IpAddr::V6(to))
            if from.segments()[4..] == to.segments()[4..] =>
        {
            Ipv6Addr::from_bits(peer.to_bits().wrapping_sub(from.to_bits()).wrapping_add(to.to_bits())).into()
        }
        _ => return None,
    };
    (from != to).then_some(SocketAddr::new(address, peer.port()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used)]
mod tests {
    use super::*;

    #[test]
    fn peers_move_along_only_if_the_host_number_stays() {
        let moved = |peer: &str, from: &str, to: &str| {
            let [from, to] = [from, to].map(|address| address.parse().unwrap());
            moved_along(peer.parse().unwrap(), from, to).map(|address| address.to_string())
        };
        assert_eq!(moved("10.7.1.3:7000", "10.7.0.2", "10.9.4.2").as_deref(), Some("10.9.5.3:7000"));
        assert_eq!(moved("[fd00:7::3]:7000", "fd00:7::2", "fd00:9::2").as_deref(), Some("[fd00:9::3]:7000"));
        assert_eq!(moved("10.7.0.3:7000", "10.7.0.2", "10.7.0.22"), None);
        assert_eq!(moved("10.7.0.3:7000", "10.7.0.2", "fd00:9::2"), None);
    }

    /// The error for an invalid text quotes it.
    #[test]
    fn endpoints_round_trip_as_text() {
        for text in ["quic://127.0.0.1:7000", "tls://[::1]:7000", "memory://7"] {
            assert_eq!(text.parse::<Endpoint>().unwrap().to_string(), text);
        }
        for text in ["127.0.0.1:7000", "quic://host:1", "memory://x", "http://127.0.0.1:1"] {
            let wrong = text.parse::<Endpoint>().unwrap_err();
            assert!(wrong.to_string().contains(text), "{wrong}");
        }
    }
}
