//! Hosts as Slurm's nodes, and queues as its partitions.
//!
//! A queue can be disabled on one host while another is not. So a node has a state in each partition, and one for itself.

use std::collections::BTreeMap;

use files::clock::now_ms;
use files::host_list;
use plan::Ranges;
use plan::allocation::{Drain, MEMORY};
use plan::config::billing::Billing;
use plan::config::queues::{InitialState, QueueConfig};
use plan::config::reservations::Booking;
use plan::config::resources::{Kind, Resource, Value};
use plan::config::settings::Settings;
use plan::hardware::{self, Gpu};
use plan::planner::{self, Groups, InstanceView};
use queue::message::HostStatus;
use queue::rows::number_list;
use queue::view::View;

use super::forms::Units;
use crate::Failure;

/// Whether a queue is disabled as a whole.
pub(crate) fn is_down(view: &View, queue: &QueueConfig) -> bool {
    // No host has the empty name, so it gets the switches of the whole queue.
    let switched = view.queue.switches.get(&queue.name).and_then(|switches| switches.of("").disabled);
    switched.unwrap_or(queue.initial_state == InitialState::Disabled)
}

/// A queue's limit of wall-clock time.
pub(crate) fn time_limit_s(queue: &QueueConfig) -> Option<u64> {
    queue.limits.get("h_rt").and_then(Value::amount).filter(|limit| *limit > 0)
}

/// How many of a node's CPUs are in use. The values are Slurm's, by which `sinfo` sorts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    Down = 1,
    Idle = 2,
    Allocated = 3,
    Mixed = 5,
}

/// The state of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeState {
    pub usage: Usage,
    /// It takes no new jobs.
    pub is_drained: bool,
    pub in_maintenance: bool,
    /// It is in a reservation that has begun.
    pub is_reserved: bool,
    /// Why it is drained or down. Only a drain by `scontrol` has a user and a time.
    pub cause: Option<Drain>,
}

impl NodeState {
    pub fn is_busy(&self) -> bool {
        matches!(self.usage, Usage::Allocated | Usage::Mixed)
    }

    pub fn takes_jobs(&self) -> bool {
        self.usage != Usage::Down && !self.is_drained && !self.in_maintenance
    }

    /// Its short and its long name, without the `*` of a node that does not answer.
    pub fn names(&self) -> (&'static str, &'static str) {
        match self.usage {
            _ if self.is_drained && self.is_busy() => ("drng", "draining"),
            _ if self.is_drained => ("drain", "drained"),
            Usage::Down => ("down", "down"),
            Usage::Idle if self.in_maintenance => ("maint", "maint"),
            Usage::Idle if self.is_reserved => ("resv", "reserved"),
            Usage::Idle => ("idle", "idle"),
            Usage::Allocated => ("alloc", "allocated"),
            Usage::Mixed => ("mix", "mixed"),
        }
    }

    /// Such as `IDLE+DRAIN`.
    pub fn complete(&self) -> String {
        let usage = match self.usage {
            Usage::Down => "DOWN",
            Usage::Idle => "IDLE",
            Usage::Allocated => "ALLOCATED",
            Usage::Mixed => "MIXED",
        };
        let flags = [
            (true, usage),
            (self.is_drained, "DRAIN"),
            (self.in_maintenance, "MAINTENANCE"),
            (self.is_reserved, "RESERVED"),
            (self.usage == Usage::Down, "NOT_RESPONDING"),
        ];
        flags.into_iter().filter_map(|(is_set, name)| is_set.then_some(name)).collect::<Vec<_>>().join("+")
    }

    /// What `sinfo` sorts by.
    pub fn order(&self) -> u32 {
        let flags = [self.is_reserved, self.is_drained, self.usage == Usage::Down, self.in_maintenance];
        flags.into_iter().zip(3..).map(|(is_set, bit)| u32::from(is_set) << bit).sum::<u32>()
            + self.usage as u32
    }
}

/// A counted consumable of a host, or its GPUs of one type.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Gres {
    /// Such as `gpu` or `gpu:a100`.
    pub name: String,
    pub all: u64,
    pub used: u64,
    /// The numbers of the used ones, for GPUs that have a type.
    pub used_numbers: Option<Ranges>,
}

