//! A card's tap device and its packet filter.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;

use files::{At, Result, refuse};
use nix::libc;
use plan::config::networks::DEVICE_PREFIX;

use super::{bridge, run_script, without_table};
use crate::card::{Card, MAC_PREFIX};

/// The Ethernet type of RARP, by which QEMU announces a guest after a migration.
const RARP: &str = "0x8035";

/// A tap device on its bridge. The kernel removes it with its last descriptor.
#[derive(Debug)]
pub(crate) struct Tap {
    pub file: File,
    table: String,
}

impl Tap {
    pub fn attach(card: &Card) -> Result<Tap> {
        let (number, bridge) = (card.address.to_bits(), bridge::of(&card.network));
        let (name, table) =
            (format!("{DEVICE_PREFIX}t{number:08x}"), format!("netdev brickyard_{number:08x}"));
        if !bridge::exists(&bridge) {
            return refuse(format!("this host has no bridge {bridge} for the network {}", card.network.name));
        }
        let tap = Tap { file: create(&name).at("create the tap device", Path::new(&name))?, table };
        run_script("nft", &filter(card, &name, &tap.table))?;
        let mtu = card.network.mtu();
        // Without an IPv6 address of its own, the tap offers the guest no way to the host.
        run_script(
            "ip",
            &format!("link set {name} addrgenmode none\nlink set {name} mtu {mtu} master {bridge} up\n"),
        )?;
        Ok(tap)
    }
}

impl Drop for Tap {
    fn drop(&mut self) {
        if let Err(error) = run_script("nft", &without_table(&self.table)) {
            tracing::debug!(%error, "the next card with this address replaces the filter");
        }
    }
}

#[allow(unsafe_code)]
fn create(name: &str) -> std::io::Result<File> {
    let file = File::options().read(true).write(true).open("/dev/net/tun")?;
    let flags = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR;
    // `struct ifreq`: the name, then the flags at the start of a union.
    let mut request = [0u8; size_of::<libc::ifreq>()];
    request[..libc::IFNAMSIZ - 1].iter_mut().zip(name.bytes()).for_each(|(to, byte)| *to = byte);
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&(flags as u16).to_ne_bytes());
    // SAFETY: the descriptor is open, and the kernel reads and writes at most one `ifreq` at this address.
    nix::errno::Errno::result(unsafe {
        libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr())
    })?;
    Ok(file)
}

/// Keeps a guest to its own addresses, and on an isolated network from all other guests.
fn filter(card: &Card, device: &str, table: &str) -> String {
    let (mac, address, pool) = (card.mac(), card.address, card.network.pool());
    let (first, last) = (pool.start(), pool.end());
    let chain = |hook: &str, rules: String| {
        format!(
            "table {table} {{\nchain {hook} {{\ntype filter hook {hook} device \"{device}\" priority filter\n{rules}\n}}\n}}\n"
        )
    };
    let own_addresses = format!(
        "meta protocol ip ip saddr {address} accept
         meta protocol arp arp saddr ip {address} arp saddr ether {mac} accept
         meta protocol {RARP} accept
         drop"
    );
    let own_addresses = if card.network.check_addresses { &own_addresses } else { "" };
    // The second rule stops packets that a router sends back.
    let other_guests = format!(
        "ether saddr & ff:ff:00:00:00:00 == {MAC_PREFIX}:00:00:00:00 drop\nip saddr {first}-{last} drop"
    );
    let isolation = if card.network.isolated { chain("egress", other_guests) } else { String::new() };
    without_table(table)
        + &chain("ingress", format!("ether saddr != {mac} drop\n{own_addresses}"))
        + &isolation
}
