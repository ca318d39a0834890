//! What a run has been given, and what else the queue keeps beside its jobs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::config::qos::NORMAL;
use crate::config::resources::Resource;
use crate::hardware::Gpu;
use crate::request::is_default;

/// The name under which [`Share::consumed`] counts reserved memory. No resource can have it.
pub const MEMORY: &str = "*memory";

/// A run's part of one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Share {
    /// The host's name.
    pub host: String,
    /// The cluster queue whose slots it takes.
    pub queue: String,
    /// The slots on this host.
    pub slots: u32,
    /// Amounts of consumables.
    #[serde(skip_serializing_if = "is_default")]
    pub consumed: BTreeMap<String, u64>,
    /// The numbers of its units, for consumables that have a variable.
    #[serde(skip_serializing_if = "is_default")]
    pub devices: BTreeMap<String, Vec<u32>>,
    /// The [names](Gpu::name) of its GPUs, in the order of their numbers, if all have one.
    #[serde(skip_serializing_if = "is_default")]
    pub gpu_names: Vec<String>,
    /// The CPUs that the run is bound to, in ascending order. Empty if it is not bound.
    #[serde(skip_serializing_if = "is_default")]
    pub cpus: Vec<u32>,
    /// For `-binding pe`: their cores as `SOCKET,CORE:SOCKET,CORE`.
    #[serde(skip_serializing_if = "is_default")]
    pub cores: String,
}

impl Share {
    /// The number of its GPUs.
    pub fn gpu_count(&self) -> u64 {
        self.consumed.get(Resource::GPU).copied().unwrap_or(0)
    }

    /// The numbers of its GPUs on the host.
    pub fn gpus(&self) -> &[u32] {
        self.devices.get(Resource::GPU).map_or(&[], Vec::as_slice)
    }

    /// The places of its GPUs in the host's present list, which may have changed since it got them.
    pub fn gpus_among(&self, known: &[Gpu]) -> Vec<u32> {
        if self.gpu_names.is_empty() || known.is_empty() {
            return self.gpus().to_vec();
        }
        let is_own = |gpu: &Gpu| self.gpu_names.contains(&gpu.name());
        (0..).zip(known).filter_map(|(place, gpu)| is_own(gpu).then_some(place)).collect()
    }

    /// The memory that is reserved for it.
    pub fn memory_bytes(&self) -> u64 {
        self.consumed.get(MEMORY).copied().unwrap_or(0)
    }
}

/// What the planner has granted. Later changes of the job or the settings leave it as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Allocation {
    /// One for each host. The script runs on the first.
    pub shares: Vec<Share>,
    /// The name of its parallel environment.
    #[serde(skip_serializing_if = "is_default")]
    pub parallel: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) exclusive: bool,
    /// The limit of its wall-clock time.
    #[serde(skip_serializing_if = "is_default")]
    pub duration_s: Option<u64>,
    /// It holds a guarded lock, and is queued again if it is lost.
    #[serde(skip_serializing_if = "is_default")]
    pub rerun: bool,
    /// It can save its state, so it is moved instead of being suspended.
    #[serde(skip_serializing_if = "is_default")]
    pub movable: bool,
    /// Its QOS, unless that is `normal`.
    #[serde(skip_serializing_if = "is_default")]
    pub qos: Option<String>,
    /// The reservation in which it runs.
    #[serde(skip_serializing_if = "is_default")]
    pub reservation: Option<String>,
}

impl Allocation {
    /// The name of its QOS.
    pub fn qos_name(&self) -> &str {
        self.qos.as_deref().unwrap_or(NORMAL)
    }

    /// The slots on all hosts together.
    pub fn slots(&self) -> u32 {
        self.shares.iter().map(|share| share.slots).sum()
    }

    /// The queue of all its shares.
    pub fn queue(&self) -> &str {
        self.shares.first().map_or("", |share| &share.queue)
    }

    /// Fills in what records up to format 2 leave out: they mean one slot.
    pub(crate) fn complete(&mut self, host: &str, rerun: Option<bool>) {
        if self.shares.is_empty() {
            self.shares.push(Share { host: host.to_owned(), slots: 1, ..Share::default() });
            self.rerun = rerun == Some(true);
        }
    }
}

/// Why a run is suspended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Suspension {
    /// `qmod -sj`.
    User,
    /// Its queue is suspended or yields to another, or someone uses its workstation.
    Queue,
    /// Its host is overloaded.
    Threshold,
}

/// How a run gets to its hosts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Delivery {
    /// Only old journals have it. The migration records such a run as taken.
    #[default]
    Assigned,
    /// A host reports that it has taken the run before it begins it.
    Offered,
    /// The same, but it holds no resources yet. Its host takes it in the place of a run of its lane that has ended.
    Ahead,
}