/// The GPUs of a host by their types, in the order of the first of each. `used` has the numbers of those in use.
pub(crate) fn gpus_by_kind(gpus: &[Gpu], used: &[u32]) -> Vec<Gres> {
    let mut kinds: Vec<Gres> = Vec::new();
    for (gpu, number) in gpus.iter().zip(0u32..) {
        let name = if gpu.kind.is_empty() { Resource::GPU.to_owned() } else { format!("gpu:{}", gpu.kind) };
        let place = kinds.iter().position(|known| known.name == name).unwrap_or(kinds.len());
        if place == kinds.len() {
            kinds.push(Gres { name, all: 0, used: 0, used_numbers: Some(Ranges::default()) });
        }
        let kind = &mut kinds[place];
        kind.all += 1;
        if used.contains(&number) {
            kind.used += 1;
            kind.used_numbers.get_or_insert_default().insert(number.into());
        }
    }
    kinds
}

impl Gres {
    /// Such as `gpu:a100:2(IDX:0-1)`.
    pub fn used_text(&self) -> String {
        let numbers = self.used_numbers.as_ref().map(|numbers| match numbers.is_empty() {
            true => "(IDX:N/A)".to_owned(),
            false => format!("(IDX:{})", number_list(numbers)),
        });
        format!("{}:{}{}", self.name, self.used, numbers.unwrap_or_default())
    }
}

/// A host.
#[derive(Debug)]
pub(crate) struct Node {
    pub name: String,
    /// Its place among all nodes.
    pub place: usize,
    pub status: HostStatus,
    pub cpus: u32,
    pub used_cpus: u32,
    pub memory_bytes: u64,
    pub used_memory_bytes: u64,
    /// Its boolean resources that are true.
    pub features: String,
    pub gres: Vec<Gres>,
    /// It is drained if it is in all its partitions.
    pub state: NodeState,
    /// Its state in each of its partitions, by their places in the settings.
    pub partitions: BTreeMap<usize, NodeState>,
}

impl Node {
    /// Its sockets, cores for each socket and threads for each core. Their product is its CPUs, as in Slurm.
    pub fn topology(&self) -> (u32, u32, u32) {
        let found = &self.status.hardware.topology;
        let (sockets, physical_cores) = match found.is_empty() {
            true => (self.status.sockets, self.status.physical_cores),
            false => (found.sockets(), found.sockets() * found.cores_per_socket()),
        };
        let (cores, threads) = (physical_cores / sockets.max(1), self.cpus / physical_cores.max(1));
        let product = sockets.saturating_mul(cores).saturating_mul(threads);
        if product == self.cpus && product > 0 { (sockets, cores, threads) } else { (self.cpus, 1, 1) }
    }

    pub fn address(&self) -> String {
        self.status.address.map_or(self.name.clone(), |address| address.to_string())
    }

    /// As `uname -m` prints it.
    pub fn architecture(&self) -> &str {
        match self.status.arch.as_str() {
            "lx-amd64" => "x86_64",
            "lx-arm64" => "aarch64",
            other => other,
        }
    }

    /// Such as `gpu:2`, with the used amounts or with all.
    pub fn gres_text(&self, is_used: bool) -> String {
        let text =
            |gres: &Gres| if is_used { gres.used_text() } else { format!("{}:{}", gres.name, gres.all) };
        self.gres.iter().map(text).collect::<Vec<_>>().join(",")
    }
}

/// The sums of some nodes' consumables. The GPUs of a type count under `gpu` too.
fn gres_sums<'a>(nodes: &[&'a Node], count: fn(&Gres) -> u64) -> BTreeMap<&'a str, u64> {
    let mut sums = BTreeMap::new();
    for gres in nodes.iter().flat_map(|node| &node.gres).filter(|gres| count(gres) > 0) {
        let untyped = gres.name.starts_with("gpu:").then_some(Resource::GPU);
        for name in untyped.into_iter().chain([gres.name.as_str()]) {
            *sums.entry(name).or_default() += count(gres);
        }
    }
    sums
}

fn with_gres(plain: impl IntoIterator<Item = String>, sums: &BTreeMap<&str, u64>) -> String {
    Vec::from_iter(plain.into_iter().chain(sums.iter().map(|(name, sum)| format!("gres/{name}={sum}"))))
        .join(",")
}

