//! The part of an assignment that comes from the allocation and the settings. With it a shepherd needs neither.

use std::collections::BTreeMap;

use nix::sys::signal::Signal;
use plan::allocation::MEMORY;
use plan::config::machines::Hypervisor;
use plan::config::queues::QueueConfig;
use plan::config::resources::{BUILTINS, LIMIT_MEMORY, Value, replaces_login_limit};
use plan::config::settings::Settings;
use plan::config::size::Size;
use plan::request::{Overrides, is_default};
use plan::{Allocation, NewJob, Request};
use serde::{Deserialize, Serialize};

use crate::submission::Spec;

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
    ) -> Grant {
        let share = allocation.shares.iter().find(|share| share.host == host);
        let pe = allocation.parallel.as_ref().and_then(|name| settings.parallel_environments.get(name));
        let variable = |(resource, numbers): (&String, &Vec<u32>)| {
            let numbers: Vec<String> = numbers.iter().map(u32::to_string).collect();
            Some((settings.resources.get(resource)?.variable.clone()?, numbers.join(",")))
        };
        let machine = new.request.image().zip(share).map(|(image, share)| JobVm {
            image: image.to_owned(),
            cpus: share.slots,
            memory: Size::of_bytes(share.consumed.get(MEMORY).copied().unwrap_or(0)),
            hypervisor: settings.machines.hypervisor(),
        });
        let mut limits = limits(queue, &new.request, share.map_or(1, |share| share.slots));
        limits.retain(|name, _| !settings.resources.contains_key(name));
        // The guest has exactly the reserved memory, and QEMU itself needs more.
        limits.retain(|name, _| machine.is_none() || name.ends_with("_rt") || name.ends_with("_cpu"));
        Grant {
            machine: machine.map(Box::new),
            hosts: allocation.shares.iter().map(|share| (share.host.clone(), share.slots)).collect(),
            parallel: allocation.parallel.clone(),
            limits,
            variables: share.into_iter().flat_map(|share| &share.devices).filter_map(variable).collect(),
            before: queue.prolog.iter().chain(pe.and_then(|pe| pe.start.as_ref())).cloned().collect(),
            after: pe.and_then(|pe| pe.stop.as_ref()).into_iter().chain(&queue.epilog).cloned().collect(),
            nice: queue.nice,
            notify_s: queue.notify.as_secs(),
            checkpoint: saving(settings, &new.request),
            returns: 0,
            whole_hosts: Vec::new(),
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

fn limits(queue: &QueueConfig, request: &Request, slots: u32) -> BTreeMap<String, u64> {
    let limit = |name: &'static str| {
        let times =
            |is_per_slot: bool| if is_per_slot && PER_SLOT.contains(&name) { u64::from(slots) } else { 1 };
        let own = request.amount(name).map(|own| own.saturating_mul(times(!request.per_host.contains(name))));
        let of_queue =
            queue.limits.get(name).and_then(Value::amount).map(|most| most.saturating_mul(times(true)));
        let least = own.into_iter().chain(of_queue).filter(|amount| is_limit(name, *amount)).min()?;
        Some((name.to_owned(), least))
    };
    let of_queue =
        queue.limits.iter().filter(|(name, _)| replaces_login_limit(name)).filter_map(|(name, value)| {
            Some((format!("{OF_QUEUE}{name}"), value.amount().filter(|amount| is_limit(name, *amount))?))
        });
    let names = BUILTINS.iter().filter(|builtin| builtin.is_limit).map(|builtin| builtin.name);
    names.filter_map(limit).chain(of_queue).collect()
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
