//! The part of an assignment that comes from the allocation and the settings. With it a shepherd needs neither.

use std::collections::{BTreeMap, BTreeSet};

use nix::sys::signal::Signal;
use plan::config::machines::Hypervisor;
use plan::config::queues::QueueConfig;
use plan::config::resources::{BUILTINS, INFINITY, LIMIT_MEMORY, Resource, Value, replaces_login_limit};
use plan::config::settings::Settings;
use plan::config::size::Size;
use plan::hardware::{Gpu, Hardware, Topology, known_gpus};
use plan::planner::duration_s;
use plan::request::{BindingMode, Overrides, is_default};
use plan::slurm::SlurmJob;
use plan::{Allocation, NewJob, Request, Share};
use serde::{Deserialize, Serialize};

use crate::steps::host::Portion;
use crate::submission::{Dialect, Spec};

/// The limits that grow with the slots on a host.
const PER_SLOT: [&str; 9] =
    ["h_cpu", "s_cpu", "h_vmem", "s_vmem", "h_rss", "s_rss", "m_mem_free", "h_data", "s_data"];

/// Before a name in [`Grant::limits`]: the queue's own value of that limit. A shepherd ignores the names that it does not know.
const OF_QUEUE: &str = "queue.";

/// The resources and settings that the master gives a run on one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Grant {
    /// All hosts of the run with their slots. Empty means one slot on this host.
    pub hosts: Vec<(String, u32)>,
    /// The name of its parallel environment.
    #[serde(skip_serializing_if = "is_default")]
    pub parallel: Option<String>,
    /// Seconds, bytes and counts for this host, by resource name.
    #[serde(skip_serializing_if = "is_default")]
    pub limits: BTreeMap<String, u64>,
    /// Variables such as `CUDA_VISIBLE_DEVICES`.
    #[serde(skip_serializing_if = "is_default")]
    pub variables: BTreeMap<String, String>,
    /// The commands that run before the job, on its first host.
    #[serde(skip_serializing_if = "is_default")]
    pub before: Vec<String>,
    /// The commands that run after the job, on its first host.
    #[serde(skip_serializing_if = "is_default")]
    pub after: Vec<String>,
    /// The queue's nice value.
    pub nice: i32,
    /// The time between a warning signal and what it announces.
    pub notify_s: u64,
    /// How it saves its state, if it can.
    #[serde(skip_serializing_if = "is_default")]
    pub checkpoint: Option<Saving>,
    /// The VM in which the job runs.
    #[serde(skip_serializing_if = "is_default")]
    pub machine: Option<Box<JobVm>>,
    /// See [`Run::returns`](plan::Run::returns).
    #[serde(skip_serializing_if = "is_default")]
    pub returns: u32,
    /// For an exclusive Slurm job: all slots of each of its hosts.
    #[serde(skip_serializing_if = "is_default")]
    pub whole_hosts: Vec<u32>,
    /// As they are after `qalter`.
    pub name: Option<String>,
    /// The account string, as it is after `qalter`.
    pub account: Option<String>,
    /// The changes by `qalter` to how it is started.
    #[serde(skip_serializing_if = "is_default")]
    pub overrides: Option<Box<Overrides>>,
    /// The CPUs of this host that it is bound to, in ascending order. Empty if it is not bound.
    #[serde(skip_serializing_if = "is_default")]
    pub cpus: Vec<u32>,
    /// For a bound job of Slurm or PBS: all CPUs of this host.
    #[serde(skip_serializing_if = "is_default")]
    pub topology: Topology,
    /// Set if `-binding` has chosen its CPUs.
    #[serde(skip_serializing_if = "is_default")]
    pub binding: Option<GrantedBinding>,
    /// Its GPUs on this host, by their numbers.
    #[serde(skip_serializing_if = "is_default")]
    pub gpus: Vec<GrantedGpu>,
    /// With `confine_gpus`: the files of the host's other GPUs, except those that one of its own shares.
    #[serde(skip_serializing_if = "is_default")]
    pub denied_devices: Vec<String>,
    /// For a job of Slurm or PBS: the number of its GPUs on each of `hosts`.
    #[serde(skip_serializing_if = "is_default")]
    pub gpus_on_hosts: Vec<u32>,
    /// For such a job: the limit of its memory on each of `hosts`, in bytes; 0 means none.
    #[serde(skip_serializing_if = "is_default")]
    pub memory_on_hosts: Vec<u64>,
    /// Its QOS.
    #[serde(skip_serializing_if = "is_default")]
    pub qos: String,
    /// The reservation in which it runs.
    #[serde(skip_serializing_if = "is_default")]
    pub reservation: Option<String>,
    /// The name of the cluster.
    #[serde(skip_serializing_if = "is_default")]
    pub cluster_name: String,
    /// `SLURM_JOB_ID` of a task of an array, from [`NewJob::task_numbers`]. [`Grant::new`] does not know the task.
    #[serde(skip_serializing_if = "is_default")]
    pub task_number: Option<u64>,
    /// What the master's host calls its owner. Empty from a master of release 0.4.0.
    #[serde(skip_serializing_if = "is_default")]
    pub owner: String,
    /// Its request and its options, if a command has changed them.
    #[serde(skip_serializing_if = "is_default")]
    pub reshaped: Option<Box<(Request, SlurmJob)>>,
    /// For a heterogeneous job: each component's part of its hosts.
    #[serde(skip_serializing_if = "is_default")]
    pub components: Vec<Vec<Portion>>,
}

