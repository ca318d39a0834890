//! The CPUs, GPUs and scratch space of a host.
//!
//! 1. A topology comes back from its stored form unchanged, and that form is short (`a_topology_is_stored_in_a_few_rows`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use crate::config::gpus::{GPUS_MAX, Gpu};
use crate::config::hosts::HostConfig;
use crate::config::policy::Policy;
use crate::config::resources::{Resource, Value};
use crate::request::is_default;

/// The numbers of CPUs stay below this.
pub const CPUS_MAX: u32 = 16_384;

/// What an agent finds on its host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Hardware {
    /// The CPUs that jobs may use. Empty if they are unknown.
    #[serde(skip_serializing_if = "is_default")]
    pub topology: Topology,
    /// In the order of their numbers.
    #[serde(skip_serializing_if = "is_default")]
    pub gpus: Vec<Gpu>,
    /// The places in `gpus` of those that have vanished or do not answer.
    #[serde(skip_serializing_if = "is_default")]
    pub failed_gpus: Vec<u32>,
    /// No search for GPUs has ended yet, so the host may have some that `gpus` lacks.
    #[serde(skip_serializing_if = "is_default")]
    pub are_gpus_unknown: bool,
    /// The size of the filesystem of `TMPDIR`.
    #[serde(skip_serializing_if = "is_default")]
    pub tmp_bytes: u64,
}

/// One hardware thread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cpu {
    /// The kernel's number.
    pub id: u32,
    /// Its core. The number is unique on the host.
    pub core: u32,
    /// Its socket.
    pub socket: u32,
    /// Its NUMA node.
    pub node: u32,
}

/// The CPUs of a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<Row>", into = "Vec<Row>")]
pub struct Topology {
    /// By their numbers.
    cpus: Arc<[Cpu]>,
    sockets: u32,
    cores: u32,
    threads_per_core: u32,
}

/// CPUs of one socket and node whose numbers and cores rise evenly: the socket, the node, the count, the first number and
/// its step, and the first core and its step.
type Row = [u32; 7];

impl Topology {
    /// Leaves out a number that is repeated, or that is not below [`CPUS_MAX`].
    pub fn new(cpus: &[Cpu]) -> Topology {
        let mut cpus: Vec<Cpu> = cpus.iter().copied().filter(|cpu| cpu.id < CPUS_MAX).collect();
        cpus.sort_unstable();
        cpus.dedup_by_key(|cpu| cpu.id);
        let sockets: BTreeSet<u32> = cpus.iter().map(|cpu| cpu.socket).collect();
        let mut threads: BTreeMap<u32, u32> = BTreeMap::new();
        for cpu in &cpus {
            *threads.entry(cpu.core).or_default() += 1;
        }
        Topology {
            cpus: cpus.into(),
            sockets: sockets.len() as u32,
            cores: threads.len() as u32,
            threads_per_core: threads.into_values().max().unwrap_or(0),
        }
    }

    /// In the order of their numbers.
    pub fn cpus(&self) -> Vec<Cpu> {
        self.cpus.to_vec()
    }

    /// The same without a copy.
    pub fn as_slice(&self) -> &[Cpu] {
        &self.cpus
    }

    /// Whether the CPUs are unknown. All counts are then 0.
    pub fn is_empty(&self) -> bool {
        self.cpus.is_empty()
    }

    /// The number of sockets.
    pub fn sockets(&self) -> u32 {
        self.sockets
    }

    /// The mean number of cores in a socket, rounded down.
    pub fn cores_per_socket(&self) -> u32 {
        self.cores.checked_div(self.sockets).unwrap_or(0)
    }

    /// The most threads that a core has.
    pub fn threads_per_core(&self) -> u32 {
        self.threads_per_core
    }
}

/// Adds a CPU to a row. False if it does not continue the row.
fn extend_row(row: &mut Row, cpu: Cpu) -> bool {
    let [socket, node, count, id, id_step, core, core_step] = *row;
    if socket != cpu.socket || node != cpu.node {
        return false;
    }
    if count == 1 && cpu.core >= core {
        *row = [socket, node, 2, id, cpu.id - id, core, cpu.core - core];
        return true;
    }
    let is_next = count > 1 && nth_of_row(*row, count) == Some(cpu);
    if is_next {
        *row = [socket, node, count + 1, id, id_step, core, core_step];
    }
    is_next
}

fn nth_of_row([socket, node, _, id, id_step, core, core_step]: Row, place: u32) -> Option<Cpu> {
    let id = id.checked_add(id_step.checked_mul(place)?)?;
    let core = core.checked_add(core_step.checked_mul(place)?)?;
    Some(Cpu { id, core, socket, node })
}

impl From<Topology> for Vec<Row> {
    fn from(topology: Topology) -> Vec<Row> {
        let mut cpus = topology.cpus();
        let mut seen: BTreeMap<u32, u32> = BTreeMap::new();
        let mut thread_of: BTreeMap<u32, u32> = BTreeMap::new();
        for cpu in &cpus {
            thread_of.insert(cpu.id, *seen.entry(cpu.core).and_modify(|count| *count += 1).or_default());
        }
        cpus.sort_by_key(|cpu| (cpu.socket, cpu.node, thread_of[&cpu.id], cpu.id));
        let mut rows: Vec<Row> = Vec::new();
        let mut last_id = 0;
        for cpu in cpus {
            if cpu.id < last_id || !rows.last_mut().is_some_and(|row| extend_row(row, cpu)) {
                rows.push([cpu.socket, cpu.node, 1, cpu.id, 0, cpu.core, 0]);
            }
            last_id = cpu.id;
        }
        rows
    }
}

impl TryFrom<Vec<Row>> for Topology {
    type Error = String;

