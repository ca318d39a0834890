//! Divides the CPUs and GPUs that a step has on one host among its tasks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::hardware::Cpu;

/// The most entries of a list such as that of `map_cpu`, with its repetitions.
const ENTRIES_MAX: usize = 4_096;

/// A unit of a host to which a task is bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Level {
    /// A hardware thread.
    Thread,
    /// A core with its threads.
    Core,
    /// A socket.
    Socket,
    /// A NUMA node, which Slurm calls a locality domain.
    Node,
}

impl Level {
    fn of(self, cpu: &Cpu) -> u32 {
        match self {
            Level::Thread => cpu.id,
            Level::Core => cpu.core,
            Level::Socket => cpu.socket,
            Level::Node => cpu.node,
        }
    }

    fn units(self, cpus: &[Cpu]) -> BTreeSet<u32> {
        cpus.iter().map(|cpu| self.of(cpu)).collect()
    }
}

/// The type of `--cpu-bind`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CpuBind {
    /// Each task gets all CPUs of the step.
    None,
    /// Each task gets the units in which its CPUs are.
    To(Level),
    /// The n-th task of a host gets the n-th unit.
    Rank(Level),
    /// The host's numbers of the units for each task. The list repeats.
    List(Level, Vec<Vec<u32>>),
}

/// The type of `--gpu-bind`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum GpuBind {
    /// Each task sees all GPUs of the step.
    #[default]
    None,
    /// Each task sees those of its NUMA nodes.
    Closest,
    /// Each task has this many.
    PerTask(u32),
    /// This many tasks share one.
    Single(u32),
    /// The numbers of the GPUs for each task. The list repeats.
    List(Vec<Vec<u32>>),
}

/// Reads a list such as `0*2,0x3`. In a mask each bit is a number.
fn list(text: &str, has_masks: bool) -> Option<Vec<Vec<u32>>> {
    let mut entries = Vec::new();
    for entry in text.split(',') {
        let (entry, times) = entry.split_once('*').unwrap_or((entry, "1"));
        let hexadecimal = entry.strip_prefix("0x").or(entry.strip_prefix("0X"));
        let numbers = match (has_masks, hexadecimal) {
            (true, digits) => bits(digits.unwrap_or(entry))?,
            (false, Some(digits)) => vec![u32::from_str_radix(digits, 16).ok()?],
            (false, None) => vec![entry.parse().ok()?],
        };
        let times = times.parse().ok().filter(|times| (1..=ENTRIES_MAX - entries.len()).contains(times))?;
        entries.extend(std::iter::repeat_n(numbers, times));
    }
    Some(entries)
}

fn bits(digits: &str) -> Option<Vec<u32>> {
    let mut numbers = Vec::new();
    for (digit, first) in digits.chars().rev().zip((0..).step_by(4)) {
        let value = digit.to_digit(16)?;
        numbers.extend((0..4).filter(|bit| value & (1 << bit) != 0).map(|bit| first + bit));
    }
    Some(numbers).filter(|numbers| !numbers.is_empty())
}

/// Writes numbers as a hexadecimal mask.
pub fn mask(numbers: &[u32]) -> String {
    let mut digits = vec![0u8; numbers.iter().max().map_or(1, |last| *last as usize / 4 + 1)];
    numbers.iter().for_each(|number| digits[*number as usize / 4] |= 1 << (number % 4));
    digits.iter().rev().fold("0x".to_owned(), |text, digit| format!("{text}{digit:X}"))
}

impl CpuBind {
    /// Reads a type, without `verbose` or `quiet`.
    pub fn parse(text: &str) -> Option<CpuBind> {
        let (name, entries) = text.split_once([':', '=']).unwrap_or((text, ""));
        Some(match name.to_ascii_lowercase().as_str() {
            "no" | "none" => CpuBind::None,
            "thread" | "threads" => CpuBind::To(Level::Thread),
            "core" | "cores" => CpuBind::To(Level::Core),
            "socket" | "sockets" => CpuBind::To(Level::Socket),
            "ldom" | "ldoms" => CpuBind::To(Level::Node),
            "rank" => CpuBind::Rank(Level::Thread),
            "rank_ldom" => CpuBind::Rank(Level::Node),
            "map_cpu" => CpuBind::List(Level::Thread, list(entries, false)?),
            "mask_cpu" => CpuBind::List(Level::Thread, list(entries, true)?),
            "map_ldom" => CpuBind::List(Level::Node, list(entries, false)?),
            "mask_ldom" => CpuBind::List(Level::Node, list(entries, true)?),
            _ => return None,
        })
    }
}

