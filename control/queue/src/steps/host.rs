//! Turns a step's places on a host into the CPUs and GPUs of its tasks. Only that host knows what is behind the places.

use std::collections::BTreeMap;
use std::ops::Range;

use ha::stream::{Start, Step, Task};
use plan::hardware::Cpu;
use plan::request::is_default;
use plan::steps::binding::{self, CpuBind, CpuOptions, GpuBind, JobGpu, Level};
use plan::{Allocation, Ranges, RunKey, Share};
use serde::{Deserialize, Serialize};

/// Has the [`Shares`] of a job.
pub const SHARES: &str = "BRICKYARD_SHARES";
/// Has the job's [`HostShare`].
pub const HOST_SHARE: &str = "BRICKYARD_HOST_SHARE";
/// Lists the GPUs that a process may use. AMD's HIP counts it within [`VISIBLE_AMD_GPUS`].
pub const VISIBLE_GPUS: &str = "CUDA_VISIBLE_DEVICES";
/// The same for all programs on AMD's GPUs.
pub const VISIBLE_AMD_GPUS: &str = "ROCR_VISIBLE_DEVICES";

/// What a job has on each of its hosts, besides CPUs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Shares {
    /// The run that this describes.
    pub run: Option<RunKey>,
    /// `SLURM_JOB_ID`, if it is a task of an array.
    pub task_number: Option<u64>,
    /// The type of all its GPUs, if it is known.
    pub gpu_kind: Option<String>,
    /// The number of its GPUs.
    pub gpus: Vec<u32>,
    /// Its memory; 0 means no limit.
    pub memory_bytes: Vec<u64>,
    /// For a heterogeneous job: what each component has of the hosts.
    #[serde(skip_serializing_if = "is_default")]
    pub components: Vec<Vec<Portion>>,
}

/// What a component of a heterogeneous job has on one host. Other components may have the rest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Portion {
    /// The host's name.
    pub host: String,
    /// The slots that it has asked for.
    pub slots: u32,
    /// Its places among the job's CPUs there.
    pub cpus: Range<u32>,
    /// The number of the job's CPUs there.
    pub all_cpus: u32,
    /// Its places among the job's GPUs there.
    pub gpus: Vec<u32>,
    /// 0 means no limit.
    pub memory_bytes: u64,
}

impl Portion {
    /// Those of each component. Empty for an ordinary job.
    pub fn of_components(allocation: &Allocation) -> Vec<Vec<Portion>> {
        let mut taken: BTreeMap<String, u32> = BTreeMap::new();
        let mut portion = |own: &Share| {
            let all = allocation.shares.iter().find(|share| share.host == own.host).unwrap_or(own);
            let taken = taken.entry(own.host.clone()).or_default();
            let first = std::mem::replace(taken, *taken + own.cpu_count());
            Portion {
                host: own.host.clone(),
                slots: own.slots,
                cpus: first..*taken,
                all_cpus: all.cpu_count(),
                gpus: (0..)
                    .zip(all.gpus())
                    .filter_map(|(place, gpu)| own.gpus().contains(gpu).then_some(place))
                    .collect(),
                memory_bytes: own.memory_bytes(),
            }
        };
        allocation.components.iter().map(|shares| shares.iter().map(&mut portion).collect()).collect()
    }
}

/// What a job has on the host of a process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostShare {
    /// The number, core, socket and NUMA node of each CPU. Empty if the job is not bound.
    cpus: Vec<[u32; 4]>,
    gpus: Vec<JobGpu>,
    /// The names of the GPUs are entries of [`VISIBLE_AMD_GPUS`].
    #[serde(default)]
    is_amd: bool,
}

impl HostShare {
    /// Keeps the order of the GPUs, and sorts the CPUs so that near ones are neighbours.
    pub fn new(mut cpus: Vec<Cpu>, gpus: Vec<JobGpu>, is_amd: bool) -> HostShare {
        cpus.sort_by_key(|cpu| (cpu.socket, cpu.node, cpu.core, cpu.id));
        HostShare {
            cpus: cpus.iter().map(|cpu| [cpu.id, cpu.core, cpu.socket, cpu.node]).collect(),
            gpus,
            is_amd,
        }
    }

