//! The hosts and queue instances of one moment, numbered so that a pass can work on vectors.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::BTreeMap;

use files::names::find_host;

use super::cpus::{Core, cores_of};
use super::load::{Holding, Load, end_ms};
use super::{Host, World};
use crate::admission::selects_host;
use crate::allocation::MEMORY;
use crate::config::hosts::HostConfig;
use crate::config::maintenance::Window;
use crate::config::queues::{InitialState, QueueConfig};
use crate::config::reservations::Booking;
use crate::config::resources::{RESERVE_MEMORY, Resource, Value};
use crate::config::thresholds::{LoadValue, Thresholds};
use crate::hardware::{Gpu, cannot_confine, failed_gpus, gpu_count, known_gpus};

/// What keeps a queue instance from taking jobs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    /// The host is not up.
    pub unreachable: bool,
    /// The queue is disabled on this host.
    pub disabled: bool,
    /// The host is in a maintenance window.
    pub in_maintenance: bool,
    /// `qmod` has suspended it.
    pub suspended: bool,
    /// The reason for its error state.
    pub error: Option<String>,
    /// Someone uses the workstation.
    pub in_use: bool,
    /// The load exceeds the queue's `load_threshold`.
    pub load_alarm: bool,
    /// The load exceeds the queue's `suspend_threshold`.
    pub suspend_alarm: bool,
    /// A superior queue has reached its threshold. Only [`instances`] sets this, because it changes within a pass.
    pub subordinated: bool,
}

impl State {
    fn flags(&self) -> [(bool, char, &'static str); 9] {
        [
            (self.load_alarm, 'a', "the host's load is above load_threshold"),
            (self.suspend_alarm, 'A', "the host's load is above suspend_threshold"),
            (self.in_use, 'C', "someone is using the workstation"),
            (self.suspended, 's', "it is suspended"),
            (self.subordinated, 'S', "it yields to a superior queue"),
            (self.in_maintenance, 'D', "its host is in a maintenance window"),
            (self.disabled, 'd', "it is disabled"),
            (self.unreachable, 'u', "the host's agent does not answer"),
            (self.error.is_some(), 'E', "it is in error state"),
        ]
    }

    /// As `qstat -f` shows it.
    pub fn letters(&self) -> String {
        self.flags().into_iter().filter(|(is_set, ..)| *is_set).map(|(_, letter, _)| letter).collect()
    }

    /// Each cause with its letter.
    pub fn causes(&self) -> impl DoubleEndedIterator<Item = (char, &'static str)> + use<> {
        self.flags().into_iter().filter(|(is_set, ..)| *is_set).map(|(_, letter, cause)| (letter, cause))
    }
}

/// Memory, or a resource with `per`.
#[derive(Debug)]
pub(super) struct Consumable<'a> {
    pub name: &'a str,
    pub total: Option<u64>,
    pub is_numbered: bool,
}

/// A host with its settings.
#[derive(Debug)]
pub(super) struct Site<'a> {
    pub name: &'a str,
    pub host: &'a Host,
    pub config: Option<&'a HostConfig>,
    /// The slots of all its queues together.
    pub slots: u32,
    /// For each consumable.
    pub capacities: Vec<Option<u64>>,
    pub instances: Vec<usize>,
    /// Its maintenance windows that are not over, by their starts.
    pub windows: Vec<&'a Window>,
    /// The places in the settings of its reservations that are not over.
    pub bookings: Vec<usize>,
    /// The GPUs that it offers, if it has the resource.
    pub gpu_count: Option<u64>,
    /// What is known about the first of them.
    pub gpus: &'a [Gpu],
    /// The numbers of those that no job gets. Its capacity lacks them.
    pub failed_gpus: Vec<u32>,
    cores: OnceCell<Vec<Core>>,
}