impl GpuBind {
    /// Reads a type, without `verbose`.
    pub fn parse(text: &str) -> Option<GpuBind> {
        let (name, value) = text.split_once(':').unwrap_or((text, ""));
        let count = value.parse().ok().filter(|count| *count > 0);
        Some(match name.to_ascii_lowercase().as_str() {
            "none" => GpuBind::None,
            "closest" => GpuBind::Closest,
            "per_task" => GpuBind::PerTask(count?),
            "single" => GpuBind::Single(count?),
            "map_gpu" => GpuBind::List(list(value, false)?),
            "mask_gpu" => GpuBind::List(list(value, true)?),
            _ => return None,
        })
    }
}

/// The second part of `--distribution`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SocketOrder {
    /// The tasks fill one socket after the other.
    Block,
    /// Each task begins on the next socket.
    #[default]
    Cyclic,
    /// Each CPU of a task is on the next socket.
    FullCyclic,
}

/// The options that bind tasks to CPUs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuOptions {
    /// `None` binds the tasks only if they fill the step's threads, cores or sockets.
    pub bind: Option<CpuBind>,
    /// The CPUs that each task gets.
    pub cpus_per_task: u32,
    /// The most threads of a core that are used.
    pub threads_per_core: Option<u32>,
    /// `--ntasks-per-core`.
    pub tasks_per_core: Option<u32>,
    /// `--ntasks-per-socket`.
    pub tasks_per_socket: Option<u32>,
    /// The order in which the tasks get the sockets.
    pub order: SocketOrder,
}

/// The CPUs or GPUs of each task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Division<T> {
    /// By the tasks' places on the host. No list is empty, unless the step has nothing to divide.
    pub tasks: Vec<Vec<T>>,
    /// An option that could not be followed.
    pub warning: Option<&'static str>,
}

/// The CPUs behind some of a job's `slots`. A job can have more or fewer CPUs than slots.
pub fn cpus_at(job: &[Cpu], slots: u32, places: impl Iterator<Item = u64>) -> Vec<Cpu> {
    let first = |place: u64| (place.saturating_mul(job.len() as u64) / u64::from(slots.max(1))) as usize;
    let places = places.take_while(|place| *place < u64::from(slots));
    let indexes: BTreeSet<usize> =
        places.flat_map(|place| first(place)..first(place + 1).max(first(place) + 1)).collect();
    indexes.into_iter().filter_map(|index| job.get(index).copied()).collect()
}

fn first_threads(cpus: &[Cpu], most: u32) -> Vec<Cpu> {
    let mut seen: BTreeMap<u32, u32> = BTreeMap::new();
    let is_early = |cpu: &Cpu| {
        let count = seen.entry(cpu.core).or_default();
        *count += 1;
        *count <= most
    };
    cpus.iter().copied().filter(is_early).collect()
}

impl CpuOptions {
    /// Divides the step's `cpus`, in which the threads of a core and the cores of a socket are neighbours.
    pub fn divide(&self, cpus: &[Cpu], tasks: usize) -> Division<Cpu> {
        let needed = tasks * self.cpus_per_task.max(1) as usize;
        let mut warning = None;
        let mut pool = first_threads(cpus, self.threads_per_core.unwrap_or(u32::MAX));
        if pool.len() < needed.min(cpus.len()) {
            warning =
                Some("the step has too few cores for --hint or --threads-per-core, and uses all threads");
            pool = cpus.to_vec();
        }
        let (level, units) = match self.bind.clone().unwrap_or_else(|| self.automatic(&pool, tasks, needed)) {
            CpuBind::None => return Division { tasks: vec![pool; tasks], warning },
            CpuBind::To(level) => (level, self.hand_out(&pool, level, tasks, needed)),
            CpuBind::Rank(level) => (level, level.units(&pool).into_iter().map(|unit| vec![unit]).collect()),
            CpuBind::List(level, units) => (level, units),
        };
        let widen = |units: &Vec<u32>| {
            let own: Vec<Cpu> = pool.iter().copied().filter(|cpu| units.contains(&level.of(cpu))).collect();
            if own.is_empty() {
                warning = Some("--cpu-bind names CPUs outside the step, so a task gets all of the step's");
                return pool.clone();
            }
            own
        };
        let tasks = units.iter().cycle().take(tasks).map(widen).collect();
        Division { tasks, warning }
    }