/// What some nodes have together, such as `cpu=8,mem=4G,billing=8,gres/gpu=2`.
pub(crate) fn offered_tres(nodes: &[&Node], weights: &Billing, has_count: bool) -> String {
    let cpus = nodes.iter().map(|node| u64::from(node.cpus)).sum();
    let bytes = nodes.iter().map(|node| node.memory_bytes >> 20 << 20).sum();
    let sums = gres_sums(nodes, |gres| gres.all);
    let kinds = sums
        .iter()
        .filter_map(|(name, count)| Some((name.strip_prefix("gpu:")?.to_owned(), *count)))
        .collect();
    let billing = weights.of(cpus, bytes, sums.get(Resource::GPU).copied().unwrap_or(0), &kinds);
    let count = if has_count { format!(",node={}", nodes.len()) } else { String::new() };
    with_gres([format!("cpu={cpus},mem={}{count},billing={billing:.0}", Units::Fitting.mib(bytes))], &sums)
}

/// What the jobs have of a node, in the same form.
pub(crate) fn used_tres(node: &Node) -> String {
    let bytes = node.used_memory_bytes >> 20 << 20;
    let cpus = (node.used_cpus > 0).then(|| format!("cpu={}", node.used_cpus));
    let memory = (bytes > 0).then(|| format!("mem={}", Units::Fitting.mib(bytes)));
    with_gres(cpus.into_iter().chain(memory), &gres_sums(&[node], |gres| gres.used))
}

fn state_in(view: &View, queue: &QueueConfig, instance: &InstanceView, open: &NodeState) -> NodeState {
    let (own, switches) = (&instance.state, view.queue.switches.get(&queue.name));
    let drain = switches.and_then(|switches| switches.of(&instance.host).drain);
    let closed = if own.disabled && !is_down(view, queue) {
        Some("Disabled by qmod -d")
    } else if own.suspended {
        Some("Suspended by qmod -sq")
    } else if own.in_use {
        Some("Workstation in use")
    } else {
        own.error.as_deref()
    };
    let is_drained = drain.is_some() || closed.is_some();
    let reason = closed.or((open.usage == Usage::Down).then_some("Not responding"));
    let cause =
        drain.or_else(|| reason.map(|reason| Drain { reason: reason.to_owned(), ..Drain::default() }));
    NodeState { is_drained, in_maintenance: open.in_maintenance || own.in_maintenance, cause, ..open.clone() }
}

fn node(
    view: &View,
    name: String,
    status: HostStatus,
    instances: &[&InstanceView],
    used_gpus: &[u32],
) -> Node {
    let (settings, config) = (&view.settings, view.settings.host(&name));
    let most = instances.iter().map(|instance| instance.slots).fold(status.slots, u32::max);
    let in_queues = instances.iter().map(|instance| instance.slots).reduce(u32::saturating_add);
    let cpus = config.and_then(|config| config.slots).unwrap_or(most).min(in_queues.unwrap_or(u32::MAX));
    let used_cpus = instances.iter().map(|instance| instance.used).sum::<u32>().min(cpus);
    // An exclusive job leaves slots that no other job can get.
    let is_taken = |instance: &&InstanceView| {
        instance.free == 0 && instance.used < instance.slots && instance.state.letters().is_empty()
    };
    let usage = match used_cpus {
        _ if !status.accepting || view.queue.down.contains(&name) => Usage::Down,
        0 => Usage::Idle,
        _ if used_cpus == cpus || instances.iter().all(is_taken) => Usage::Allocated,
        _ => Usage::Mixed,
    };
    let now_ms = now_ms();
    let has_it = |booking: &&Booking| booking.is_active(now_ms) && booking.has_host(settings, &name);
    let booking = settings.reservations.iter().find(has_it);
    let open = NodeState {
        usage,
        is_drained: false,
        in_maintenance: booking.is_some_and(|booking| booking.maintenance),
        is_reserved: booking.is_some(),
        cause: None,
    };
    let in_queue = |instance: &&InstanceView| {
        let queue = settings.queue_index(&instance.queue)?;
        Some((queue, state_in(view, &settings.queues[queue], instance, &open)))
    };
    let partitions: BTreeMap<usize, NodeState> = instances.iter().filter_map(in_queue).collect();
    let state = partitions.values().min_by_key(|state| state.is_drained).cloned().unwrap_or(open);
    let used = |resource: &str, all: u64| {
        let left = instances.first().and_then(|instance| instance.left_on_host.get(resource));
        left.filter(|(scope, _)| *scope == 'h').map_or(0, |(_, left)| all.saturating_sub(*left))
    };
    let limit = config.and_then(|config| config.memory.as_ref()?.amount());
    let memory_bytes = limit.unwrap_or(u64::MAX).min(status.mem_total_bytes);
    let resources = || config.into_iter().flat_map(|config| &config.resources);
    let counted = |(name, value): (&String, &Value)| {
        settings
            .resources
            .get(name)
            .filter(|resource| resource.per.is_some() && resource.kind == Kind::Int)?;
        value.amount().map(|all| Gres { name: name.clone(), all, used: used(name, all), used_numbers: None })
    };
    let mut gres: Vec<Gres> = resources().filter_map(counted).collect();
    let gpus = hardware::gpus_of(config, &status.hardware, &settings.policy);
    let has_kinds = gpus.iter().any(|gpu| !gpu.kind.is_empty());
    if has_kinds || gres.iter().all(|gres| gres.name != Resource::GPU) {
        gres.retain(|gres| gres.name != Resource::GPU);
        gres.splice(0..0, gpus_by_kind(&gpus, used_gpus));
    }
    let features =
        resources().filter(|(_, value)| **value == Value::Flag(true)).map(|(name, _)| name.as_str());
    Node {
        place: 0,
        cpus,
        used_cpus: if usage == Usage::Allocated { cpus } else { used_cpus },
        memory_bytes,
        used_memory_bytes: used(MEMORY, memory_bytes),
        features: features.collect::<Vec<_>>().join(","),
        gres,
        state,
        partitions,
        name,
        status,
    }
}