    fn cpus(&self) -> Vec<Cpu> {
        self.cpus.iter().map(|&[id, core, socket, node]| Cpu { id, core, socket, node }).collect()
    }
}

/// The options that bind a step's tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Binding {
    /// For the CPUs.
    pub cpus: CpuOptions,
    /// An option on the command line that has no effect unless the job is bound.
    pub cpu_option: Option<String>,
    /// `--cpu-bind=verbose`.
    pub shows_cpus: bool,
    /// For the GPUs.
    pub gpus: GpuBind,
    /// `--gpu-bind=verbose`.
    pub shows_gpus: bool,
}

/// What `srun` tells a host about a step's resources.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Placement {
    /// The job's slots on the host.
    pub slots: u32,
    /// The step's places among them. `None` gives it all.
    pub cpus: Option<Ranges>,
    /// Its places among the job's GPUs. `None` gives it all.
    pub gpus: Option<Ranges>,
    /// How the tasks divide both.
    pub binding: Binding,
}

/// The text of one of these types in a variable or a frame.
pub fn encode(value: &impl Serialize) -> String {
    // These types have no map and no custom serializer, so it cannot fail.
    serde_json::to_string(value).unwrap_or_default()
}

/// The reverse of [`encode`].
pub fn decode<T: serde::de::DeserializeOwned>(text: Option<&String>) -> Option<T> {
    serde_json::from_str(text?).ok()
}

fn joined<T: ToString>(items: impl Iterator<Item = T>) -> String {
    Vec::from_iter(items.map(|item| item.to_string())).join(",")
}

fn warn(step: &mut Step, text: Option<&str>) {
    if let (Some(text), Some(first)) = (text, step.tasks.first_mut()) {
        first.notice.push_str(&format!("warning: {text}\n"));
    }
}

/// Gives the tasks their CPUs and their variables for GPUs. `start` has the job's environment on this host.
pub fn bind(start: &mut Start) {
    let Some(step) = &mut start.step else { return };
    let Some(placement) = decode::<Placement>(step.placement.as_ref()) else { return };
    let Some(share) = decode::<HostShare>(start.environment.get(HOST_SHARE)) else { return };
    let cpus = bind_cpus(step, &placement, &share.cpus());
    if !share.gpus.is_empty() {
        bind_gpus(step, &placement, &share, &cpus);
    }
}

/// Returns the CPUs of each task.
fn bind_cpus(step: &mut Step, placement: &Placement, job: &[Cpu]) -> Vec<Vec<Cpu>> {
    let binding = &placement.binding;
    if job.is_empty() {
        // One host says it for all.
        let option = binding.cpu_option.as_ref().filter(|_| step.tasks.iter().any(|task| task.rank == 0));
        warn(
            step,
            option.map(|name| format!("--{name} has no effect: the job is not bound to cores")).as_deref(),
        );
        return vec![Vec::new(); step.tasks.len()];
    }
    let own = placement.cpus.as_ref().map(|places| binding::cpus_at(job, placement.slots, places.iter()));
    let division = binding.cpus.divide(own.as_deref().unwrap_or(job), step.tasks.len());
    warn(step, division.warning);
    let host = step.variables.get("SLURMD_NODENAME").map_or("", String::as_str);
    for (place, (task, cpus)) in step.tasks.iter_mut().zip(&division.tasks).enumerate() {
        task.cpus = cpus.iter().map(|cpu| cpu.id).collect();
        if binding.shows_cpus {
            let kind = match binding.cpus.bind {
                Some(CpuBind::None) => "NONE",
                Some(CpuBind::Rank(Level::Thread)) => "RANK",
                _ => "MASK",
            };
            let mask = binding::mask(&task.cpus).to_ascii_lowercase();
            let rank = task.rank;
            task.notice
                .push_str(&format!("cpu-bind={kind} - {host}, task {rank:2} {place:2}: mask {mask} set\n"));
        }
    }
    let masks = joined(step.tasks.iter().map(|task| binding::mask(&task.cpus)));
    let is_bound = binding.cpus.bind != Some(CpuBind::None);
    let variables = [
        ("SLURM_CPU_BIND_VERBOSE", if binding.shows_cpus { "verbose" } else { "quiet" }),
        ("SLURM_CPU_BIND_TYPE", if is_bound { "mask_cpu:" } else { "none" }),
        // The kernel takes no variable of more than 128 KiB.
        ("SLURM_CPU_BIND_LIST", if is_bound && masks.len() < 100_000 { masks.as_str() } else { "" }),
    ];
    step.variables.extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
    division.tasks
}

