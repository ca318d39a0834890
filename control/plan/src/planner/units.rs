//! Which GPUs and CPUs of a host a run gets.
//!
//! 1. No GPU has two owners. No CPU has two either, unless the host has more slots than CPUs or a queue is subordinate
//!    (`no_cpu_or_gpu_has_two_owners_or_is_lost`).
//! 2. A run gets the CPUs of one NUMA node, and those near its GPUs, if they are free (`cpus_are_near_each_other_and_the_gpus`).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::cluster::Site;
use super::cpus::CpuChooser;
use super::need::Need;
use crate::Share;
use crate::hardware::{Cpu, Gpu};

/// The number of owners of each CPU and GPU of a host, by their numbers.
#[derive(Debug, Clone, Default)]
pub(super) struct Owners {
    cpus: Vec<i32>,
    /// Those of the owners in `cpus` that are in a subordinate queue.
    yielding: Vec<i32>,
    gpus: Vec<i32>,
    /// The sum of `cpus`.
    pub owned_cpus: i64,
    /// The number of shares of each kind of occupant.
    occupants: BTreeMap<Occupant, i32>,
}

/// Whose run it is, and whether other users may share its hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Occupant {
    pub user: Option<u32>,
    pub excludes_other_users: bool,
}

/// The CPUs and GPUs of one share, in ascending order.
#[derive(Debug, Clone, Default)]
pub(super) struct Units {
    pub cpus: Vec<u32>,
    pub gpus: Vec<u32>,
}

impl Units {
    /// `known` has the GPUs of the share's host.
    pub fn of(share: &Share, known: &[Gpu]) -> Units {
        Units { cpus: share.cpus.clone(), gpus: share.gpus_among(known) }
    }
}

fn count_each(counts: &mut Vec<i32>, numbers: &[u32], sign: i32) {
    for number in numbers.iter().map(|number| *number as usize) {
        if counts.len() <= number {
            counts.resize(number + 1, 0);
        }
        counts[number] += sign;
    }
}

fn count_of(counts: &[i32], number: u32) -> u32 {
    counts.get(number as usize).map_or(0, |count| count.unsigned_abs())
}

impl Owners {
    pub fn count(&mut self, units: &Units, sign: i32) {
        count_each(&mut self.cpus, &units.cpus, sign);
        count_each(&mut self.gpus, &units.gpus, sign);
        self.owned_cpus += i64::from(sign) * units.cpus.len() as i64;
    }

    pub fn count_occupant(&mut self, occupant: Occupant, sign: i32) {
        *self.occupants.entry(occupant).or_default() += sign;
    }

    /// Whether a job may join the runs on the host.
    pub fn admits(&self, job: Occupant) -> bool {
        let mut others = self.occupants.iter().filter(|(other, count)| **count > 0 && other.user != job.user);
        others.all(|(other, _)| !other.excludes_other_users && !job.excludes_other_users)
    }

    pub fn count_yielding(&mut self, units: &Units, sign: i32) {
        count_each(&mut self.yielding, &units.cpus, sign);
    }
}

/// The CPUs and GPUs of a host as one job finds them.
pub(super) struct Stock<'a> {
    pub site: &'a Site<'a>,
    pub owners: &'a Owners,
    /// Those that are kept for jobs which go first and cannot do with others.
    pub promised: Owners,
}

/// A free GPU.
#[derive(Debug, Clone, Copy)]
struct FreeGpu {
    number: u32,
    node: Option<u32>,
    socket: Option<u32>,
}