/// A time in which a host takes no jobs, or only certain ones.
#[derive(Debug, Clone, Copy)]
pub(super) enum Closure<'a> {
    Window(&'a Window),
    Booking(&'a Booking),
}

impl Site<'_> {
    pub fn cpu_count(&self) -> u32 {
        self.host.hardware.topology.as_slice().len() as u32
    }

    pub fn cores(&self) -> &[Core] {
        self.cores.get_or_init(|| cores_of(&self.host.hardware.topology))
    }

    pub fn socket_of_node(&self, node: u32) -> Option<u32> {
        self.host.hardware.topology.as_slice().iter().find(|cpu| cpu.node == node).map(|cpu| cpu.socket)
    }

    fn is_beyond(&self, per_core: Option<f64>, thresholds: &Thresholds) -> bool {
        let Host { load_avg, memory_bytes, available_bytes, up, .. } = *self.host;
        let mut bounds =
            thresholds.0.iter().copied().chain(per_core.map(|most| (LoadValue::LoadPerCore, most)));
        up && bounds.any(|(value, bound)| match value {
            LoadValue::Load => load_avg > bound,
            LoadValue::LoadPerCore => self.load_per_core() > bound,
            LoadValue::FreeMemory => (available_bytes as f64) < bound,
            LoadValue::UsedMemory => memory_bytes.saturating_sub(available_bytes) as f64 > bound,
        })
    }

    pub fn load_per_core(&self) -> f64 {
        self.host.load_avg / f64::from(self.host.cores.max(1))
    }
}

/// A queue on a host.
#[derive(Debug)]
pub(super) struct Instance {
    pub queue: usize,
    /// The place of its settings among the queue's [`Cluster::variants`].
    pub variant: usize,
    pub site: usize,
    pub slots: u32,
    /// The queue's own amount of each consumable. Empty if it has none.
    pub capacities: Vec<Option<u64>>,
    pub state: State,
    /// The gravest cause in `state`.
    pub closed: Option<&'static str>,
    /// The instances on its host that yield to it.
    pub below: Vec<usize>,
    /// The instances that it yields to, each with the busy slots that suspend all of this one.
    pub above: Vec<(usize, u32)>,
}

#[derive(Debug)]
pub(super) struct Cluster<'a> {
    pub world: World<'a>,
    /// Memory comes first.
    pub consumables: Vec<Consumable<'a>>,
    /// Sorted by name.
    pub sites: Vec<Site<'a>>,
    pub instances: Vec<Instance>,
    /// The instances of each queue.
    pub by_queue: Vec<Vec<usize>>,
    /// The different settings that each queue has on its hosts. The first are those without a table of `on`.
    pub variants: Vec<Vec<Variant<'a>>>,
    /// The sites that only some users or projects may use.
    pub restricted: Vec<usize>,
    /// The place of the GPUs among the consumables.
    pub gpu: Option<usize>,
    /// Whether runs get CPUs.
    pub binds: bool,
    /// See [`Cluster::opened`].
    pub is_opened: bool,
}

/// A queue's settings with some of its tables of `on` applied.
#[derive(Debug)]
pub(super) struct Variant<'a> {
    keys: Vec<&'a String>,
    pub config: Cow<'a, QueueConfig>,
}

impl<'a> Cluster<'a> {
    pub fn new(world: World<'a>) -> Cluster<'a> {
        let resources = world.settings.resources.values().filter(|resource| resource.per.is_some());
        let consumables = resources.map(|resource| Consumable {
            name: &resource.name,
            total: resource.total.as_ref().and_then(Value::amount),
            is_numbered: resource.variable.is_some(),
        });
        let memory = Consumable { name: MEMORY, total: None, is_numbered: false };
        let consumables: Vec<_> = [memory].into_iter().chain(consumables).collect();
        let mut cluster = Cluster {
            world,
            gpu: consumables.iter().position(|consumable| consumable.name == Resource::GPU),
            binds: world.settings.policy.bind_cores,
            is_opened: false,
            consumables,
            sites: Vec::with_capacity(world.hosts.len()),
            instances: Vec::new(),
            by_queue: vec![Vec::new(); world.settings.queues.len()],
            variants: world
                .settings
                .queues
                .iter()
                .map(|queue| vec![Variant { keys: Vec::new(), config: Cow::Borrowed(queue) }])
                .collect(),
            restricted: Vec::new(),
        };
        for (name, host) in world.hosts {
            cluster.add_site(name, host);
        }
        cluster
    }

    /// Assumes that every instance takes jobs, and that no reservation is in the way of a job or has yet to begin.
    pub fn opened(mut self) -> Cluster<'a> {
        self.instances.iter_mut().for_each(|instance| instance.closed = None);
        self.is_opened = true;
        self
    }

