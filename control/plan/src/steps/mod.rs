//! Chooses the hosts, CPUs, GPUs and memory of a step within its job. Hosts, CPUs and GPUs are places in the job's lists.
//!
//! 1. No CPU, GPU or byte has two owners (`a_step_waits_for_what_others_own`).
//! 2. A step waits only for what it owns (`what_a_step_only_uses_delays_no_other`).

pub mod binding;

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use crate::Ranges;

/// What the job has on one host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Capacity {
    /// Its slots.
    pub cpus: u32,
    /// The type of each GPU. It matters only to a step that names one.
    pub gpus: Vec<String>,
    /// 0 means no limit.
    pub memory_bytes: u64,
}

/// The GPUs that a step asks for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Gpus {
    /// It sees all of the job's, and takes none from other steps.
    #[default]
    All,
    /// `--gres=none`.
    None,
    /// `--gres` and `--gpus-per-node`.
    PerHost(u32),
    /// `--gpus-per-task`.
    PerTask(u32),
    /// `--gpus`. Each host gets at least one.
    Total(u32),
    /// `--ntasks-per-gpu`.
    TasksPerGpu(u32),
}

/// The memory that a step asks for, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Memory {
    /// It shares the job's.
    #[default]
    Shared,
    /// `--mem`.
    PerHost(u64),
    /// `--mem-per-cpu`.
    PerCpu(u64),
    /// `--mem-per-gpu`.
    PerGpu(u64),
}

/// What a step waits for, and then keeps from other steps. It only uses the rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Owns {
    /// Its CPUs.
    pub cpus: bool,
    /// Its GPUs.
    pub gpus: bool,
    /// Its memory.
    pub memory: bool,
}

impl Owns {
    /// An ordinary step.
    pub const ALL: Owns = Owns { cpus: true, gpus: true, memory: true };
    /// A step with `--overlap`.
    pub const NOTHING: Owns = Owns { cpus: false, gpus: false, memory: false };
}

/// What a step needs.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Need {
    /// The number of its tasks.
    pub tasks: u32,
    /// The number of its hosts.
    pub nodes: usize,
    /// The most tasks on a host.
    pub most_per_node: u32,
    /// At least 1.
    pub cpus_per_task: u32,
    /// The least CPUs for each of its GPUs.
    pub cpus_per_gpu: u32,
    /// A host may get more tasks than it has CPUs for.
    pub overcommits: bool,
    /// The hosts that it must use.
    pub required: Vec<usize>,
    /// The other hosts that it may use.
    pub optional: Vec<usize>,
    /// Its GPUs.
    pub gpus: Gpus,
    /// The type of its GPUs.
    pub gpu_kind: Option<String>,
    /// It gets the job's first GPUs, whoever uses them. Otherwise it gets the least used ones.
    pub takes_first_gpus: bool,
    /// Its memory.
    pub memory: Memory,
    /// What it keeps from other steps.
    pub owns: Owns,
}

/// What a step has on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// The host.
    pub host: usize,
    /// The number of its tasks.
    pub tasks: u32,
    /// The CPUs of its tasks.
    pub cpus: Ranges,
    /// The GPUs that it has asked for.
    pub gpus: Ranges,
    /// Its own limit; 0 if it has none.
    pub memory_bytes: u64,
    /// What it keeps from other steps.
    pub owns: Owns,
}

/// What a step can have on one host, with the best places first.
#[derive(Debug)]
struct Offer {
    cpus: Vec<u64>,
    gpus: Vec<u64>,
    /// All of the job's GPUs there.
    gpu_count: u32,
    memory_bytes: u64,
}

/// One step's use of some places.
struct Use<'a> {
    places: &'a Ranges,
    is_owner: bool,
}

/// The places below `count` with the least used first. A step that `owns` gets none of another owner.
fn least_used<'a>(count: usize, uses: impl Iterator<Item = Use<'a>>, owns: bool) -> Vec<u64> {
    let mut users = vec![0u32; count];
    let mut is_owned = vec![false; count];
    for Use { places, is_owner } in uses {
        for place in places.iter().map(|place| place as usize).take_while(|place| *place < count) {
            users[place] += 1;
            is_owned[place] |= is_owner;
        }
    }
    let mut places: Vec<usize> = (0..count).filter(|place| !(owns && is_owned[*place])).collect();
    places.sort_by_key(|place| users[*place]);
    places.into_iter().map(|place| place as u64).collect()
}

impl Need {
    /// Tasks of one CPU each, on any `nodes` of the job's `hosts`.
    pub fn new(tasks: u32, nodes: usize, hosts: usize) -> Need {
        Need {
            tasks,
            nodes,
            most_per_node: tasks,
            cpus_per_task: 1,
            cpus_per_gpu: 0,
            overcommits: false,
            required: Vec::new(),
            optional: (0..hosts).collect(),
            gpus: Gpus::All,
            gpu_kind: None,
            takes_first_gpus: false,
            memory: Memory::Shared,
            owns: Owns::ALL,
        }
    }