/// All hosts, with `n9` before `n10`.
pub(crate) fn load(view: &View) -> Result<Vec<Node>, Failure> {
    let statuses = view.statuses()?;
    let instances = planner::instances(view.world(&view.hosts_from(&statuses), &Groups::new()));
    let mut by_host: BTreeMap<&str, Vec<&InstanceView>> = BTreeMap::new();
    instances.iter().for_each(|instance| by_host.entry(&instance.host).or_default().push(instance));
    let mut nodes = Vec::new();
    let mut used_gpus: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    for share in view.queue.running().flat_map(|job| job.runs.values()).flat_map(|run| &run.allocation.shares)
    {
        used_gpus.entry(&share.host).or_default().extend(share.gpus());
    }
    for (name, status) in statuses {
        let own = by_host.remove(name.as_str()).unwrap_or_default();
        let gpus = used_gpus.remove(name.as_str()).unwrap_or_default();
        nodes.push(node(view, name, status, &own, &gpus));
    }
    nodes.sort_by(|one, other| host_list::sort_key(&one.name).cmp(&host_list::sort_key(&other.name)));
    nodes.iter_mut().enumerate().for_each(|(place, node)| node.place = place);
    Ok(nodes)
}

/// Whether the jobs of some QOS evict others, as Slurm's `PreemptMode`.
pub(crate) fn preempt_mode(settings: &Settings) -> &'static str {
    if settings.qos.values().any(|qos| !qos.preempt.is_empty()) { "REQUEUE" } else { "OFF" }
}

/// The node that a name means.
pub(crate) fn find<'a>(nodes: &'a [Node], name: &str) -> Result<Option<&'a Node>, Failure> {
    let found = files::names::find_host(name, nodes.iter().map(|node| &node.name))?;
    Ok(nodes.iter().find(|node| Some(node.name.as_str()) == found))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpus_are_counted_by_type_with_the_numbers_in_use() {
        let gpus = ["a100", "t4", "a100", "a100", ""].map(|kind| Gpu { kind: kind.into(), ..Gpu::default() });
        let kinds = gpus_by_kind(&gpus, &[0, 2, 3, 4, 9]);
        assert_eq!(Vec::from_iter(kinds.iter().map(|kind| kind.all)), [3, 1, 1]);
        assert_eq!(
            Vec::from_iter(kinds.iter().map(Gres::used_text)),
            ["gpu:a100:3(IDX:0,2-3)", "gpu:t4:0(IDX:N/A)", "gpu:1(IDX:4)"]
        );
    }
}
