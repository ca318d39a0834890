//! The options for a step's GPUs and memory, and for the binding of its tasks.
//!
//! A value that is not understood gives a warning and no error.

use std::collections::BTreeMap;

use plan::steps::binding::{CpuBind, CpuOptions, GpuBind, Level, SocketOrder};
use plan::steps::{Gpus, Memory};
use queue::steps::host::Binding;

use super::job::Job;
use crate::job::options::getopt::Given;
use crate::job::options::slurm::bytes;
use crate::warn;

/// The options that a step inherits, and the variables that hold them.
const INHERITED: [(&str, &str); 9] = [
    ("cpu-bind", "SLURM_CPU_BIND"),
    ("hint", "SLURM_HINT"),
    ("threads-per-core", "SLURM_THREADS_PER_CORE"),
    ("ntasks-per-core", "SLURM_NTASKS_PER_CORE"),
    ("ntasks-per-socket", "SLURM_NTASKS_PER_SOCKET"),
    ("distribution", "SLURM_DISTRIBUTION"),
    ("gpu-bind", "SLURM_GPU_BIND"),
    ("gpus-per-task", "SLURM_GPUS_PER_TASK"),
    ("ntasks-per-gpu", "SLURM_NTASKS_PER_GPU"),
];
/// Those of them that mean nothing to a new job.
const ONLY_FOR_STEPS: [&str; 2] = ["cpu-bind", "gpu-bind"];

/// A number of GPUs, with the option that has asked for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GpuOption {
    pub name: &'static str,
    pub gpus: Gpus,
    pub kind: Option<String>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Resources {
    /// `--gres`, `--gpus` and their kin that do not count tasks.
    pub gpus: Option<GpuOption>,
    pub cpus_per_gpu: Option<u32>,
    pub memory: Memory,
    /// The command line's values for [`INHERITED`].
    own: BTreeMap<&'static str, String>,
    sockets_per_node: Option<u32>,
}

fn understood<T>(name: &str, value: &str, parsed: Option<T>) -> Option<T> {
    if parsed.is_none() {
        warn(&format!("--{name}={} is not understood, and has no effect", value.escape_debug()));
    }
    parsed
}

fn positive(name: &str, value: &str) -> Option<u32> {
    understood(name, value, value.parse().ok().filter(|count| *count > 0))
}

/// Reads `[TYPE:]COUNT`, or a type alone.
fn gpu_option(name: &'static str, value: &str, form: fn(u32) -> Gpus) -> Option<GpuOption> {
    let (kind, count) = match value.rsplit_once(':') {
        Some(both) => both,
        None if name == "gres" && value.parse::<u32>().is_err() => (value, "1"),
        None => ("", value),
    };
    let gpus = match understood(name, value, count.parse().ok())? {
        0 => Gpus::None,
        count => form(count),
    };
    Some(GpuOption { name, gpus, kind: Some(kind.to_owned()).filter(|kind| !kind.is_empty()) })
}

/// A value of `--cpu-bind` or `--gpu-bind`.
struct BindValue {
    is_verbose: bool,
    /// The type. It may be empty.
    rest: String,
}

fn bind_value(value: &str) -> BindValue {
    let is_flag = |word: &&str| ["v", "verbose", "q", "quiet"].contains(word);
    let (flags, rest): (Vec<&str>, Vec<&str>) = value.split(',').partition(is_flag);
    BindValue { is_verbose: flags.last().is_some_and(|flag| flag.starts_with('v')), rest: rest.join(",") }
}

impl Resources {
    /// Reads the options that hold for a step in a new job too.
    pub fn take(given: &mut Vec<Given>) -> Resources {
        given.iter_mut().filter(|(name, _)| *name == "cpu_bind").for_each(|(name, _)| *name = "cpu-bind");
        let mut own: BTreeMap<_, _> = given.iter().filter(|(name, _)| is_inherited(name)).cloned().collect();
        own.retain(|_, value| !value.is_empty());
        let placed = given.extract_if(.., |(name, _)| *name == "mem-bind").last();
        if placed.is_some_and(|(_, value)| !["", "no", "none"].contains(&bind_value(&value).rest.as_str())) {
            warn("--mem-bind has no effect: the kernel prefers the memory that is nearest to a task");
        }
        given.retain(|(name, _)| !ONLY_FOR_STEPS.contains(name));
        Resources { own, ..Resources::default() }
    }

    /// Reads an option that a new job would have taken care of. False if it is none of these.
    pub fn set(&mut self, name: &'static str, value: &str) -> bool {
        let mut memory = |form: fn(u64) -> Memory| {
            let asked = understood(name, value, bytes(value)).filter(|bytes| *bytes > 0);
            self.memory = asked.map_or(Memory::Shared, form);
        };
        match name {
            "mem" => memory(Memory::PerHost),
            "mem-per-cpu" => memory(Memory::PerCpu),
            "mem-per-gpu" => memory(Memory::PerGpu),
            "gpus" => self.gpus = gpu_option(name, value, Gpus::Total),
            "gpus-per-node" | "gpus-per-socket" => self.gpus = gpu_option(name, value, Gpus::PerHost),
            "gres" => value.split(',').for_each(|entry| self.set_generic(entry)),
            "cpus-per-gpu" => self.cpus_per_gpu = positive(name, value),
            "sockets-per-node" => self.sockets_per_node = positive(name, value),
            _ => return is_inherited(name),
        }
        true
    }

