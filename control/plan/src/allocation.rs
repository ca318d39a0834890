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
    /// The number of its GPUs of each type that is known.
    #[serde(skip_serializing_if = "is_default")]
    pub gpu_kinds: BTreeMap<String, u64>,
    /// For an exclusive Slurm job: the slots of the whole host. `slots` are those that it has asked for.
    #[serde(skip_serializing_if = "is_default")]
    pub whole_slots: u32,
}

impl Share {
    /// The slots that its job may use.
    pub fn cpu_count(&self) -> u32 {
        self.slots.max(self.whole_slots)
    }

    /// Adds the share of another component of its job on the same host.
    fn unite(&mut self, other: &Share) {
        let mut named: Vec<(u32, String)> = [&*self, other]
            .into_iter()
            .flat_map(|share| share.gpus().iter().copied().zip(share.gpu_names.iter().cloned()))
            .collect();
        named.sort_unstable();
        self.gpu_names = named.into_iter().map(|(_, name)| name).collect();
        self.slots += other.slots;
        for (own, others) in [(&mut self.consumed, &other.consumed), (&mut self.gpu_kinds, &other.gpu_kinds)]
        {
            others.iter().for_each(|(name, amount)| *own.entry(name.clone()).or_default() += amount);
        }
        for (name, numbers) in &other.devices {
            let own = self.devices.entry(name.clone()).or_default();
            own.extend(numbers);
            own.sort_unstable();
        }
        self.cpus.extend(&other.cpus);
        self.cpus.sort_unstable();
        self.cpus.dedup();
    }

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

/// The number of GPUs of each known type in some shares.
pub fn gpu_kinds(shares: &[Share]) -> BTreeMap<String, u64> {
    let mut all = BTreeMap::new();
    for (kind, count) in shares.iter().flat_map(|share| &share.gpu_kinds) {
        *all.entry(kind.clone()).or_default() += count;
    }
    all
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
    /// The uid of its job. A VM has none.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) user: Option<u32>,
    /// See [`Request::excludes_other_users`](crate::Request::excludes_other_users).
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) excludes_other_users: bool,
    /// See [`Allocation::billing`], in thousandths.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) billing_milli: Option<u64>,
    /// For a heterogeneous job: what each component has of `shares`.
    #[serde(skip_serializing_if = "is_default")]
    pub components: Vec<Vec<Share>>,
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

    /// The slots that its job may use on all hosts together.
    pub fn cpu_count(&self) -> u32 {
        self.shares.iter().map(Share::cpu_count).sum()
    }

    /// The GPUs on all hosts together.
    pub fn gpu_count(&self) -> u64 {
        self.shares.iter().map(Share::gpu_count).sum()
    }

    /// What a second of it adds to the usage of its user, by the [weights](crate::config::billing::Billing) at its start.
    pub fn billing(&self) -> f64 {
        self.billing_milli.map_or(self.slots().into(), |milli| milli as f64 / 1000.0)
    }

    /// Whether it has the whole host of one of its shares. In a heterogeneous job, only the exclusive components do.
    pub(crate) fn is_exclusive_on(&self, share: &Share) -> bool {
        self.exclusive && (self.components.is_empty() || share.whole_slots > 0)
    }

    /// Adds the next component of a heterogeneous job.
    pub(crate) fn add_component(&mut self, next: &Allocation) {
        if self.components.is_empty() {
            self.components.push(self.shares.clone());
        }
        self.components.push(next.shares.clone());
        for share in &next.shares {
            match self.shares.iter_mut().find(|own| own.host == share.host) {
                Some(own) => own.unite(share),
                None => self.shares.push(share.clone()),
            }
        }
        self.exclusive |= next.exclusive;
        self.excludes_other_users |= next.excludes_other_users;
        self.billing_milli = self.billing_milli.zip(next.billing_milli).map(|(own, next)| own + next);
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