    fn offer(&self, capacity: &Capacity, held: &[&Part]) -> Offer {
        let cpu_uses = held.iter().map(|part| Use { places: &part.cpus, is_owner: part.owns.cpus });
        let gpu_uses = held.iter().map(|part| Use { places: &part.gpus, is_owner: part.owns.gpus });
        let mut gpus = least_used(capacity.gpus.len(), gpu_uses, self.owns.gpus);
        gpus.retain(|place| {
            self.gpu_kind
                .as_ref()
                .is_none_or(|kind| kind.eq_ignore_ascii_case(&capacity.gpus[*place as usize]))
        });
        if self.takes_first_gpus {
            gpus.sort_unstable();
        }
        let owners = held.iter().filter(|part| self.owns.memory && part.owns.memory);
        let memory_bytes = match capacity.memory_bytes {
            0 => u64::MAX,
            all => owners.fold(all, |left, part| left.saturating_sub(part.memory_bytes)),
        };
        let cpus = least_used(capacity.cpus as usize, cpu_uses, self.owns.cpus);
        Offer { cpus, gpus, gpu_count: capacity.gpus.len() as u32, memory_bytes }
    }

    /// The least GPUs for these tasks on one host.
    fn gpus_for(&self, tasks: u32) -> u32 {
        match self.gpus {
            Gpus::All | Gpus::None => 0,
            Gpus::PerHost(count) => count,
            Gpus::PerTask(count) => count.saturating_mul(tasks),
            Gpus::Total(_) => 1,
            Gpus::TasksPerGpu(count) => tasks.div_ceil(count.max(1)),
        }
    }

    /// The CPUs and the memory for some tasks and GPUs. `None` if the offer has too little.
    fn fit(&self, offer: &Offer, tasks: u32, gpus: u32) -> Option<Amounts> {
        let seen = if self.gpus == Gpus::All { offer.gpu_count } else { gpus };
        let free = offer.cpus.len() as u32;
        let wanted = tasks.saturating_mul(self.cpus_per_task).max(seen.saturating_mul(self.cpus_per_gpu));
        let cpus = if self.overcommits { wanted.min(free).max(1) } else { wanted };
        let memory_bytes = match self.memory {
            Memory::Shared => 0,
            Memory::PerHost(bytes) => bytes,
            Memory::PerCpu(bytes) => bytes.saturating_mul(cpus.into()),
            Memory::PerGpu(bytes) => bytes.saturating_mul(seen.into()),
        };
        let fits = cpus <= free && gpus as usize <= offer.gpus.len() && memory_bytes <= offer.memory_bytes;
        fits.then_some(Amounts { cpus, memory_bytes })
    }

    /// The most tasks that fit on a host.
    fn room(&self, offer: &Offer) -> u32 {
        let mut least = 0;
        let mut most = self.most_per_node.min(self.tasks);
        while least < most {
            let middle = most - (most - least) / 2;
            match self.fit(offer, middle, self.gpus_for(middle)) {
                Some(_) => least = middle,
                None => most = middle - 1,
            }
        }
        least
    }

    /// Spreads the tasks evenly over the required hosts and the first of `optional`.
    fn spread(&self, optional: &[usize], offers: &[Offer], rooms: &[u32]) -> Option<Vec<Part>> {
        let mut hosts: Vec<usize> = self.required.iter().chain(optional).copied().take(self.nodes).collect();
        hosts.sort_unstable();
        if hosts.len() < self.nodes || hosts.iter().any(|host| rooms[*host] == 0) {
            return None;
        }
        let mut tasks = vec![0; hosts.len()];
        deal(self.tasks, &mut tasks, |index, count| count <= rooms[hosts[index]])?;
        let mut gpus: Vec<u32> = tasks.iter().map(|tasks| self.gpus_for(*tasks)).collect();
        if let Gpus::Total(total) = self.gpus {
            let fits = |index: usize, count| self.fit(&offers[hosts[index]], tasks[index], count).is_some();
            deal(total.checked_sub(hosts.len() as u32)?, &mut gpus, fits)?;
        }
        let part = |(index, host): (usize, &usize)| {
            let offer = &offers[*host];
            let amounts = self.fit(offer, tasks[index], gpus[index])?;
            Some(Part {
                host: *host,
                tasks: tasks[index],
                cpus: offer.cpus.iter().copied().take(amounts.cpus as usize).collect(),
                gpus: offer.gpus.iter().copied().take(gpus[index] as usize).collect(),
                memory_bytes: amounts.memory_bytes,
                owns: self.owns,
            })
        };
        hosts.iter().enumerate().map(part).collect()
    }
}

struct Amounts {
    cpus: u32,
    memory_bytes: u64,
}

/// Adds `left` to the counts, one to each in turn. `fits` says whether an index can have a count.
fn deal(mut left: u32, counts: &mut [u32], fits: impl Fn(usize, u32) -> bool) -> Option<()> {
    while left > 0 {
        let before = left;
        for (index, count) in counts.iter_mut().enumerate() {
            if left > 0 && fits(index, *count + 1) {
                *count += 1;
                left -= 1;
            }
        }
        if left == before {
            return None;
        }
    }
    Some(())
}

