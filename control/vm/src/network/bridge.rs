//! Makes a host's bridges and VXLAN devices follow the master's plan.
//!
//! The host keeps a copy of the plan that it has applied, and removes only what that copy names.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use files::Result;
use files::disk::Disk;
use files::layout::Layout;
use plan::config::networks::{DEVICE_PREFIX, Network};
use queue::paths::QueuePaths;

use super::{FILE, filter, index_of, lock, nat, read, run_script, seal, tap};
use crate::state::{Overlay, Overlays};

/// The port that IANA has assigned to VXLAN.
pub(super) const PORT: u16 = 4789;

pub(super) fn bridge(id: u32) -> String {
    format!("{DEVICE_PREFIX}br{id}")
}

pub(super) fn tunnel(id: u32) -> String {
    format!("{DEVICE_PREFIX}vx{id}")
}

/// The bridge that a network's cards are attached to.
pub(super) fn of(network: &Network) -> String {
    network.vxlan.map_or_else(|| network.bridge.clone().unwrap_or_default(), bridge)
}

pub(super) fn exists(device: &str) -> bool {
    index_of(device).is_some()
}

/// Applies the current plan. `local` is a local directory that the agent and the supervisors of this host share.
pub(crate) fn follow(layout: &Layout, local: &Path, host: &str) -> Result<()> {
    let _turn = lock(local)?;
    let mut wanted = read(&layout.machines())?;
    wanted.retain(|_, overlay| overlay.members.contains_key(host));
    apply(local, host, &wanted)
}

/// Takes over the bridges that exist when an agent starts.
pub(crate) fn adopt(local: &Path, host: &str) -> Result<()> {
    let _turn = lock(local)?;
    for (id, overlay) in read(local)?.iter().filter(|(id, _)| exists(&bridge(**id))) {
        set_filter(*id, host, overlay)?;
    }
    Ok(())
}

/// Removes this host's devices.
pub(crate) fn leave(local: &Path, host: &str) -> Result<()> {
    tap::sweep(local)?;
    apply(local, host, &Overlays::new())
}

pub(super) fn apply(local: &Path, host: &str, wanted: &Overlays) -> Result<()> {
    let applied = read(local)?;
    for (id, overlay) in &applied {
        let old = nat::gateway(host, overlay);
        if old.is_some() && old != wanted.get(id).and_then(|overlay| nat::gateway(host, overlay)) {
            nat::remove(*id)?;
        }
    }
    let mut failed_gateway = Ok(());
    let mut done = wanted.clone();
    // A tunnel cannot change its family.
    let stays =
        |id: &u32, old| wanted.get(id).is_some_and(|new| uses_ipv6(host, new) == uses_ipv6(host, old));
    for (id, _) in applied.iter().filter(|(id, old)| !stays(id, old)) {
        let devices = [tunnel(*id), bridge(*id)].into_iter().filter(|device| exists(device));
        run_script("ip", &devices.map(|device| format!("link delete {device}\n")).collect::<String>())?;
    }
    for (id, overlay) in wanted {
        let before = applied.get(id).filter(|_| exists(&bridge(*id)) && exists(&tunnel(*id)));
        if before != Some(overlay) {
            if !exists(&bridge(*id)) {
                add_bridge(*id, host)?;
            }
            // A new bridge is still down.
            set_filter(*id, host, overlay)?;
            run_script("ip", &devices(*id, host, overlay, before))?;
            run_script("bridge", &flooding(*id, host, overlay, before))?;
            if let Some(Err(error)) =
                nat::gateway(host, overlay).map(|address| nat::set_up(*id, address, overlay))
            {
                // The copy must name the devices that exist. The next call tries the gateway again.
                failed_gateway = nat::remove(*id).and(Err(error));
                let own = done.get_mut(id).and_then(|overlay| overlay.members.get_mut(host));
                own.into_iter().for_each(|member| member.is_gateway = false);
            }
        }
    }
    if applied != done {
        Disk::default().publish(local, FILE, &seal(&done)?, 0o644)?;
    }
    failed_gateway
}

fn add_bridge(id: u32, host: &str) -> Result<()> {
    // A bridge without an address of its own changes it whenever a port comes or goes.
    let own_mac = blake3::hash(format!("{host} {id}").as_bytes()).as_bytes()[..4]
        .iter()
        .map(|b| format!(":{b:02x}"))
        .collect::<String>();
    let script = format!("link add {} address 02:b8{own_mac} type bridge mcast_snooping 0\n", bridge(id));
    run_script("ip", &script).map(drop)
}

fn set_filter(id: u32, host: &str, overlay: &Overlay) -> Result<()> {
    let own = overlay.members.get(host).and_then(|member| member.address);
    run_script("tc", &filter::of_bridge(&bridge(id), own, &overlay.network)).map(drop)
}

fn uses_ipv6(host: &str, overlay: &Overlay) -> bool {
    overlay.members.get(host).and_then(|member| member.endpoint).is_some_and(|address| address.is_ipv6())
}

fn devices(id: u32, host: &str, overlay: &Overlay, before: Option<&Overlay>) -> String {
    let (bridge, tunnel, mtu) = (bridge(id), tunnel(id), overlay.network.mtu());
    let cidr = |overlay: &Overlay| {
        Some(format!("{}/{}", overlay.members.get(host)?.address?, overlay.network.subnet.prefix_len()))
    };
    let old = before.and_then(cidr).filter(|old| Some(old) != cidr(overlay).as_ref());
    // The family of `local` is that of the tunnel's socket.
    let local = if uses_ipv6(host, overlay) { " local ::" } else { "" };
    let lines = [
        (!exists(&tunnel)).then(|| format!("link add {tunnel} type vxlan id {id} dstport {PORT}{local}")),
        Some(format!("link set {tunnel} mtu {mtu} master {bridge} up")),
        Some(format!("link set {bridge} mtu {mtu} up")),
        old.map(|old| format!("address delete {old} dev {bridge}")),
        cidr(overlay).map(|cidr| format!("address replace {cidr} dev {bridge}")),
    ];
    lines.into_iter().flatten().map(|line| line + "\n").collect()
}

/// Sends broadcasts and frames for unknown addresses to every other member.
fn flooding(id: u32, host: &str, overlay: &Overlay, before: Option<&Overlay>) -> String {
    let peers = |overlay: &Overlay| -> BTreeSet<IpAddr> {
        let own = overlay.members.get(host).and_then(|member| member.endpoint);
        overlay
            .members
            .values()
            .filter_map(|member| member.endpoint)
            .filter(|peer| Some(*peer) != own && peer.is_ipv6() == uses_ipv6(host, overlay))
            .collect()
    };
    let (new, old) = (peers(overlay), before.map(peers).unwrap_or_default());
    let changes = new
        .difference(&old)
        .map(|peer| ("append", peer))
        .chain(old.difference(&new).map(|peer| ("delete", peer)));
    changes
        .map(|(verb, peer)| format!("fdb {verb} 00:00:00:00:00:00 dev {} dst {peer}\n", tunnel(id)))
        .collect()
}
