//! Choosing the CPUs of a run on one host. `units` states the guarantees.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::need::Need;
use super::units::Stock;
use crate::hardware::Topology;
use crate::request::{CorePlace, Strategy};

/// A core with its threads.
#[derive(Debug)]
pub(super) struct Core {
    pub place: CorePlace,
    pub socket: u32,
    pub node: u32,
    pub threads: Vec<u32>,
}

/// The cores of a host, by their places.
pub(super) fn cores_of(topology: &Topology) -> Vec<Core> {
    let mut cpus = topology.cpus();
    cpus.sort_unstable_by_key(|cpu| (cpu.socket, cpu.core, cpu.id));
    let mut cores: Vec<Core> = Vec::new();
    for threads in cpus.chunk_by(|a, b| a.socket == b.socket && a.core == b.core) {
        let first = threads[0];
        let place = match cores.last() {
            None => CorePlace { socket: 0, core: 0 },
            Some(last) if last.socket == first.socket => {
                CorePlace { core: last.place.core + 1, ..last.place }
            }
            Some(last) => CorePlace { socket: last.place.socket + 1, core: 0 },
        };
        let threads = threads.iter().map(|cpu| cpu.id).collect();
        cores.push(Core { place, socket: first.socket, node: first.node, threads });
    }
    cores
}

/// What a job takes as a whole: one thread, or a core.
#[derive(Debug, Clone, Copy)]
struct Piece<'a> {
    core: &'a Core,
    threads: &'a [u32],
    /// How much of [`Wanted::amount`] it covers.
    worth: u32,
    owners: u32,
    /// Its owners, and the jobs that it is kept for.
    claims: u32,
}

/// What the pieces have to add up to.
#[derive(Debug, Clone, Copy)]
struct Wanted {
    amount: u32,
    /// It takes whole cores, and each covers at most so much. `None`: it takes threads.
    per_core: Option<u32>,
    per_socket: u32,
}

/// The choice for one share.
pub(super) struct CpuChooser<'a> {
    pub stock: &'a Stock<'a>,
    pub need: &'a Need<'a>,
    pub slots: u32,
    /// The NUMA node of each of its GPUs that has one.
    pub near: &'a [u32],
}

impl<'a> CpuChooser<'a> {
    /// `None` only for a job that is particular about its CPUs. Any other gets the least used ones.
    pub fn choose(&self) -> Option<Vec<u32>> {
        let strategy = self.need.request.cores.binding.as_ref().map(|binding| &binding.strategy);
        let cores = self.stock.site.cores();
        let pieces = match strategy {
            None if self.need.exclusive => {
                self.gather(self.wanted())?;
                cores.iter().map(|core| self.piece(core, &core.threads, 1)).collect()
            }
            None => self.gather(self.wanted())?,
            Some(Strategy::Linear(count)) => {
                let amount = count.unwrap_or(self.slots);
                let pieces = self.gather(Wanted { amount, per_core: Some(1), per_socket: u32::MAX })?;
                (pieces.len() == amount as usize).then_some(pieces)?
            }
            Some(Strategy::Striding { count, step, first }) => {
                let starts =
                    (0..cores.len()).filter(|start| first.is_none_or(|first| cores[*start].place == first));
                let from = |start: usize| {
                    self.exactly((0..*count as usize).map(|place| cores.get(start + place * *step as usize)))
                };
                starts
                    .filter_map(from)
                    .min_by_key(|pieces| pieces.iter().map(|piece| piece.claims).sum::<u32>())?
            }
            Some(Strategy::Explicit(places)) => {
                self.exactly(places.iter().map(|place| cores.iter().find(|core| core.place == *place)))?
            }
        };
        Some(pieces.iter().flat_map(|piece| piece.threads).copied().collect())
    }

    /// The owners that a CPU may have: one, unless the host has more slots than CPUs.
    fn depth(&self) -> u32 {
        let site = self.stock.site;
        site.slots.div_ceil(site.cpu_count().max(1)).max(1)
    }