    fn set_generic(&mut self, entry: &str) {
        let entry = entry.trim_start_matches("gres/").trim_start_matches("gres:");
        match entry.split_once(':').unwrap_or((entry, "1")) {
            ("gpu", value) => self.gpus = gpu_option("gres", value, Gpus::PerHost),
            (name, _) if name.eq_ignore_ascii_case("none") => {
                self.gpus = gpu_option("gres", "0", Gpus::PerHost)
            }
            _ => warn(&format!("--gres={} has no effect on a step", entry.escape_debug())),
        }
    }

    /// Adds what depends on several options.
    pub fn finish(&mut self) {
        match (&mut self.gpus, self.sockets_per_node) {
            (Some(GpuOption { name: "gpus-per-socket", gpus: Gpus::PerHost(count), .. }), sockets) => {
                *count = count.saturating_mul(sockets.unwrap_or(1));
            }
            (_, Some(_)) => warn("--sockets-per-node has no effect on a step without --gpus-per-socket"),
            (_, None) => {}
        }
    }

    /// `--gpus-per-task` or `--ntasks-per-gpu` on the command line.
    pub fn gpus_by_task(&self) -> Option<GpuOption> {
        by_task(|name| self.own.get(name).cloned())
    }

    /// The binding of tasks that have this many CPUs each. `gpus` holds without `--gpu-bind`. Without `inherits` only the
    /// command line counts.
    pub fn binding(&self, job: &Job, cpus_per_task: u32, gpus: GpuBind, inherits: bool) -> Binding {
        let value =
            |name: &str| self.own.get(name).cloned().or_else(|| inherited(job, name).filter(|_| inherits));
        let number = |name: &str| positive(name, &value(name)?);
        let cpu_value = bind_value(&value("cpu-bind").unwrap_or_default());
        let mut cpus = CpuOptions {
            bind: Some(&cpu_value.rest)
                .filter(|rest| !rest.is_empty())
                .and_then(|rest| understood("cpu-bind", rest, CpuBind::parse(rest))),
            cpus_per_task,
            threads_per_core: number("threads-per-core"),
            tasks_per_core: number("ntasks-per-core"),
            tasks_per_socket: number("ntasks-per-socket"),
            order: value("distribution").map(|value| socket_order(&value)).unwrap_or_default(),
        };
        if let Some(hint) = value("hint").filter(|_| !self.own.contains_key("threads-per-core")) {
            follow_hint(&hint, &mut cpus);
        }
        let asks = |name: &&str| match (*name, self.own.get(name)) {
            (_, None) => false,
            ("cpu-bind", _) => {
                cpu_value.is_verbose || cpus.bind.as_ref().is_some_and(|bind| *bind != CpuBind::None)
            }
            ("distribution", Some(value)) => value.contains(':'),
            _ => !name.contains("gpu"),
        };
        let cpu_option = INHERITED.into_iter().map(|(name, _)| name).find(asks).map(str::to_owned);
        let gpu_value = bind_value(&value("gpu-bind").unwrap_or_default());
        let asked = Some(&gpu_value.rest).filter(|rest| !rest.is_empty());
        let gpus = asked.and_then(|rest| understood("gpu-bind", rest, GpuBind::parse(rest))).unwrap_or(gpus);
        Binding { cpus, cpu_option, shows_cpus: cpu_value.is_verbose, gpus, shows_gpus: gpu_value.is_verbose }
    }

    /// Whether the command line has `--gpu-bind`.
    pub fn binds_gpus(&self) -> bool {
        self.own.contains_key("gpu-bind")
    }
}

fn is_inherited(name: &str) -> bool {
    INHERITED.iter().any(|(option, _)| *option == name)
}

/// The job's value of an option. A user can also set the variables of a binding outside a job.
fn inherited(job: &Job, name: &str) -> Option<String> {
    let (_, variable) = INHERITED.into_iter().find(|(option, _)| *option == name)?;
    let of_user = || std::env::var(variable).ok().filter(|_| name.ends_with("-bind"));
    job.variables.get(variable).cloned().or_else(of_user).filter(|value| !value.is_empty())
}

fn by_task(value: impl Fn(&str) -> Option<String>) -> Option<GpuOption> {
    let read = |name, form: fn(u32) -> Gpus| {
        gpu_option(name, &value(name)?, form).filter(|found| found.gpus != Gpus::None)
    };
    read("gpus-per-task", Gpus::PerTask).or_else(|| read("ntasks-per-gpu", Gpus::TasksPerGpu))
}

/// The job's own `--gpus-per-task` or `--ntasks-per-gpu`.
pub(super) fn gpus_by_task_of(job: &Job) -> Option<GpuOption> {
    by_task(|name| inherited(job, name))
}

fn socket_order(distribution: &str) -> SocketOrder {
    let mut parts = distribution.split([':', ',']).skip(1);
    let order = match parts.next() {
        None | Some("cyclic" | "*" | "") => Some(SocketOrder::Cyclic),
        Some("block") => Some(SocketOrder::Block),
        Some("fcyclic") => Some(SocketOrder::FullCyclic),
        Some(_) => None,
    };
    if order.is_none() || parts.any(|part| !["block", "*"].contains(&part)) {
        warn(&format!(
            "--distribution={} has an effect only on nodes and sockets",
            distribution.escape_debug()
        ));
    }
    order.unwrap_or_default()
}

fn follow_hint(hint: &str, cpus: &mut CpuOptions) {
    let known = match hint {
        "nomultithread" | "multithread" => Some(Level::Thread),
        "compute_bound" | "memory_bound" => Some(Level::Core),
        _ => None,
    };
    if let Some(level) = understood("hint", hint, known) {
        cpus.bind.get_or_insert(CpuBind::To(level));
        cpus.threads_per_core = (hint != "multithread").then_some(1);
    }
}