    fn automatic(&self, pool: &[Cpu], tasks: usize, needed: usize) -> CpuBind {
        if self.threads_per_core.is_some() {
            CpuBind::To(Level::Thread)
        } else if self.tasks_per_core.is_some() || needed == Level::Core.units(pool).len() {
            CpuBind::To(Level::Core)
        } else if needed == pool.len() {
            CpuBind::To(Level::Thread)
        } else if self.tasks_per_socket.is_some()
            || (needed == tasks && tasks == Level::Socket.units(pool).len())
        {
            CpuBind::To(Level::Socket)
        } else {
            CpuBind::None
        }
    }

    /// Gives each task its CPUs, and returns their units. It begins again when all are taken.
    fn hand_out(&self, pool: &[Cpu], level: Level, tasks: usize, needed: usize) -> Vec<Vec<u32>> {
        let has_own_cores = level != Level::Thread
            && needed <= Level::Core.units(pool).len()
            && self.tasks_per_core.is_none_or(|count| count == 1);
        let pool = if has_own_cores { first_threads(pool, 1) } else { pool.to_vec() };
        let domain = if level == Level::Node { Level::Node } else { Level::Socket };
        let groups = pool.chunk_by(|a, b| domain.of(a) == domain.of(b));
        let full: Vec<VecDeque<Cpu>> = groups.map(|cpus| cpus.iter().copied().collect()).collect();
        let mut left = full.clone();
        let mut turn = 0;
        let mut all = Vec::new();
        for task in 1..=tasks {
            let mut units = Vec::new();
            for _ in 0..self.cpus_per_task.max(1) {
                if left.iter().all(VecDeque::is_empty) {
                    left.clone_from(&full);
                }
                let mut turns = (0..left.len()).map(|offset| (turn + offset) % left.len());
                turn = turns.find(|turn| !left[*turn].is_empty()).unwrap_or(0);
                units.extend(left.get_mut(turn).and_then(VecDeque::pop_front).map(|cpu| level.of(&cpu)));
                turn += usize::from(self.order == SocketOrder::FullCyclic);
            }
            let is_full = self.tasks_per_socket.is_some_and(|most| task.is_multiple_of(most as usize));
            turn += usize::from(
                self.order == SocketOrder::Cyclic || (self.order == SocketOrder::Block && is_full),
            );
            all.push(units);
        }
        all
    }
}

/// A GPU of the job on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobGpu {
    /// Its entry in the job's `CUDA_VISIBLE_DEVICES`.
    pub name: String,
    /// The host's number for it.
    pub number: u32,
    /// The nearest NUMA node.
    pub node: Option<u32>,
}