    fn add_site(&mut self, name: &'a str, host: &'a Host) {
        let settings = self.world.settings;
        let config = settings.host(name);
        let memory = config.and_then(|config| config.memory.as_ref()?.amount());
        let memory = memory.map_or(host.memory_bytes, |memory| memory.min(host.memory_bytes));
        let gpu_count = gpu_count(config, &host.hardware, &settings.policy);
        let failed_gpus = failed_gpus(config, &host.hardware, &settings.policy);
        let others = self.consumables[1..].iter().map(|consumable| match consumable.name {
            Resource::GPU => gpu_count.map(|count| count - failed_gpus.len() as u64),
            name => config?.resources.get(name)?.amount(),
        });
        let capacities = [Some(memory)].into_iter().chain(others).collect();
        let fixed_slots = config.and_then(|config| config.slots);
        let slots = fixed_slots.unwrap_or(host.slots);
        let is_coming = |window: &&Window| {
            window.end.ms > self.world.now_ms
                && window.hosts.iter().any(|entry| settings.means_host(entry, name))
        };
        let windows = settings.maintenance.iter().filter(is_coming).collect();
        let is_booked = |place: &usize| {
            let booking = &settings.reservations[*place];
            booking.end.ms > self.world.now_ms && booking.has_host(settings, name)
        };
        let gpus = known_gpus(config, &host.hardware);
        let unconfined = cannot_confine(config, &host.hardware, &settings.policy)
            .then_some("its agent has not found out which GPUs it has");
        let mut site = Site {
            name,
            host,
            config,
            slots,
            capacities,
            instances: Vec::new(),
            windows,
            bookings: (0..settings.reservations.len()).filter(is_booked).collect(),
            gpu_count,
            failed_gpus,
            gpus: &gpus[..gpu_count.unwrap_or(0).min(gpus.len() as u64) as usize],
            cores: OnceCell::new(),
        };
        if config.is_some_and(|config| config.access().iter().any(|list| !list.is_empty())) {
            self.restricted.push(self.sites.len());
        }
        for queue in (0..settings.queues.len()).filter(|queue| settings.is_queue_on(*queue, name)) {
            let variant = self.variant(queue, name);
            let own = &self.variants[queue][variant].config;
            let (state, capacities) = (self.state(own, &site), self.capacities(own));
            let closed = state.causes().next_back().map(|(_, cause)| cause).or(unconfined);
            let slots = self.slots(&settings.queues[queue], name).unwrap_or(slots);
            // A queue may give a host more slots than it has cores.
            site.slots = fixed_slots.unwrap_or(site.slots.max(slots));
            site.instances.push(self.instances.len());
            self.by_queue[queue].push(self.instances.len());
            let (below, above) = Default::default();
            self.instances.push(Instance {
                queue,
                variant,
                site: self.sites.len(),
                slots,
                capacities,
                state,
                closed,
                below,
                above,
            });
        }
        self.link_subordinates(&site.instances);
        self.sites.push(site);
    }

    fn variant(&mut self, queue: usize, host: &str) -> usize {
        let (settings, variants) = (self.world.settings, &mut self.variants[queue]);
        let keys = settings.overrides_on(queue, host);
        variants.iter().position(|variant| variant.keys == keys).unwrap_or_else(|| {
            variants.push(Variant { config: settings.queues[queue].with(&keys), keys });
            variants.len() - 1
        })
    }

    fn capacities(&self, queue: &QueueConfig) -> Vec<Option<u64>> {
        let amount = |name: &str| queue.resources.get(name)?.amount();
        let memory = RESERVE_MEMORY.into_iter().filter_map(amount).min();
        let all = [memory]
            .into_iter()
            .chain(self.consumables[1..].iter().map(|consumable| amount(consumable.name)));
        if all.clone().any(|amount| amount.is_some()) { all.collect() } else { Vec::new() }
    }

    fn slots(&self, queue: &QueueConfig, host: &str) -> Option<u32> {
        let is_meant = |(hosts, _): &(&String, &u32)| selects_host(self.world.settings, hosts, host);
        let named = find_host(host, queue.host_slots.keys()).ok().flatten();
        let own = named.and_then(|name| queue.host_slots.get(name)).or_else(|| {
            queue
                .host_slots
                .iter()
                .filter(is_meant)
                .min_by_key(|(hosts, _)| *hosts == "*")
                .map(|(_, slots)| slots)
        });
        own.copied().or((queue.slots > 0).then_some(queue.slots))
    }

    fn state(&self, queue: &QueueConfig, site: &Site<'_>) -> State {
        let switches =
            self.world.queue.switches.get(&queue.name).map(|all| all.of(site.name)).unwrap_or_default();
        State {
            unreachable: !site.host.up,
            disabled: switches.disabled.unwrap_or(queue.initial_state == InitialState::Disabled),
            in_maintenance: site.windows.first().is_some_and(|window| window.start.ms <= self.world.now_ms),
            suspended: switches.suspended.unwrap_or(false),
            error: switches.error,
            in_use: site.host.in_use && site.config.is_some_and(|config| config.workstation),
            load_alarm: site.is_beyond(queue.load_threshold, &queue.load_thresholds),
            suspend_alarm: site.is_beyond(queue.suspend_threshold, &queue.suspend_thresholds),
            subordinated: false,
        }
    }