/// What `-binding` has given a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantedBinding {
    /// The CPUs on this host, for `SGE_BINDING`.
    pub cpus: Vec<u32>,
    /// For `-binding pe`: the fourth column of `$PE_HOSTFILE`, in the order of [`Grant::hosts`].
    pub cores_on_hosts: Vec<String>,
}

/// A GPU of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantedGpu {
    /// Its number on the host.
    pub number: u32,
    /// What is known about it.
    pub gpu: Gpu,
}

/// The VM of a job with `-l image`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobVm {
    /// The image that it boots.
    pub image: String,
    /// Virtual processors.
    pub cpus: u32,
    /// The guest's memory.
    pub memory: Size,
    /// The settings for QEMU.
    pub hypervisor: Hypervisor,
}

/// The checkpoint settings of a run. See [`Checkpoint`](plan::config::queues::Checkpoint).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saving {
    /// The checkpointing environment.
    pub name: String,
    /// The signal for the job's process group.
    pub signal: Option<i32>,
    /// A command that runs as the job's user.
    pub command: Option<String>,
    /// The value of `SGE_CKPT_DIR`.
    pub directory: Option<String>,
    /// Seconds between periodic checkpoints; 0 means none.
    pub interval_s: u64,
    /// Seconds that the job has to save its state and exit.
    pub grace_s: u64,
}

