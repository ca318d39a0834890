//! This host's hardware and load.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::LazyLock;

use plan::config::hosts::ARCH;
use plan::config::networks::DEVICE_PREFIX;
use queue::message::HostStatus;

/// The numbers of sockets and of physical cores; 0 where the kernel does not say.
static TOPOLOGY: LazyLock<(u32, u32)> = LazyLock::new(|| {
    let cpus = std::fs::read_dir("/sys/devices/system/cpu").into_iter().flatten().flatten();
    let read = |cpu: std::fs::DirEntry| {
        let id = |name: &str| std::fs::read_to_string(cpu.path().join("topology").join(name)).ok();
        id("physical_package_id").zip(id("core_id"))
    };
    let cores: BTreeSet<(String, String)> = cpus.filter_map(read).collect();
    let sockets: BTreeSet<&String> = cores.iter().map(|(socket, _)| socket).collect();
    (sockets.len() as u32, cores.len() as u32)
});

/// The IPv4 address of the card with the default route, or else the first one. VMs' networks do not count.
pub(super) fn address() -> Option<Ipv4Addr> {
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    let default = routes
        .lines()
        .find_map(|line| line.split_once("\t00000000\t").filter(|(card, _)| !card.contains('\t')));
    let cards =
        nix::ifaddrs::getifaddrs().ok()?.filter(|card| !card.interface_name.starts_with(DEVICE_PREFIX));
    let addresses =
        cards.filter_map(|card| Some((card.address?.as_sockaddr_in()?.ip(), card.interface_name)));
    let best = addresses
        .min_by_key(|(address, card)| (address.is_loopback(), default.is_none_or(|(name, _)| name != card)));
    best.map(|(address, _)| address)
}

/// The part of a status that the kernel knows. What can't be read is 0 (cores: 1).
pub(crate) fn facts() -> HostStatus {
    let cores =
        std::thread::available_parallelism().map_or(1, |n| u32::try_from(n.get()).unwrap_or(u32::MAX));
    let load_avg = std::fs::read_to_string("/proc/loadavg")
        .ok()
        .and_then(|t| t.split(' ').next().and_then(|w| w.parse().ok()))
        .unwrap_or(0.0);
    let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let bytes = |key: &str| {
        memory
            .lines()
            .find_map(|l| l.strip_prefix(key)?.trim().strip_suffix(" kB")?.parse::<u64>().ok())
            .unwrap_or(0)
            * 1024
    };
    HostStatus {
        arch: ARCH.to_owned(),
        cores,
        sockets: TOPOLOGY.0,
        physical_cores: TOPOLOGY.1,
        load_avg,
        mem_total_bytes: bytes("MemTotal:"),
        mem_available_bytes: bytes("MemAvailable:"),
        swap_total_bytes: bytes("SwapTotal:"),
        swap_used_bytes: bytes("SwapTotal:").saturating_sub(bytes("SwapFree:")),
        ..HostStatus::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_linux_machine_has_cores_and_memory() {
        let facts = facts();
        assert!(facts.cores >= 1 && facts.mem_total_bytes > 1 << 20, "{facts:?}");
        assert!(facts.mem_available_bytes <= facts.mem_total_bytes);
    }
}
