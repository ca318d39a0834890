//! The gateway through which a host lets its guests on a VXLAN out, with its own address as the source.
//!
//! ```text
//! tap ── by-brID ── by-gpID ══ by-gwID ── routing and masquerading ── the host's other networks
//! ```
//!
//! Each host that runs a guest of the network has a gateway with the same IP and MAC address, so a guest keeps its route
//! through a migration. The tunnel and the gateway's port are isolated from each other. The answers are routed through
//! the bridge, whose filter passes them only if nftables has marked them.
//!
//! 1. A guest reaches the outside, and neither a host nor a link-local address (`a_guest_gets_out_and_not_to_the_hosts`).
//! 2. A flush of nftables opens no connection, and the agent repairs it (`a_flush_of_nftables_closes_the_gateway`).

use std::net::Ipv4Addr;
use std::path::Path;

use files::{At, Result, disk, refuse};
use plan::config::networks::DEVICE_PREFIX;

use super::bridge::{bridge, exists, tunnel};
use super::{filter, lock, read, run_script};
use crate::state::Overlay;

const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

fn device(id: u32) -> String {
    format!("{DEVICE_PREFIX}gw{id}")
}

fn table(id: u32) -> String {
    format!("table ip brickyard_nat_{id}")
}

/// The gateway's address, if this host has to route for the overlay.
pub(super) fn gateway(host: &str, overlay: &Overlay) -> Option<Ipv4Addr> {
    overlay.network.gateway.filter(|_| overlay.members.get(host).is_some_and(|member| member.is_gateway))
}

/// Makes the gateway, or renews its rules. The bridge and the tunnel exist.
pub(super) fn set_up(id: u32, address: Ipv4Addr, overlay: &Overlay) -> Result<()> {
    set_rules(id, overlay)?;
    let (device, port, bridge) = (device(id), format!("{DEVICE_PREFIX}gp{id}"), bridge(id));
    if !exists(&device) {
        let add = format!(
            "link add {device} type veth peer name {port}\n\
             link set {device} addrgenmode none\nlink set {port} addrgenmode none\n"
        );
        run_script("ip", &add)?;
    }
    run_script("tc", &filter::of_gateway(&device, address, &overlay.network))?;
    set_kernel_settings(id)?;
    let (tunnel, mtu) = (tunnel(id), overlay.network.mtu());
    let mac: String = address.octets().iter().map(|byte| format!(":{byte:02x}")).collect();
    let connect = format!(
        "link set {port} mtu {mtu} master {bridge}\n\
         link set {port} type bridge_slave isolated on\n\
         link set {tunnel} type bridge_slave isolated on\n\
         link set {device} address 02:b9{mac} mtu {mtu} up\n\
         address replace {address}/32 dev {device}\n\
         link set {port} up\n"
    );
    run_script("ip", &connect)?;
    enable_forwarding()
}

/// Removes the gateway, if there is one. Forwarding stays on, because other programs may have come to rely on it.
pub(super) fn remove(id: u32) -> Result<()> {
    if exists(&device(id)) {
        run_script("ip", &format!("link delete {}\n", device(id)))?;
    }
    // `delete` fails without a table. A host without `nft` has none.
    disk::optional(run_script("nft", &format!("{0}\ndelete {0}\n", table(id)))).map(drop)
}

/// Restores what a reload of the host's firewall or of its kernel settings has removed.
pub(crate) fn repair(local: &Path, host: &str) -> Result<()> {
    let _turn = lock(local)?;
    for (id, overlay) in read(local)?.iter().filter(|(_, overlay)| gateway(host, overlay).is_some()) {
        if !run_script("nft", &format!("{0}\nlist {0}\n", table(*id)))?.contains("masquerade") {
            tracing::warn!(
                network = overlay.network.name,
                "the rules for NAT were removed, and are restored"
            );
            set_rules(*id, overlay)?;
        }
        // A gateway whose devices are still missing gets its settings with them.
        disk::optional(set_kernel_settings(*id))?;
        enable_forwarding()?;
    }
    Ok(())
}

/// Each of the two devices speaks ARP only for its own address. A guest's packet and its answer take different ones.
fn set_kernel_settings(id: u32) -> Result<()> {
    let bridge = bridge(id);
    let device = device(id);
    for (device, key, value) in [
        (&bridge, "arp_ignore", "1"),
        (&bridge, "arp_announce", "2"),
        (&device, "arp_ignore", "1"),
        (&device, "rp_filter", "2"),
    ] {
        let path = Path::new("/proc/sys/net/ipv4/conf").join(device).join(key);
        if std::fs::read_to_string(&path).at("read", &path)?.trim() != value {
            std::fs::write(&path, value).at("write", &path)?;
        }
    }
    Ok(())
}

fn enable_forwarding() -> Result<()> {
    let path = Path::new(FORWARDING);
    // A write also resets other settings of each device.
    if std::fs::read_to_string(path).at("read", path)?.trim() == "0" {
        tracing::info!("IPv4 forwarding is turned on for a network with NAT");
        std::fs::write(path, "1").at("write", path)?;
    }
    Ok(())
}

/// Replaces the gateway's table in one step.
fn set_rules(id: u32, overlay: &Overlay) -> Result<()> {
    let (table, device, bridge, subnet) = (table(id), device(id), bridge(id), overlay.network.subnet.trunc());
    let endpoints = overlay.members.values().filter_map(|member| member.endpoint);
    let hosts = Vec::from_iter(endpoints.map(|address| address.to_string())).join(", ");
    let to_hosts =
        if hosts.is_empty() { String::new() } else { format!("ip daddr {{ {hosts} }} goto to_host") };
    let (verdict, mark) = (if overlay.network.host_access { "accept" } else { "drop" }, filter::ANSWER_MARK);
    // With br_netfilter, a packet would get a connection without NAT on its way over the bridge. Hence `notrack`.
    let script = format!(
        r#"{table}
        delete {table}
        {table} {{
            chain to_host {{
                meta l4proto {{ tcp, udp }} th dport 53 accept
                icmp type echo-request accept
                {verdict}
            }}
            chain from_guest {{
                ct state invalid drop
                oifname "{DEVICE_PREFIX}*" drop
                meta l4proto {{ tcp, udp }} th dport 53 accept
                ip daddr 169.254.0.0/16 drop
                {to_hosts}
            }}
            chain bridged {{
                type filter hook prerouting priority -300;
                iifname "{bridge}" ip daddr != {subnet} notrack
            }}
            chain input {{
                type filter hook input priority 0;
                iifname "{device}" goto to_host
            }}
            chain forward {{
                type filter hook forward priority 0;
                iifname "{device}" goto from_guest
            }}
            chain answers {{
                type filter hook postrouting priority 0;
                oifname "{bridge}" ct direction reply meta mark set meta mark | {mark}
            }}
            chain translate {{
                type nat hook postrouting priority 100;
                ip saddr {subnet} ip daddr != {subnet} oifname != "{bridge}" masquerade
            }}
        }}
        "#
    );
    match disk::optional(run_script("nft", &script))? {
        Some(_) => Ok(()),
        None => {
            refuse(format!("the network {} has NAT, which needs the package nftables", overlay.network.name))
        }
    }
}