    fn link_subordinates(&mut self, instances: &[usize]) {
        let settings = self.world.settings;
        for (upper, lower) in
            instances.iter().flat_map(|upper| instances.iter().map(move |lower| (*upper, *lower)))
        {
            let (superior, inferior) = (self.instances[upper].queue, self.instances[lower].queue);
            if settings.below[superior].contains(&inferior) && self.yields_on(instances, inferior, superior) {
                let config = self.queue_of(upper);
                let entry =
                    config.subordinates.iter().find(|entry| entry.queue == settings.queues[inferior].name);
                let threshold = entry.and_then(|entry| entry.threshold).or(config.subordinate_slots);
                let threshold = threshold.unwrap_or(self.instances[upper].slots.max(1));
                self.instances[upper].below.push(lower);
                self.instances[lower].above.push((upper, threshold));
            }
        }
    }

    /// Whether a queue yields to another, directly or through others, on the host that has these instances.
    fn yields_on(&self, instances: &[usize], inferior: usize, superior: usize) -> bool {
        let settings = self.world.settings;
        let here = instances.iter().find(|instance| self.instances[**instance].queue == superior);
        let config = here.map_or(&settings.queues[superior], |instance| self.queue_of(*instance));
        let mut next = config.subordinates.iter().filter_map(|entry| settings.queue_index(&entry.queue));
        next.any(|next| {
            next == inferior
                || settings.below[next].contains(&inferior) && self.yields_on(instances, inferior, next)
        })
    }

    /// A maintenance window or a reservation that a run in an instance could reach into. Its warning signal delays its
    /// end. A run in the reservation `own` ends with it, and yields only to the reservations that win over it.
    pub fn closure_within(
        &self,
        instance: usize,
        start_ms: i64,
        duration_s: Option<u64>,
        own: Option<usize>,
    ) -> Option<Closure<'a>> {
        let site = (!self.is_opened).then(|| self.site_of(instance))?;
        let notify_s = if own.is_some() { 0 } else { self.queue_of(instance).notify.as_secs() };
        let end_ms = end_ms(start_ms, duration_s.map(|seconds| seconds.saturating_add(notify_s)));
        let window = site.windows.iter().copied().find(|window| window.overlaps(start_ms, end_ms));
        let stronger = site.bookings.iter().filter(|place| own.is_none_or(|own| **place < own));
        let mut bookings = stronger.map(|place| &self.world.settings.reservations[*place]);
        let booking = bookings.find(|booking| booking.overlaps(start_ms, end_ms));
        window.map(Closure::Window).or(booking.map(Closure::Booking))
    }

    pub fn site_of(&self, instance: usize) -> &Site<'a> {
        &self.sites[self.instances[instance].site]
    }

    /// The memory that the jobs in an instance can reserve together.
    pub fn memory_of(&self, instance: usize) -> u64 {
        let of_queue = self.instances[instance].capacities.first().copied().flatten();
        self.site_of(instance).capacities[0].into_iter().chain(of_queue).min().unwrap_or(0)
    }

    /// The settings of an instance's queue on its host.
    pub fn queue_of(&self, instance: usize) -> &QueueConfig {
        let instance = &self.instances[instance];
        &self.variants[instance.queue][instance.variant].config
    }

    /// The site and the instance of a share, as far as they still exist.
    pub fn locate(&self, host: &str, queue: &str) -> (Option<usize>, Option<usize>) {
        let site = self.sites.binary_search_by(|site| site.name.cmp(host)).ok();
        let queue = self.world.settings.queue_name(queue);
        let instances = site.into_iter().flat_map(|site| &self.sites[site].instances);
        (site, instances.copied().find(|instance| self.queue_of(*instance).name == queue))
    }
}