impl GpuBind {
    /// Divides the step's `gpus` among tasks that have these CPUs. The result has places in `gpus`.
    pub fn divide(&self, gpus: &[JobGpu], cpus_of_tasks: &[Vec<Cpu>]) -> Division<usize> {
        let all: Vec<usize> = (0..gpus.len()).collect();
        let closest = |cpus: &[Cpu]| {
            let is_near = |place: &usize| cpus.iter().any(|cpu| gpus[*place].node == Some(cpu.node));
            let near: Vec<usize> = all.iter().copied().filter(is_near).collect();
            if near.is_empty() { all.clone() } else { near }
        };
        let named = |number: &u32| gpus.iter().position(|gpu| gpu.name == number.to_string());
        // A list has the numbers that CUDA uses in the job, or else places among the step's GPUs.
        let has_names =
            matches!(self, GpuBind::List(list) if list.iter().flatten().all(|id| named(id).is_some()));
        let mut users = vec![0u32; gpus.len()];
        let mut warning = None;
        let own = |(task, cpus): (usize, &Vec<Cpu>)| match self {
            _ if gpus.is_empty() => Vec::new(),
            GpuBind::None => all.clone(),
            GpuBind::Closest => closest(cpus),
            GpuBind::PerTask(count) => {
                let count = gpus.len().min(*count as usize);
                (0..count).map(|offset| (task * count + offset) % gpus.len()).collect()
            }
            GpuBind::Single(count) => {
                let candidates = closest(cpus).into_iter().chain(all.iter().copied());
                let place = candidates.min_by_key(|place| users[*place] / count.max(&1)).unwrap_or(0);
                users[place] += 1;
                vec![place]
            }
            GpuBind::List(list) => {
                let place = |id: &u32| if has_names { named(id) } else { all.get(*id as usize).copied() };
                let entry = list.get(task % list.len().max(1));
                let own: Vec<usize> = entry.into_iter().flatten().filter_map(place).collect();
                if own.is_empty() {
                    warning =
                        Some("--gpu-bind names a GPU outside the step, so a task gets the step's first");
                    return vec![0];
                }
                own
            }
        };
        let tasks = cpus_of_tasks.iter().enumerate().map(own).collect();
        Division { tasks, warning }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Two sockets with two cores of two threads each.
    fn host() -> Vec<Cpu> {
        (0..8).map(|id| Cpu { id, core: id / 2, socket: id / 4, node: id / 4 }).collect()
    }

    fn shown<T>(division: Division<T>, number: impl Fn(&T) -> u32) -> String {
        let task = |own: &Vec<T>| own.iter().map(|one| number(one).to_string()).collect::<String>();
        let tasks = Vec::from_iter(division.tasks.iter().map(task)).join(" ");
        if division.warning.is_some() { format!("{tasks} !") } else { tasks }
    }

    #[test]
    fn tasks_get_the_cpus_of_their_binding() {
        let plain = CpuOptions::default;
        let bind = |text| CpuOptions { bind: CpuBind::parse(text), ..plain() };
        let block = SocketOrder::Block;
        for (options, tasks, expected) in [
            (plain(), 1, "01234567"),
            (plain(), 2, "0123 4567"),
            (plain(), 3, "01234567 01234567 01234567"),
            (plain(), 4, "01 45 23 67"),
            (CpuOptions { cpus_per_task: 2, ..plain() }, 1, "01234567"),
            (CpuOptions { cpus_per_task: 2, order: block, ..plain() }, 4, "01 23 45 67"),
            (CpuOptions { cpus_per_task: 4, order: SocketOrder::FullCyclic, ..plain() }, 2, "0145 2367"),
            (CpuOptions { threads_per_core: Some(1), ..plain() }, 4, "0 4 2 6"),
            (CpuOptions { threads_per_core: Some(1), cpus_per_task: 4, ..plain() }, 2, "0123 4567 !"),
            (CpuOptions { tasks_per_core: Some(2), order: block, ..plain() }, 3, "01 01 23"),
            (CpuOptions { tasks_per_socket: Some(2), order: block, ..plain() }, 3, "0123 0123 4567"),
            (bind("none"), 2, "01234567 01234567"),
            (bind("threads"), 3, "0 4 1"),
            (bind("cores"), 3, "01 45 23"),
            (bind("ldoms"), 3, "0123 4567 0123"),
            (bind("rank"), 3, "0 1 2"),
            (bind("map_cpu:7*2,0x1"), 4, "7 7 1 7"),
            (bind("mask_cpu:0x3,f0,100"), 3, "01 4567 01234567 !"),
        ] {
            assert_eq!(shown(options.divide(&host(), tasks), |cpu| cpu.id), expected, "{options:?}");
        }
        for bad in ["", "core2", "map_cpu", "map_cpu:x", "mask_cpu:0", "map_cpu:0*0", "map_cpu:0*4096,1"] {
            assert_eq!(CpuBind::parse(bad), None, "{bad}");
        }
        assert_eq!(mask(&[0, 1, 11]), "0x803");
    }

    #[test]
    fn a_slot_has_its_part_of_the_jobs_cpus() {
        let ids = |slots, places: &[u64]| {
            Vec::from_iter(cpus_at(&host(), slots, places.iter().copied()).iter().map(|cpu| cpu.id))
        };
        assert_eq!(
            [ids(8, &[1, 2]), ids(4, &[1]), ids(16, &[4, 5, 6]), ids(8, &[2, 3, 9])],
            [[1, 2], [2, 3], [2, 3], [2, 3]]
        );
    }

    #[test]
    fn tasks_see_the_gpus_of_their_binding() {
        let gpu = |number: u32| JobGpu { name: number.to_string(), number, node: Some(number / 6) };
        let gpus = [4, 5, 6, 7].map(gpu);
        let on_sockets = [7, 0, 0].map(|id| vec![host()[id]]);
        for (text, expected) in [
            ("none", "4567 4567 4567"),
            ("closest", "67 45 45"),
            ("per_task:2", "45 67 45"),
            ("single:1", "6 4 5"),
            ("single:2", "6 4 4"),
            ("map_gpu:7,4", "7 4 7"),
            ("map_gpu:1*2,9", "5 5 4 !"),
            ("mask_gpu:0x3,0xC", "45 67 45"),
        ] {
            let division = GpuBind::parse(text).unwrap().divide(&gpus, &on_sockets);
            assert_eq!(shown(division, |place| gpus[*place].number), expected, "{text}");
        }
    }
}
