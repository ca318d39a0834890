//! Finds the CPUs that the agent itself may use, with their cores, sockets and NUMA nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use files::Result;
use plan::hardware::{CPUS_MAX, Cpu, Topology};

use super::sysfs;

/// Reads a list such as `0-3,8`.
fn cpu_list(text: &str) -> BTreeSet<u32> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse::<u32>().ok()?..=last.parse::<u32>().ok()?.min(CPUS_MAX - 1))
    };
    text.split(',').filter_map(range).flatten().collect()
}

/// Where the kernel says nothing, each CPU is a core of its own in socket 0 and node 0.
pub(super) fn find(root: &Path) -> Result<Topology> {
    let system = root.join("sys/devices/system");
    let status = sysfs::text(&root.join("proc/self/status"))?;
    let mut allowed = cpu_list(sysfs::field(&status, "Cpus_allowed_list").unwrap_or_default());
    // The mask also has CPUs that could be plugged in.
    let online = cpu_list(&sysfs::text(&system.join("cpu/online"))?);
    allowed.retain(|id| online.is_empty() || online.contains(id));

    let mut nodes = BTreeMap::new();
    for (node, dir) in sysfs::numbered(&system.join("node"), "node")? {
        nodes.extend(cpu_list(&sysfs::text(&dir.join("cpulist"))?).into_iter().map(|id| (id, node)));
    }
    let mut cpus = Vec::new();
    for id in allowed {
        let dir = system.join(format!("cpu/cpu{id}/topology"));
        // `core_id` repeats between sockets and dies, so a core has the number of its first thread.
        let threads = cpu_list(&sysfs::text(&dir.join("thread_siblings_list"))?);
        cpus.push(Cpu {
            id,
            core: threads.first().copied().unwrap_or(id),
            socket: sysfs::number(&dir.join("physical_package_id"))?.unwrap_or(0),
            node: nodes.get(&id).copied().unwrap_or(0),
        });
    }
    Ok(Topology::new(&cpus))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::sysfs::tests::Tree;
    use super::*;

    fn found(tree: &Tree, allowed: &str) -> Vec<[u32; 4]> {
        tree.write("proc/self/status", &format!("Cpus_allowed:\tff\nCpus_allowed_list:\t{allowed}"));
        find(tree.path()).unwrap().cpus().iter().map(|cpu| [cpu.id, cpu.core, cpu.socket, cpu.node]).collect()
    }

    #[test]
    fn only_allowed_cpus_that_are_online_count() {
        let tree = Tree::new();
        tree.write("sys/devices/system/cpu/online", "0-6");
        tree.write("sys/devices/system/node/node0/cpulist", "0-1,4-5");
        tree.write("sys/devices/system/node/node2/cpulist", "2-3,6-7");
        tree.write("sys/devices/system/node/node3/cpulist", "");
        for id in 0..8 {
            let dir = format!("sys/devices/system/cpu/cpu{id}/topology");
            tree.write(&format!("{dir}/thread_siblings_list"), &format!("{},{}", id % 4, id % 4 + 4));
            tree.write(&format!("{dir}/physical_package_id"), &(id % 4 / 2).to_string());
        }
        assert_eq!(found(&tree, "1-2,5-239"), [[1, 1, 0, 0], [2, 2, 1, 2], [5, 1, 0, 0], [6, 2, 1, 2]]);
    }

    #[test]
    fn without_a_topology_each_cpu_is_a_core() {
        let tree = Tree::new();
        tree.write("sys/devices/system/cpu/cpu0/topology/physical_package_id", "-1");
        assert_eq!(found(&tree, "0-1"), [[0, 0, 0, 0], [1, 1, 0, 0]]);
        assert!(found(&tree, "").is_empty());
    }

    #[test]
    fn this_machine_has_the_cpus_of_the_affinity_mask() {
        let mask = rustix::thread::sched_getaffinity(Some(rustix::process::getpid())).unwrap();
        assert_eq!(find(Path::new("/")).unwrap().cpus().len(), mask.count() as usize);
    }
}