impl Grant {
    /// The grant for the part of an allocation on `host`.
    pub fn new(
        settings: &Settings,
        queue: &QueueConfig,
        new: &NewJob,
        allocation: &Allocation,
        host: &str,
        hardware: &Hardware,
    ) -> Grant {
        let share = allocation.shares.iter().find(|share| share.host == host);
        let pe = allocation.parallel.as_ref().and_then(|name| settings.parallel_environments.get(name));
        let machine = new.request.image().zip(share).map(|(image, share)| JobVm {
            image: image.to_owned(),
            cpus: share.slots,
            memory: Size::of_bytes(share.memory_bytes()),
            hypervisor: settings.machines.hypervisor(),
        });
        let mut limits = limits(queue, &new.request, share);
        // A QOS or the end of a reservation can leave it less time than its request and its queue do.
        let asked_s = duration_s(&new.request, queue).unwrap_or(u64::MAX);
        if let Some(granted_s) = allocation.duration_s.filter(|seconds| *seconds < asked_s) {
            limits.insert("h_rt".into(), granted_s);
        }
        limits.retain(|name, _| !settings.resources.contains_key(name));
        // The guest has exactly the reserved memory, and QEMU itself needs more.
        limits.retain(|name, _| machine.is_none() || name.ends_with("_rt") || name.ends_with("_cpu"));
        let known = known_gpus(settings.host(host), hardware);
        let granted = |place: u32| {
            let gpu = known.get(place as usize).cloned().unwrap_or_default();
            // CUDA counts the driver's GPUs, of which the settings may list only some, or in another order.
            GrantedGpu { number: gpu.place_among(&hardware.gpus).unwrap_or(place), gpu }
        };
        let places = share.into_iter().flat_map(|share| share.gpus_among(known));
        let mut gpus: Vec<GrantedGpu> = places.map(granted).collect();
        gpus.sort_by_key(|granted| granted.number);
        let variable = |(resource, numbers): (&String, &Vec<u32>)| {
            let numbers: Vec<String> = match resource.as_str() {
                Resource::GPU => gpus.iter().map(|granted| granted.number.to_string()).collect(),
                _ => numbers.iter().map(u32::to_string).collect(),
            };
            Some((settings.resources.get(resource)?.variable.clone()?, numbers.join(",")))
        };
        let variables = share.into_iter().flat_map(|share| &share.devices).filter_map(variable).collect();
        let cpus = share.map(|share| share.cpus.clone()).unwrap_or_default();
        let binding = new.request.cores.binding.as_ref().filter(|_| !cpus.is_empty()).map(|binding| {
            let in_host_file = allocation.shares.iter().filter(|_| binding.mode == BindingMode::Pe);
            GrantedBinding {
                cpus: cpus.clone(),
                cores_on_hosts: in_host_file.map(|share| share.cores.clone()).collect(),
            }
        });
        let has_whole_hosts = allocation.shares.iter().any(|share| share.whole_slots > 0);
        let has_steps = new.slurm.is_some() || new.has_dialect;
        let for_steps = if has_steps { &allocation.shares[..] } else { &[] };
        let memory_on = |share: &Share| {
            let own = settings.queue_index(&share.queue).map(|index| settings.queue_on(index, &share.host));
            let own = own.as_deref().unwrap_or(queue);
            let limits =
                LIMIT_MEMORY.into_iter().filter_map(|name| limit(own, &new.request, Some(share), name));
            limits.min().unwrap_or(0)
        };
        Grant {
            topology: if has_steps && !cpus.is_empty() {
                hardware.topology.clone()
            } else {
                Topology::default()
            },
            binding,
            cpus,
            denied_devices: if settings.policy.confine_gpus {
                other_files(known, &hardware.gpus, &gpus)
            } else {
                Vec::new()
            },
            gpus,
            gpus_on_hosts: for_steps
                .iter()
                .map(|share| u32::try_from(share.gpu_count()).unwrap_or(u32::MAX))
                .collect(),
            memory_on_hosts: for_steps.iter().map(memory_on).collect(),
            qos: allocation.qos_name().to_owned(),
            reservation: allocation.reservation.clone(),
            cluster_name: settings.cluster_name().to_owned(),
            task_number: None,
            owner: String::new(),
            machine: machine.map(Box::new),
            hosts: allocation.shares.iter().map(|share| (share.host.clone(), share.slots)).collect(),
            parallel: allocation.parallel.clone(),
            limits,
            variables,
            before: queue.prolog.iter().chain(pe.and_then(|pe| pe.start.as_ref())).cloned().collect(),
            after: pe.and_then(|pe| pe.stop.as_ref()).into_iter().chain(&queue.epilog).cloned().collect(),
            nice: queue.nice,
            notify_s: queue.notify.as_secs(),
            checkpoint: saving(settings, &new.request),
            returns: 0,
            whole_hosts: allocation.shares.iter().filter(|_| has_whole_hosts).map(Share::cpu_count).collect(),
            reshaped: new
                .slurm
                .as_ref()
                .filter(|_| new.is_reshaped)
                .map(|job| Box::new((Request::clone(&new.request), SlurmJob::clone(job)))),
            components: Portion::of_components(allocation),
            name: Some(new.name.clone()),
            account: Some(new.account.clone()),
            overrides: new.overrides.clone(),
        }
    }