/// A queue instance as `qstat` and `qhost` show it.
#[derive(Debug, Clone)]
pub struct InstanceView {
    /// The cluster queue.
    pub queue: String,
    /// The host.
    pub host: String,
    /// All its slots.
    pub slots: u32,
    /// The slots in use.
    pub used: u32,
    /// The slots that a job could get now.
    pub free: u32,
    /// What keeps it from taking jobs.
    pub state: State,
    /// What it takes: `B` batch jobs, `I` interactive ones and `P` parallel ones. `N` if none of them.
    pub kinds: String,
    /// What is left of each consumable, with `g` for one of the cluster, `h` for one of the host and `q` for its own.
    pub left: BTreeMap<String, (char, u64)>,
    /// The same without its own.
    pub left_on_host: BTreeMap<String, (char, u64)>,
}

/// All queue instances, by queue and then by host.
pub fn instances(world: World<'_>) -> Vec<InstanceView> {
    let cluster = Cluster::new(world);
    let holdings: Vec<_> =
        world.allocations().map(|(allocation, _)| Holding::new(&cluster, allocation, 0)).collect();
    let load = Load::now(&cluster, &holdings);
    let view = |index: &usize| {
        let (instance, site) = (&cluster.instances[*index], cluster.site_of(*index));
        let left = |counts_own: bool| {
            let least = |(number, consumable): (usize, &Consumable<'_>)| {
                let on_host = load.left_on_host(&cluster, instance.site, number).map(|left| (left, 'h'));
                let in_cluster = load.left_in_cluster(&cluster, number).map(|left| (left, 'g'));
                let own = load
                    .left_in_queue(&cluster, *index, number)
                    .filter(|_| counts_own)
                    .map(|left| (left, 'q'));
                let (left, scope) = [on_host, in_cluster, own].into_iter().flatten().min()?;
                Some((consumable.name.to_owned(), (scope, left)))
            };
            cluster.consumables.iter().enumerate().filter_map(least).collect()
        };
        let queue = cluster.queue_of(*index);
        let kinds = [(queue.batch, 'B'), (queue.interactive, 'I'), (!queue.pe_list.is_empty(), 'P')];
        let kinds: String = kinds.into_iter().filter_map(|(takes, letter)| takes.then_some(letter)).collect();
        InstanceView {
            queue: cluster.queue_of(*index).name.clone(),
            host: site.name.to_owned(),
            slots: instance.slots,
            used: load.used(*index),
            free: load.free_slots(&cluster, *index).unwrap_or(0),
            state: State { subordinated: load.is_subordinated(instance), ..instance.state.clone() },
            kinds: if kinds.is_empty() { "N".into() } else { kinds },
            left: left(true),
            left_on_host: left(false),
        }
    };
    cluster.by_queue.iter().flatten().map(view).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::planner::testing::Bench;

    #[test]
    fn settings_name_a_host_with_or_without_its_domain() {
        let hosts = "[[host]]\nname = 'N1'\nslots = 7\n[[host]]\nname = 'n3.a.org'\nslots = 5\n\
            [[host_group]]\nname = 'g'\nhosts = ['n1', 'n2.a.org', 'N[3]']";
        let queues = "[[queue]]\nname = 'q'\nhosts = ['@g']\nhost_slots = { 'n2.a.org' = 4, '@allhosts' = 2 }\n\
            [[queue]]\nname = 'r'";
        let agents = ["n1.a.org", "n2", "n3.a.org", "n3.b.org", "n4"].map(|name| (name, 1));
        let bench = Bench::with_hosts(&[("hosts.toml", hosts), ("queues.toml", queues)], &agents);
        let show = |one: &InstanceView| format!("{}@{}={}", one.queue, one.host, one.slots);
        assert_eq!(
            instances(bench.world()).iter().map(show).collect::<Vec<_>>().join(" "),
            "q@n1.a.org=2 q@n2=4 q@n3.a.org=2 q@n3.b.org=2 r@n1.a.org=7 r@n2=1 r@n3.a.org=5 r@n3.b.org=1 r@n4=1"
        );
    }

    #[test]
    fn each_name_of_a_request_is_compared_on_its_own() {
        let agents = ["n1.a.org", "n1.b.org", "n2"].map(|name| (name, 1));
        for (asks, expected) in [
            ("h=N1.b.org", "n1.b.org"),
            ("-q=all.q@n2.a.org", "n2"),
            ("h=!n1&!n9.a.org", "n2"),
            ("h=n1&!n1.a.org", "n1.b.org"),
        ] {
            let mut bench = Bench::with_hosts(&[], &agents);
            (0..3).for_each(|_| _ = bench.ask(0, asks));
            bench.dispatch();
            assert_eq!(Vec::from_iter(bench.queue.runs().map(|(_, run)| &run.host)), [expected], "{asks}");
        }
    }
}