    fn try_from(rows: Vec<Row>) -> Result<Topology, String> {
        let all =
            rows.into_iter().flat_map(|row @ [_, _, count, ..]| (0..count).map(move |n| nth_of_row(row, n)));
        match all.take(CPUS_MAX as usize + 1).collect::<Option<Vec<Cpu>>>() {
            Some(cpus) if cpus.len() <= CPUS_MAX as usize => Ok(Topology::new(&cpus)),
            _ => Err(format!("a host may have {CPUS_MAX} CPUs")),
        }
    }
}

/// What is known about a host's GPUs. The host may offer fewer, or any number if none is known.
pub fn known_gpus<'a>(config: Option<&'a HostConfig>, found: &'a Hardware) -> &'a [Gpu] {
    config.and_then(|config| config.gpus.as_deref()).unwrap_or(&found.gpus)
}

/// Whether a job on this host could open GPUs that `confine_gpus` has to deny.
pub fn cannot_confine(config: Option<&HostConfig>, found: &Hardware, policy: &Policy) -> bool {
    policy.confine_gpus && found.are_gpus_unknown && config.is_none_or(|config| config.gpus.is_none())
}

/// The number of GPUs that a host offers. `None` if it lacks the resource.
pub fn gpu_count(config: Option<&HostConfig>, found: &Hardware, policy: &Policy) -> Option<u64> {
    let known = known_gpus(config, found).len() as u64;
    match config.and_then(|config| config.resources.get(Resource::GPU)) {
        Some(value) => Value::amount(value).map(|named| if known > 0 { named.min(known) } else { named }),
        None => (policy.find_gpus && !found.gpus.is_empty()).then_some(found.gpus.len() as u64),
    }
}

/// The numbers of those of a host's [offered](gpu_count) GPUs that have failed. No job gets them.
pub fn failed_gpus(config: Option<&HostConfig>, found: &Hardware, policy: &Policy) -> Vec<u32> {
    if found.failed_gpus.is_empty() {
        return Vec::new();
    }
    let has_failed =
        |gpu: &Gpu| gpu.place_among(&found.gpus).is_some_and(|place| found.failed_gpus.contains(&place));
    (0..)
        .zip(gpus_of(config, found, policy))
        .filter_map(|(number, gpu)| has_failed(&gpu).then_some(number))
        .collect()
}

/// How many of the GPUs that a host should offer have failed, or are neither listed in its settings nor found.
pub fn missing_gpus(config: Option<&HostConfig>, found: &Hardware, policy: &Policy) -> u64 {
    let named = config.and_then(|config| config.resources.get(Resource::GPU)).and_then(Value::amount);
    named.unwrap_or(0).saturating_sub(known_gpus(config, found).len() as u64)
        + failed_gpus(config, found, policy).len() as u64
}

/// The GPUs that a host offers, at most [`GPUS_MAX`]. The place of each is its number in
/// [`Share::devices`](crate::Share::devices).
pub fn gpus_of(config: Option<&HostConfig>, found: &Hardware, policy: &Policy) -> Vec<Gpu> {
    let count = gpu_count(config, found, policy).unwrap_or(0).min(GPUS_MAX as u64);
    let mut gpus = known_gpus(config, found).to_vec();
    gpus.resize(count as usize, Gpu::default());
    gpus
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::testing::parse;

    #[test]
    fn a_topology_is_stored_in_a_few_rows() {
        let in_blocks = |id: u32| Cpu { id, core: id % 64, socket: id % 64 / 32, node: id % 64 / 32 };
        let alternating = |id: u32| Cpu { id, core: id % 64, socket: id % 2, node: id % 2 };
        let in_pairs = |id: u32| Cpu { id, core: id / 2, socket: id / 64, node: id / 64 };
        for numbering in [in_blocks, alternating, in_pairs] {
            let topology = Topology::new(&Vec::from_iter((0..128).map(numbering)));
            let text = serde_json::to_string(&topology).unwrap();
            assert_eq!(serde_json::from_str::<Topology>(&text).unwrap(), topology);
            assert_eq!(text.matches('[').count(), 5, "{text}");
            assert_eq!(
                [topology.sockets(), topology.cores_per_socket(), topology.threads_per_core()],
                [2, 32, 2]
            );
        }
        let odd = [7, 2, 9, 4, 3].map(|id| Cpu { id, core: 100 / id % 4, socket: 0, node: 0 });
        assert_eq!(Topology::try_from(Vec::from(Topology::new(&odd))), Ok(Topology::new(&odd)));
        for text in ["[[0,0,4000000000,0,1,0,1]]", "[[0,0,3,0,4000000000,0,1]]"] {
            assert!(serde_json::from_str::<Topology>(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_settings_decide_which_gpus_a_host_offers() {
        let gpu = |kind: &str| Gpu { kind: kind.into(), ..Gpu::default() };
        let found = Hardware { gpus: vec![gpu("a"), gpu("b")], ..Hardware::default() };
        for (entry, policy, expected) in [
            ("", "", "a,b"),
            ("", "find_gpus = false", ""),
            ("resources = { gpu = 1 }", "", "a"),
            ("resources = { gpu = 3 }", "", "a,b"),
            ("gpus = [{ type = 'c' }]", "", "c"),
            ("gpus = []", "", ""),
        ] {
            let hosts = format!("[[host]]\nname = 'n'\n{entry}");
            let settings = parse(&[("hosts.toml", &hosts), ("scheduler.toml", policy)]).unwrap();
            let gpus = gpus_of(settings.host("n"), &found, &settings.policy);
            assert_eq!(Vec::from_iter(gpus.into_iter().map(|gpu| gpu.kind)).join(","), expected, "{entry}");
        }
    }
}