    /// Brings a submission up to date with `qalter`.
    pub fn alter(&self, spec: &mut Spec) {
        spec.name = self.name.clone().unwrap_or(std::mem::take(&mut spec.name));
        spec.account = self.account.clone().unwrap_or(std::mem::take(&mut spec.account));
        self.overrides.iter().for_each(|overrides| spec.apply(overrides));
        if let (Some((request, job)), Some(Dialect::Slurm(slurm))) =
            (self.reshaped.as_deref(), &mut spec.dialect)
        {
            *slurm = slurm.shaped_like(job);
            spec.request = request.clone();
            spec.slurm = Some(Box::new(job.clone()));
        }
    }

    /// The smallest of some limits.
    pub fn limit(&self, names: &[&str]) -> Option<u64> {
        names.iter().filter_map(|name| self.limits.get(*name).copied()).min()
    }

    /// The queue's value of a limit for which it [replaces that of a login](replaces_login_limit).
    pub fn queue_limit(&self, name: &str) -> Option<u64> {
        self.limits.get(&format!("{OF_QUEUE}{name}")).copied()
    }

    /// The hard limit of its memory on this host, in bytes.
    pub fn memory_limit(&self) -> Option<u64> {
        self.limit(&LIMIT_MEMORY)
    }
}

/// Zero means no limit, except for what a program can do without.
fn is_limit(name: &str, amount: u64) -> bool {
    amount > 0 || ["_core", "_memorylocked", "_locks"].iter().any(|end| name.ends_with(end))
}

/// The amount of a limit. `INFINITY` counts where a job would otherwise inherit a finite limit.
fn amount(name: &str, value: &Value) -> Option<u64> {
    let is_inherited = name.ends_with("_stack") || name.ends_with("_core") || replaces_login_limit(name);
    value.amount().or((is_inherited && *value == Value::Amount(INFINITY)).then_some(INFINITY))
}

/// The device files that none of a run's own GPUs has.
fn other_files(known: &[Gpu], found: &[Gpu], own: &[GrantedGpu]) -> Vec<String> {
    // A GPU that the settings name by a link, or by no file, may be any of those that the agent has found.
    let are_all_found = own.iter().all(|own| own.gpu.place_among(found).is_some());
    let gpus = known.iter().chain(found.iter().filter(|_| are_all_found));
    let all: BTreeSet<&String> = gpus.flat_map(|gpu| &gpu.files).collect();
    all.into_iter().filter(|file| !own.iter().any(|own| own.gpu.files.contains(file))).cloned().collect()
}

/// The value of one limit on the host of a share.
fn limit(queue: &QueueConfig, request: &Request, share: Option<&Share>, name: &str) -> Option<u64> {
    let slots = share.map_or(1, Share::cpu_count);
    let times =
        |is_per_slot: bool| if is_per_slot && PER_SLOT.contains(&name) { u64::from(slots) } else { 1 };
    let own = request
        .hard
        .get(name)
        .and_then(|value| amount(name, value))
        .map(|own| own.saturating_mul(times(!request.per_host.contains(name))));
    let is_by_gpu =
        |request: &Request| request.gpus.as_ref().is_some_and(|gpus| gpus.bytes_per_gpu.is_some());
    let own = match name {
        "h_vmem" if request.each_component().any(|own| !is_by_gpu(own) && !own.hard.contains_key(name)) => {
            None
        }
        // Only the planner knows these amounts.
        "h_vmem" if is_by_gpu(request) || request.takes_all_memory() || !request.components.is_empty() => {
            share.map(Share::memory_bytes)
        }
        _ => own,
    };
    let of_queue = queue
        .limits
        .get(name)
        .and_then(|value| amount(name, value))
        .map(|most| most.saturating_mul(times(true)));
    own.into_iter().chain(of_queue).filter(|amount| is_limit(name, *amount)).min()
}

fn limits(queue: &QueueConfig, request: &Request, share: Option<&Share>) -> BTreeMap<String, u64> {
    let of_queue =
        queue.limits.iter().filter(|(name, _)| replaces_login_limit(name)).filter_map(|(name, value)| {
            Some((format!("{OF_QUEUE}{name}"), amount(name, value).filter(|amount| is_limit(name, *amount))?))
        });
    let names = BUILTINS.iter().filter(|builtin| builtin.is_limit).map(|builtin| builtin.name);
    names
        .filter_map(|name| Some((name.to_owned(), limit(queue, request, share, name)?)))
        .chain(of_queue)
        .collect()
}