fn bind_gpus(step: &mut Step, placement: &Placement, share: &HostShare, cpus: &[Vec<Cpu>]) {
    let binding = &placement.binding;
    let is_own = |place: u64| placement.gpus.as_ref().is_none_or(|places| places.contains(place));
    let own: Vec<JobGpu> =
        share.gpus.iter().zip(0..).filter(|(_, place)| is_own(*place)).map(|(gpu, _)| gpu.clone()).collect();
    step.variables.insert("SLURM_STEP_GPUS".into(), joined(own.iter().map(|gpu| gpu.number)));
    step.variables.insert("SLURM_GPUS_ON_NODE".into(), own.len().to_string());
    // A step that asks for nothing keeps the list that the script has set.
    if placement.gpus.is_none() && binding.gpus == GpuBind::None {
        return;
    }
    let division = binding.gpus.divide(&own, cpus);
    warn(step, division.warning);
    for (Task { variables, notice, .. }, places) in step.tasks.iter_mut().zip(division.tasks) {
        let names = joined(places.iter().map(|place| &own[*place].name));
        let numbers = joined(places.iter().map(|place| own[*place].number));
        if binding.shows_gpus {
            notice.push_str(&format!("gpu-bind: local_list={names}; global_list={numbers}\n"));
        }
        if matches!(binding.gpus, GpuBind::PerTask(_)) {
            variables.insert("SLURM_STEP_GPUS".into(), numbers);
        }
        if share.is_amd {
            variables.insert(VISIBLE_AMD_GPUS.into(), names);
            variables.insert(VISIBLE_GPUS.into(), joined(0..places.len()));
        } else {
            variables.insert(VISIBLE_GPUS.into(), names);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Two tasks in a job that has these CPUs, and the host's GPUs 4 to 6 under the names 0 to 2.
    fn bound(cpus: &[u32], placement: &Placement) -> Step {
        let cpus = cpus.iter().map(|id| Cpu { id: *id, core: *id, socket: 0, node: 0 }).collect();
        let gpus = (0..3u32).map(|place| JobGpu { name: place.to_string(), number: place + 4, node: None });
        let tasks = (0..2).map(|rank| Task { rank, ..Task::default() }).collect();
        let mut start = Start {
            environment: [(HOST_SHARE.to_owned(), encode(&HostShare::new(cpus, gpus.collect(), false)))]
                .into(),
            step: Some(Step { tasks, placement: Some(encode(placement)), ..Step::default() }),
            ..Start::default()
        };
        bind(&mut start);
        start.step.unwrap()
    }

    #[test]
    fn places_become_the_hosts_cpus_and_gpus() {
        let binding = Binding { gpus: GpuBind::PerTask(1), ..Binding::default() };
        let places = Some(Ranges::from_iter([1, 2]));
        let step = bound(&[9, 8, 3, 2], &Placement { slots: 4, cpus: places.clone(), gpus: places, binding });
        let seen = Vec::from_iter(
            step.tasks.iter().map(|task| (task.cpus.clone(), task.variables[VISIBLE_GPUS].as_str())),
        );
        assert_eq!(seen, [(vec![3], "1"), (vec![8], "2")]);
        assert_eq!(step.variables["SLURM_STEP_GPUS"], "5,6");
        assert_eq!(step.variables["SLURM_CPU_BIND_LIST"], "0x8,0x100");
    }

    #[test]
    fn a_job_that_is_not_bound_has_no_bound_task() {
        let binding = Binding { cpu_option: Some("hint".into()), ..Binding::default() };
        let step = bound(&[], &Placement { slots: 4, binding, ..Placement::default() });
        assert!(step.tasks.iter().all(|task| task.cpus.is_empty() && task.variables.is_empty()));
        assert!(step.tasks[0].notice.starts_with("warning: --hint has no effect"));
    }
}
