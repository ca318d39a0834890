//! The floating address.
//!
//! Three rules keep it on one reachable host:
//! 1. The holder removes it as soon as its lock is in doubt.
//! 2. It has a short lifetime that the holder renews, so the kernel removes it if the holder hangs or is killed.
//! 3. The next holder adds it only when no other host answers an ARP probe for it.
//!
//! It is set through netlink. Starting `ip` could wait for a mount that hangs.

use std::fmt;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use files::{Stop, WarnOnce};
use ha::held::Tenure;
use netlink_packet_core::{
    Emitable, NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressCacheInfo, AddressMessage};
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::LinkAddr;
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use serde::Deserialize;

use crate::arp::Arp;

/// The address's `valid_lft`, in seconds.
const LIFETIME_S: u32 = 3;
const RENEW_EVERY: Duration = Duration::from_millis(500);
/// How often the holder checks whether its lock is in doubt.
const POLL_EVERY: Duration = Duration::from_millis(50);
/// So many renewals after the start send a gratuitous ARP, and one in [`ANNOUNCE_ONE_IN`] afterwards.
const FIRST_ANNOUNCEMENTS: u64 = 5;
const ANNOUNCE_ONE_IN: u64 = 60;
/// How long the address may stay on its previous host: its lifetime and the kernel's delay in removing it.
const FREE_WITHIN: Duration = Duration::from_secs(LIFETIME_S as u64 + 3);

/// An IPv4 address with its prefix length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Cidr {
    pub ip: Ipv4Addr,
    prefix: u8,
}

impl TryFrom<String> for Cidr {
    type Error = String;

    fn try_from(text: String) -> Result<Cidr, String> {
        let parsed =
            text.split_once('/').and_then(|(ip, prefix)| Some((ip.parse().ok()?, prefix.parse().ok()?)));
        let Some((ip, prefix @ 1..=32)): Option<(Ipv4Addr, u8)> = parsed else {
            return Err(format!(
                "{text:?} is not an IPv4 address with a prefix length, such as \"192.0.2.10/24\""
            ));
        };
        let host_mask = u32::MAX.checked_shr(prefix.into()).unwrap_or(0);
        let is_reserved = prefix < 31 && [0, host_mask].contains(&(ip.to_bits() & host_mask));
        if is_reserved || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || ip.is_broadcast() {
            return Err(format!("{text} cannot be a host's address"));
        }
        Ok(Cidr { ip, prefix })
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.ip, self.prefix)
    }
}

/// An IPv4 address that this host has.
struct Assigned {
    interface: String,
    ip: Ipv4Addr,
    mask: Ipv4Addr,
}

/// In the kernel's order: by interface, with the primary address first.
fn assigned() -> io::Result<Vec<Assigned>> {
    let all = getifaddrs()?.filter_map(|entry| {
        let (ip, mask) = (entry.address?.as_sockaddr_in()?.ip(), entry.netmask?.as_sockaddr_in()?.ip());
        // An alias such as eth0:1 is a label on its interface.
        Some(Assigned { interface: entry.interface_name.split(':').next()?.to_owned(), ip, mask })
    });
    Ok(all.collect())
}

/// This host's address for the member list: the first one on `interface`, or on any interface but the loopback.
pub(crate) fn own(interface: Option<&str>) -> io::Result<Ipv4Addr> {
    let fits =
        |address: &Assigned| interface.map_or(!address.ip.is_loopback(), |name| address.interface == name);
    match assigned()?.into_iter().find(fits) {
        Some(address) => Ok(address.ip),
        None => Ok(Ipv4Addr::LOCALHOST),
    }
}

/// The named interface, or the one whose network contains the address.
fn link_for(address: Cidr, interface: Option<&str>) -> io::Result<LinkAddr> {
    let by_network = assigned()?.into_iter().find(|own| own.ip & own.mask == address.ip & own.mask);
    let name = interface.or(by_network.as_ref().map(|own| own.interface.as_str()));
    let name = name.ok_or_else(|| io::Error::other("no interface is in its network: set `interface`"))?;
    let mut entries = getifaddrs()?.filter(|entry| entry.interface_name == name);
    let link = entries.find_map(|entry| entry.address?.as_link_addr().copied());
    link.ok_or_else(|| io::Error::other(format!("there is no interface {name:?}")))
}

/// An address on one interface.
struct Placement {
    address: Cidr,
    link: LinkAddr,
    arp: Arp,
}

impl Placement {
    fn message(&self) -> AddressMessage {
        let mut message = AddressMessage::default();
        message.header.family = netlink_packet_route::AddressFamily::Inet;
        message.header.prefix_len = self.address.prefix;
        message.header.index = self.link.ifindex() as u32;
        message.attributes.push(AddressAttribute::Local(self.address.ip.into()));
        message
    }