fn saving(settings: &Settings, request: &Request) -> Option<Saving> {
    let asked = request.checkpoint.as_ref()?;
    let known = settings.checkpoints.get(&asked.name)?;
    Some(Saving {
        name: known.name.clone(),
        signal: known.signal.or(known.command.is_none().then_some(Signal::SIGUSR2 as i32)),
        command: known.command.clone(),
        directory: known.directory.clone(),
        interval_s: asked.interval_s.unwrap_or(known.interval_s),
        grace_s: known.grace_s,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use plan::planner::testing::{Bench, topology};

    use super::*;

    /// The grant of a job on the host `a`, which has two MIG instances of one card and a whole GPU.
    fn granted(users: &str, asks: &str) -> Grant {
        let hosts = "[[host]]\nname = 'a'\ngpus = [\n\
            { type = '1g', files = ['/dev/card0', '/dev/cap1'], uuid = 'MIG-1' },\n\
            { type = '2g', files = ['/dev/card0', '/dev/cap2'], uuid = 'MIG-2' },\n\
            { type = 'whole', files = ['/dev/card1'] }]\n[[host]]\nname = 'b'\nresources = { gpu = 1 }";
        let mut bench =
            Bench::with_hosts(&[("hosts.toml", hosts), ("users.toml", users)], &[("a", 4), ("b", 4)]);
        bench.hosts.get_mut("a").unwrap().hardware.topology = topology(1, 2, 2);
        bench.ask(0, asks);
        let key = bench.dispatch()[0];
        let (job, run) = bench.queue.live(key).unwrap();
        let settings = &bench.settings;
        Grant::new(settings, &settings.queues[0], &job.new, &run.allocation, "a", &bench.hosts["a"].hardware)
    }

    #[test]
    fn a_job_is_denied_the_files_that_only_other_gpus_have() {
        let grant = granted("", "--gres=1 --type=2g");
        assert_eq!(
            Vec::from_iter(grant.gpus.iter().map(|own| (own.number, own.gpu.uuid.as_str()))),
            [(1, "MIG-2")]
        );
        assert_eq!(grant.denied_devices, ["/dev/cap1", "/dev/card1"]);
        assert_eq!(granted("", "h=a").denied_devices.len(), 4);
    }

    #[test]
    fn a_listed_gpu_has_the_drivers_number_and_unlisted_ones_are_denied() {
        let hosts = "[[host]]\nname = 'a'\ngpus = [{ files = ['/dev/g2'] }, { files = ['/dev/g1'] }]";
        let mut bench = Bench::with_hosts(&[("hosts.toml", hosts)], &[("a", 4)]);
        let found = |number| Gpu { files: vec![format!("/dev/g{number}")], ..Gpu::default() };
        bench.hosts.get_mut("a").unwrap().hardware.gpus = (0..3).map(found).collect();
        bench.ask(0, "--gres=1");
        let key = bench.dispatch()[0];
        let (job, run) = bench.queue.live(key).unwrap();
        let settings = &bench.settings;
        let hardware = &bench.hosts["a"].hardware;
        let grant = Grant::new(settings, &settings.queues[0], &job.new, &run.allocation, "a", hardware);
        assert_eq!(grant.variables["CUDA_VISIBLE_DEVICES"], "2");
        assert_eq!(grant.denied_devices, ["/dev/g0", "/dev/g1"]);
    }

    #[test]
    fn limits_follow_the_gpus_and_the_qos() {
        let grant =
            granted("[[qos]]\nname = 'normal'\nmax_wall = '1min'", "-pe=mpi:2 --gpus=4 --mem-per-gpu=100");
        assert_eq!(grant.gpus_on_hosts, [3, 1]);
        assert_eq!(grant.memory_on_hosts, [300, 100]);
        assert_eq!(["h_vmem", "h_rt", "s_stack"].map(|name| grant.limits[name]), [300, 60, INFINITY]);
        assert_eq!(granted("", "h=a s_stack=4096").limits["s_stack"], 4096);
    }
}