/// The parts of a new step, in the order of the hosts. `held` has those of the live steps. `None` if it does not fit now.
pub fn choose(need: &Need, hosts: &[Capacity], held: &[Part]) -> Option<Vec<Part>> {
    let mut by_host = vec![Vec::new(); hosts.len()];
    held.iter().filter(|part| part.host < hosts.len()).for_each(|part| by_host[part.host].push(part));
    let offers: Vec<Offer> = hosts.iter().zip(&by_host).map(|(host, held)| need.offer(host, held)).collect();
    let rooms: Vec<u32> = offers.iter().map(|offer| need.room(offer)).collect();
    let mut optional: Vec<usize> = need.optional.iter().copied().filter(|host| rooms[*host] > 0).collect();
    need.spread(&optional, &offers, &rooms)
        .or_else(|| {
            optional.sort_by_key(|host| Reverse(rooms[*host]));
            need.spread(&optional, &offers, &rooms)
        })
        .or_else(|| {
            optional.sort_by_key(|host| Reverse(offers[*host].gpus.len()));
            need.spread(&optional, &offers, &rooms)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two hosts with four CPUs and 1,000 bytes each. The first has one GPU, and the second three.
    fn job() -> Vec<Capacity> {
        let host = |gpus: &[&str]| Capacity {
            cpus: 4,
            gpus: gpus.iter().map(|kind| (*kind).to_owned()).collect(),
            memory_bytes: 1000,
        };
        vec![host(&["a"]), host(&["a", "b", "b"])]
    }

    /// Starts the steps one after the other. Each part is `HOST:CPUS/GPUS/BYTES`.
    fn start(needs: &[Need]) -> Vec<String> {
        let mut held = Vec::new();
        let digits = |places: &Ranges| places.iter().map(|place| place.to_string()).collect::<String>();
        let show = |part: &Part| {
            format!("{}:{}/{}/{}", part.host, digits(&part.cpus), digits(&part.gpus), part.memory_bytes)
        };
        let start = |need: &Need| {
            let Some(parts) = choose(need, &job(), &held) else { return "waits".to_owned() };
            held.extend(parts.iter().cloned());
            Vec::from_iter(parts.iter().map(show)).join(" ")
        };
        needs.iter().map(start).collect()
    }

    fn one() -> Need {
        Need::new(1, 1, 2)
    }

    #[test]
    fn a_step_waits_for_what_others_own() {
        let cpus = Need { cpus_per_task: 3, ..one() };
        assert_eq!(start(&vec![cpus; 3]), ["0:012//0", "1:012//0", "waits"]);
        let gpus = Need { gpus: Gpus::PerHost(1), ..one() };
        assert_eq!(start(&vec![gpus; 5]), ["0:0/0/0", "1:0/0/0", "1:1/1/0", "1:2/2/0", "waits"]);
        let memory = Need { memory: Memory::PerHost(600), ..one() };
        assert_eq!(start(&vec![memory; 3]), ["0:0//600", "1:0//600", "waits"]);
    }

    #[test]
    fn what_a_step_only_uses_delays_no_other() {
        let owner = Need { gpus: Gpus::PerHost(2), memory: Memory::PerHost(1000), ..one() };
        let user = Need { owns: Owns::NOTHING, ..owner.clone() };
        let watcher = Need { takes_first_gpus: true, ..user.clone() };
        assert_eq!(
            start(&[user.clone(), owner.clone(), owner, user, watcher]),
            ["1:0/01/1000", "1:1/02/1000", "waits", "1:2/12/1000", "1:3/01/1000"]
        );
    }

    #[test]
    fn each_form_of_a_request_has_its_amounts() {
        let four = Need::new(4, 2, 2);
        for (need, expected) in [
            (Need { gpus: Gpus::PerTask(1), ..four.clone() }, "0:0/0/0 1:012/012/0"),
            (Need { gpus: Gpus::Total(3), ..four.clone() }, "0:01/0/0 1:01/01/0"),
            (Need { gpus: Gpus::Total(1), ..four.clone() }, "waits"),
            (Need { gpus: Gpus::TasksPerGpu(2), ..four.clone() }, "0:01/0/0 1:01/0/0"),
            (Need { memory: Memory::PerCpu(300), ..four }, "0:01//600 1:01//600"),
            (Need { gpus: Gpus::Total(3), ..one() }, "1:0/012/0"),
            (Need { gpus: Gpus::PerHost(1), gpu_kind: Some("B".into()), ..one() }, "1:0/1/0"),
            (
                Need { gpus: Gpus::Total(2), cpus_per_gpu: 2, memory: Memory::PerGpu(50), ..one() },
                "1:0123/01/100",
            ),
            (Need { overcommits: true, ..Need::new(9, 1, 2) }, "0:0123//0"),
        ] {
            assert_eq!(start(std::slice::from_ref(&need)), [expected], "{need:?}");
        }
    }
}