    /// Adds the address, or renews its lifetime.
    fn renew(&self) -> io::Result<()> {
        let mut message = self.message();
        let mut lifetime = AddressCacheInfo::default();
        (lifetime.ifa_valid, lifetime.ifa_preferred) = (LIFETIME_S, LIFETIME_S);
        message.attributes.push(AddressAttribute::CacheInfo(lifetime));
        ask_kernel(RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)
    }

    fn remove(&self) -> io::Result<()> {
        match ask_kernel(RouteNetlinkMessage::DelAddress(self.message()), 0) {
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => Ok(()),
            other => other,
        }
    }

    /// Describes the current user of the address.
    fn user(&self) -> io::Result<Option<String>> {
        if let Some(own) = assigned()?.into_iter().find(|own| own.ip == self.address.ip) {
            return Ok(Some(format!("{} on this host", own.interface)));
        }
        Ok(self.arp.probe(self.address.ip)?.map(|mac| format!("the host with the hardware address {mac}")))
    }

    fn wait_until_free(&self) -> io::Result<()> {
        let begun = Instant::now();
        while let Some(user) = self.user()? {
            if begun.elapsed() > FREE_WITHIN {
                return Err(io::Error::other(format!("it is in use by {user}")));
            }
            std::thread::sleep(POLL_EVERY);
        }
        Ok(())
    }

    /// Renews the address until `done` is set or the lock is in doubt, and then removes it.
    fn keep(&self, tenure: &Tenure, done: &Stop) {
        let (mut warn_once, mut renewals, mut due) = (WarnOnce::default(), 0, Instant::now());
        while tenure.lasts(Duration::ZERO) && !done.is_set() {
            if Instant::now() >= due {
                let announces = renewals < FIRST_ANNOUNCEMENTS || renewals % ANNOUNCE_ONE_IN == 0;
                match self
                    .renew()
                    .and_then(|()| if announces { self.arp.announce(self.address.ip) } else { Ok(()) })
                {
                    Ok(()) => warn_once.clear(),
                    Err(error) => warn_once.warn("cannot renew the floating address", &error),
                }
                (renewals, due) = (renewals + 1, Instant::now() + RENEW_EVERY);
            }
            done.wait(POLL_EVERY);
        }
        if let Err(error) = self.remove() {
            tracing::warn!(address = %self.address, %error, "cannot remove the floating address: it expires by itself");
        }
    }
}

fn ask_kernel(message: RouteNetlinkMessage, flags: u16) -> io::Result<()> {
    let mut request = NetlinkMessage::from(message);
    request.header.flags = NLM_F_REQUEST | NLM_F_ACK | flags;
    let mut bytes = Vec::new();
    request.emit(&mut bytes).map_err(io::Error::other)?;
    // Protocol 0 is NETLINK_ROUTE, and a socket that is not connected sends to the kernel.
    let socket =
        rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    rustix::io::write(&socket, &bytes)?;
    let mut reply = [0; 1024];
    let len = rustix::io::read(&socket, &mut reply)?;
    match NetlinkMessage::<RouteNetlinkMessage>::deserialize(&reply[..len]).map_err(io::Error::other)?.payload
    {
        NetlinkPayload::Error(error) if !error.is_ack() => Err(error.to_io()),
        _ => Ok(()),
    }
}

/// A floating address that this host has. Dropping it removes the address.
#[derive(Debug)]
pub(crate) struct Floating {
    done: Stop,
    keeper: Option<JoinHandle<()>>,
}

impl Floating {
    /// Adds the address when its previous host has given it up.
    pub fn take(address: Cidr, interface: Option<&str>, tenure: &Arc<Tenure>) -> io::Result<Floating> {
        let link = link_for(address, interface)?;
        let placement = Placement { address, link, arp: Arp::open(&link)? };
        placement.wait_until_free()?;
        if !tenure.lasts(Duration::ZERO) {
            return Err(io::Error::other("the lock has ended"));
        }
        placement.renew()?;
        let (done, tenure) = (Stop::new(), tenure.clone());
        let told = done.clone();
        let keeper = std::thread::Builder::new()
            .name("address".into())
            .spawn(move || placement.keep(&tenure, &told))?;
        Ok(Floating { done, keeper: Some(keeper) })
    }
}

impl Drop for Floating {
    fn drop(&mut self) {
        self.done.set();
        if self.keeper.take().is_some_and(|keeper| keeper.join().is_err()) {
            tracing::error!("the thread of the floating address has panicked");
        }
    }
}