impl Stock<'_> {
    /// The runs that have a CPU, and the jobs that it is kept for.
    pub fn claims_on_cpu(&self, id: u32) -> u32 {
        self.owners_of_cpu(id) + count_of(&self.promised.cpus, id)
    }

    pub fn owners_of_cpu(&self, id: u32) -> u32 {
        count_of(&self.owners.cpus, id)
    }

    /// Whether a CPU has an owner that is never suspended for another queue.
    pub fn has_firm_owner(&self, id: u32) -> bool {
        self.owners_of_cpu(id) > count_of(&self.owners.yielding, id)
    }

    fn is_gpu_free(&self, number: u32) -> bool {
        count_of(&self.owners.gpus, number) + count_of(&self.promised.gpus, number) == 0
    }

    /// The numbers of the free GPUs of a type. A host without a GPU of the type has it as a feature, and all will do.
    fn free_numbers(&self, kind: Option<&str>) -> impl Iterator<Item = u32> {
        let known = self.site.gpus;
        let kind = kind.filter(|kind| known.iter().any(|gpu| gpu.is_of_kind(kind)));
        let offered = u32::try_from(self.site.gpu_count.unwrap_or(0)).unwrap_or(u32::MAX);
        let end = if kind.is_some() { offered.min(known.len() as u32) } else { offered };
        let is_of_kind = move |number: u32| kind.is_none_or(|kind| known[number as usize].is_of_kind(kind));
        (0..end).filter(move |number| {
            self.is_gpu_free(*number) && is_of_kind(*number) && !self.site.failed_gpus.contains(number)
        })
    }

    /// How many GPUs of a type are free, up to `most`. `None` if the host does not number its GPUs.
    pub fn free_gpus(&self, kind: Option<&str>, most: u64) -> Option<u64> {
        self.site.gpu_count?;
        Some(self.free_numbers(kind).take(usize::try_from(most).unwrap_or(usize::MAX)).count() as u64)
    }

    fn idle_cpus(&self, is_meant: impl Fn(&Cpu) -> bool) -> u32 {
        let cpus = self.site.host.hardware.topology.as_slice().iter();
        cpus.filter(|cpu| is_meant(cpu) && self.claims_on_cpu(cpu.id) == 0).count() as u32
    }

    fn describe(&self, number: u32) -> FreeGpu {
        let node = self.site.gpus.get(number as usize).and_then(|gpu| gpu.node);
        FreeGpu { number, node, socket: node.and_then(|node| self.site.socket_of_node(node)) }
    }

    /// The free GPUs in the order in which to take them: those of one node that has enough of them and idle CPUs too.
    fn by_node(&self, kind: Option<&str>, count: usize, slots: u32) -> Vec<FreeGpu> {
        let numbers = self.free_numbers(kind).take(self.site.gpus.len() + count);
        let mut nodes: BTreeMap<Option<u32>, Vec<FreeGpu>> = BTreeMap::new();
        for gpu in numbers.map(|number| self.describe(number)) {
            nodes.entry(gpu.node).or_default().push(gpu);
        }
        let mut groups: Vec<Vec<FreeGpu>> = nodes.into_values().collect();
        groups.sort_by_cached_key(|gpus| {
            let idle = self.idle_cpus(|cpu| Some(cpu.node) == gpus[0].node);
            (count.saturating_sub(gpus.len()), Reverse(idle.min(slots)), gpus.len(), gpus[0].number)
        });
        groups.concat()
    }

    /// Puts `each` GPUs of each of `sockets` sockets first, and prefers sockets with idle CPUs. A GPU without a known
    /// socket can stand for any. `None` if too few sockets have so many.
    fn by_socket(&self, free: &[FreeGpu], each: usize, sockets: usize) -> Option<Vec<FreeGpu>> {
        let mut groups: BTreeMap<Option<u32>, Vec<FreeGpu>> = BTreeMap::new();
        for gpu in free {
            groups.entry(gpu.socket).or_default().push(*gpu);
        }
        let unplaced = groups.remove(&None).unwrap_or_default();
        let mut sets: Vec<&[FreeGpu]> = groups.values().filter_map(|gpus| gpus.get(..each)).collect();
        sets.sort_by_cached_key(|gpus| Reverse(self.idle_cpus(|cpu| Some(cpu.socket) == gpus[0].socket)));
        sets.extend(unplaced.chunks_exact(each));
        let mut order = sets.get(..sockets)?.concat();
        let is_other = |gpu: &&FreeGpu| order.iter().all(|first| first.number != gpu.number);
        let others: Vec<FreeGpu> = free.iter().filter(is_other).copied().collect();
        order.extend(others);
        Some(order)
    }

    /// The units for so many slots and GPUs. `None` if the free ones do not meet the request.
    pub fn choose(&self, need: &Need<'_>, slots: u32, gpus: u64) -> Option<Units> {
        let count = if self.site.gpu_count.is_some() { usize::try_from(gpus).ok()? } else { 0 };
        if count == 0 {
            return self.with_cpus(need, slots, &[]);
        }
        let asked = need.request.gpus.as_ref();
        let mut free = self.by_node(need.gpu_kind(), count, slots);
        if let Some(each) = asked.and_then(|asked| asked.per_socket) {
            let sockets = need.request.cores.sockets_per_host.unwrap_or(1);
            free = self.by_socket(&free, each as usize, sockets as usize)?;
        }
        if need.takes_all_gpus && need.gpu_kind().is_some() {
            let is_other = |number: &u32| free.iter().all(|gpu| gpu.number != *number);
            let others: Vec<u32> = self.free_numbers(None).filter(is_other).take(count).collect();
            free.extend(others.into_iter().map(|number| self.describe(number)));
        }
        self.with_cpus(need, slots, free.get(..count)?).or_else(|| {
            // GPUs in more sockets have more CPUs near them.
            asked.filter(|asked| asked.must_be_near && asked.per_socket.is_none())?;
            let spread = (1..=count).rev().find_map(|sockets| self.by_socket(&free, 1, sockets))?;
            self.with_cpus(need, slots, &spread[..count])
        })
    }

    fn with_cpus(&self, need: &Need<'_>, slots: u32, gpus: &[FreeGpu]) -> Option<Units> {
        let mut cpus = Vec::new();
        if need.is_bound && !self.site.host.hardware.topology.is_empty() {
            let near: Vec<u32> =
                gpus.iter().filter(|gpu| gpu.socket.is_some()).filter_map(|gpu| gpu.node).collect();
            cpus = CpuChooser { stock: self, need, slots, near: &near }.choose()?;
        }
        let mut gpus: Vec<u32> = gpus.iter().map(|gpu| gpu.number).collect();
        cpus.sort_unstable();
        gpus.sort_unstable();
        Some(Units { cpus, gpus })
    }
}