    fn piece(&self, core: &'a Core, threads: &'a [u32], worth: u32) -> Piece<'a> {
        let owners = threads.iter().map(|id| self.stock.owners_of_cpu(*id)).max().unwrap_or(0);
        let claims = threads.iter().map(|id| self.stock.claims_on_cpu(*id)).max().unwrap_or(0);
        Piece { core, threads, worth, owners, claims }
    }

    /// These cores, if all exist and are free.
    fn exactly(&self, cores: impl Iterator<Item = Option<&'a Core>>) -> Option<Vec<Piece<'a>>> {
        let free = |core: &'a Core| {
            Some(self.piece(core, &core.threads, 1)).filter(|piece| piece.claims < self.depth())
        };
        cores.map(|core| free(core?)).collect()
    }

    fn wanted(&self) -> Wanted {
        let asked = &self.need.request.cores;
        let task = self.need.request.cpus_per_task();
        let threads = self.stock.site.host.hardware.topology.threads_per_core();
        let by_tasks = asked.tasks_per_core.map(|tasks| tasks.saturating_mul(task));
        let slot_is_core =
            (threads > 1 && self.stock.site.slots as usize <= self.stock.site.cores().len()).then_some(1);
        let limits = [asked.threads_per_core, by_tasks, slot_is_core];
        let per_core = limits.into_iter().flatten().min().map(|most| most.min(threads));
        // A task that may not share a core leaves the rest of its last one unused.
        let padded = match (asked.tasks_per_core, per_core) {
            (Some(1), Some(per_core)) => task.next_multiple_of(per_core),
            _ => task,
        };
        Wanted {
            amount: self.slots + self.slots / task * (padded - task),
            per_core,
            per_socket: asked.tasks_per_socket.map_or(u32::MAX, |tasks| tasks.saturating_mul(padded)),
        }
    }

    /// The pieces that will do, the best first: free ones, near its GPUs, in one node or else one socket, and in idle cores.
    fn ranked(&self, wanted: Wanted) -> Vec<Piece<'a>> {
        let site = self.stock.site;
        let mut pieces = Vec::new();
        for core in site.cores() {
            match wanted.per_core {
                Some(most) => {
                    pieces.push(self.piece(core, &core.threads, most.min(core.threads.len() as u32)))
                }
                None => pieces.extend(core.threads.chunks(1).map(|thread| self.piece(core, thread, 1))),
            }
        }
        let near_sockets: Vec<u32> = self.near.iter().filter_map(|node| site.socket_of_node(*node)).collect();
        if self.need.request.is_particular_about_cpus() {
            let must_be_near = self.need.request.gpus.as_ref().is_some_and(|gpus| gpus.must_be_near);
            let is_near =
                |piece: &Piece<'_>| near_sockets.is_empty() || near_sockets.contains(&piece.core.socket);
            pieces.retain(|piece| piece.claims < self.depth() && (!must_be_near || is_near(piece)));
        }
        let mut idle_in_node: BTreeMap<u32, u32> = BTreeMap::new();
        let mut idle_in_socket: BTreeMap<u32, u32> = BTreeMap::new();
        for piece in &pieces {
            let idle = if piece.claims == 0 { piece.worth } else { 0 };
            *idle_in_node.entry(piece.core.node).or_default() += idle;
            *idle_in_socket.entry(piece.core.socket).or_default() += idle;
        }
        pieces.sort_by_cached_key(|piece| {
            let Core { socket, node, threads, .. } = piece.core;
            let distance = (!self.near.contains(node), !near_sockets.contains(socket));
            let overflow =
                (idle_in_node[node] < wanted.amount).then(|| (Reverse(idle_in_socket[socket]), *socket));
            let in_core: u32 = threads.iter().map(|id| self.stock.claims_on_cpu(*id)).sum();
            let is_firm = piece.threads.iter().any(|id| self.stock.has_firm_owner(*id));
            (
                is_firm,
                piece.owners,
                piece.claims,
                distance,
                overflow,
                Reverse(idle_in_node[node]),
                *node,
                in_core,
            )
        });
        pieces
    }

    fn gather(&self, wanted: Wanted) -> Option<Vec<Piece<'a>>> {
        let mut pieces = self.ranked(wanted);
        // Each of its GPUs gets an equal part of the CPUs from its own node, before any gets more.
        let mut due: BTreeMap<u32, u32> = BTreeMap::new();
        for node in self.near {
            *due.entry(*node).or_default() += wanted.amount / self.near.len() as u32;
        }
        let is_due = |piece: &Piece<'_>| {
            let left = due.get_mut(&piece.core.node).filter(|left| **left > 0 && piece.claims == 0);
            left.map(|left| *left = left.saturating_sub(piece.worth)).is_some()
        };
        let (first, rest): (Vec<_>, Vec<_>) = pieces.drain(..).partition(is_due);

        let mut covered = 0;
        let mut given: BTreeMap<u32, u32> = BTreeMap::new();
        let mut if_shared: BTreeMap<u32, u32> = BTreeMap::new();
        for piece in first.into_iter().chain(rest) {
            let in_socket = given.entry(piece.core.socket).or_default();
            let worth = piece.worth.min(wanted.per_socket - *in_socket);
            if covered < wanted.amount && worth > 0 {
                *in_socket += worth;
                covered += worth;
                *if_shared.entry(piece.core.socket).or_default() +=
                    piece.worth * self.depth().saturating_sub(piece.claims);
                pieces.push(piece);
            }
        }
        let capacity: u32 = if_shared.values().map(|amount| wanted.per_socket.min(*amount)).sum();
        (capacity >= wanted.amount || !self.need.request.is_particular_about_cpus()).then_some(pieces)
    }
}