/// The master's instruction to a host about a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// Kill it.
    Kill,
    /// Let it save its state if it can, and end it so that it is queued again.
    Evict,
    /// Keep it stopped for as long as the order is there.
    Suspend,
}

impl Order {
    /// Every order.
    pub const ALL: [Order; 3] = [Order::Kill, Order::Evict, Order::Suspend];

    /// The suffix of its file.
    pub fn name(self) -> &'static str {
        match self {
            Order::Kill => "kill",
            Order::Evict => "evict",
            Order::Suspend => "suspend",
        }
    }
}

/// A change to the state of a queue or a queue instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Switch {
    /// Disables or enables it.
    Disabled(bool),
    /// Suspends or resumes it.
    Suspended(bool),
    /// Sets the error state with its reason, or clears it.
    Error(Option<String>),
    /// Disables it with a reason.
    Drained(Drain),
}

/// The longest reason of a drain, in bytes.
pub const DRAIN_REASON_MAX: usize = 256;

/// Why a host was drained with `scontrol update`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// The operator's text.
    pub reason: String,
    /// The operator's name.
    pub by: String,
    /// When, ms since 1970.
    pub at_ms: i64,
}

impl Switch {
    /// The switch as it is journaled. A drain gets its user and its time here, and not from its sender.
    ///
    /// # Errors
    /// The reason of a drain is empty or too long.
    pub fn given_by(&self, user: &str, at_ms: i64) -> Result<Switch, String> {
        match self {
            Switch::Drained(Drain { reason, .. }) if !(1..=DRAIN_REASON_MAX).contains(&reason.len()) => {
                Err(format!("the reason must have 1 to {DRAIN_REASON_MAX} bytes"))
            }
            Switch::Drained(Drain { reason, .. }) => {
                Ok(Switch::Drained(Drain { reason: reason.clone(), by: user.to_owned(), at_ms }))
            }
            other => Ok(other.clone()),
        }
    }
}

/// The state that `qmod` or a failed prolog has given to a queue or a queue instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Switches {
    /// `None` until `qmod` has disabled or enabled it.
    pub disabled: Option<bool>,
    pub(crate) suspended: Option<bool>,
    /// The reason for its error state.
    pub error: Option<String>,
    /// Why it is disabled, if an operator has given a reason.
    #[serde(default, skip_serializing_if = "is_default")]
    pub drain: Option<Drain>,
}

/// The switches of one queue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueSwitches {
    /// They also apply to hosts that join later.
    all: Switches,
    hosts: BTreeMap<String, Switches>,
}

impl QueueSwitches {
    /// A change to the whole queue replaces those to its instances.
    pub(crate) fn set(&mut self, host: Option<&str>, switch: &Switch) {
        let set = |switches: &mut Switches| match switch {
            Switch::Disabled(on) => {
                switches.disabled = Some(*on);
                switches.drain.take_if(|_| !*on);
            }
            Switch::Drained(drain) => (switches.disabled, switches.drain) = (Some(true), Some(drain.clone())),
            Switch::Suspended(on) => switches.suspended = Some(*on),
            Switch::Error(error) => switches.error.clone_from(error),
        };
        match host {
            Some(host) => set(self.hosts.entry(host.to_owned()).or_default()),
            None => self.hosts.values_mut().chain([&mut self.all]).for_each(set),
        }
    }

    /// The state on one host. Its own switches override those of the whole queue. Only a host has an error state or
    /// a drain.
    pub fn of(&self, host: &str) -> Switches {
        let own = self.hosts.get(host).cloned().unwrap_or_default();
        Switches {
            disabled: own.disabled.or(self.all.disabled),
            suspended: own.suspended.or(self.all.suspended),
            error: own.error,
            drain: own.drain,
        }
    }
}

/// The past usage of a user or a project: slots times wall-clock time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spent {
    pub(crate) slot_ms: u64,
    /// When its last run ended, which is when `slot_ms` was right.
    pub at_ms: i64,
}

impl Spent {
    /// What is left of it at a later time.
    pub fn at(self, now_ms: i64, half_life_s: u64) -> f64 {
        let age_s = now_ms.saturating_sub(self.at_ms).max(0) as f64 / 1000.0;
        self.slot_ms as f64 * 0.5f64.powf(age_s / half_life_s as f64)
    }

    pub(crate) fn add(&mut self, slot_ms: u64, now_ms: i64, half_life_s: u64) {
        let slot_ms = (self.at(now_ms, half_life_s) as u64).saturating_add(slot_ms);
        *self = Spent { slot_ms, at_ms: now_ms.max(self.at_ms) };
    }
}

/// Past usage, for the fair-share policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// By uid.
    pub users: BTreeMap<u32, Spent>,
    /// By the project's name.
    pub projects: BTreeMap<String, Spent>,
}
