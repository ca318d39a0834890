//! The jobs, slots and hosts of each queue and of the whole cluster, as numbers.

use std::collections::{BTreeMap, BTreeSet};

use plan::admission::is_named;
use plan::planner::{self, World};
use queue::sample::Sample;

use crate::catalog::combine;
use crate::history::Source;

/// An array job counts with each of its tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counts {
    /// The jobs that have started, including suspended ones.
    pub running: u64,
    /// The jobs that run in the queues below this one, or in any subordinate queue.
    pub subordinate: u64,
    /// The waiting and held jobs that have not ruled the queue out.
    pub waiting: u64,
    /// The slots that jobs and VMs have.
    pub slots_used: u64,
    /// The slots of the hosts that are up.
    pub slots: u64,
    /// Its hosts.
    pub hosts: BTreeSet<String>,
}

/// The counts of the cluster, and of each queue by its name.
pub(crate) fn count(world: World<'_>) -> (Counts, BTreeMap<String, Counts>) {
    let World { settings, queue: jobs, hosts, .. } = world;
    let index = |name: &str| settings.queues.iter().position(|queue| queue.name == settings.queue_name(name));
    let (mut cluster, mut queues) = (Counts::default(), vec![Counts::default(); settings.queues.len()]);
    for (_, run) in jobs.runs() {
        let own = index(run.allocation.queue());
        let mut is_subordinate = false;
        for (at, counts) in queues.iter_mut().enumerate() {
            let is_below = own.is_some_and(|own| settings.below[at].contains(&own));
            counts.running += u64::from(own == Some(at));
            counts.subordinate += u64::from(is_below);
            is_subordinate |= is_below;
        }
        cluster.running += 1;
        cluster.subordinate += u64::from(is_subordinate);
    }
    for job in jobs.jobs.values().filter(|job| !job.waiting.is_empty()) {
        cluster.waiting += job.waiting.len();
        let named = settings
            .queues
            .iter()
            .zip(&mut queues)
            .filter(|(queue, _)| is_named(settings, &job.new.request, queue));
        named.for_each(|(_, counts)| counts.waiting += job.waiting.len());
    }
    // Queues share the slots of a host.
    let mut host_slots: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    for instance in planner::instances(world) {
        let slots = if instance.state.unreachable { 0 } else { u64::from(instance.slots) };
        if let Some(counts) = index(&instance.queue).and_then(|at| queues.get_mut(at)) {
            counts.slots += slots;
            counts.slots_used += u64::from(instance.used);
            counts.hosts.insert(instance.host.clone());
        }
        let (used, most) = host_slots.entry(instance.host).or_default();
        (*used, *most) = (*used + u64::from(instance.used), slots.max(*most));
    }
    cluster.slots_used = host_slots.values().map(|(used, most)| used.min(most)).sum();
    cluster.slots = host_slots.values().map(|(_, most)| most).sum();
    cluster.hosts = hosts.keys().cloned().collect();
    (cluster, settings.queues.iter().map(|queue| queue.name.clone()).zip(queues).collect())
}

/// What the master records. `metrics` gives the latest sample of a host.
pub fn samples<'a>(world: World<'_>, metrics: impl Fn(&str) -> Option<&'a Sample>) -> Vec<(Source, Sample)> {
    let sample = |counts: Counts| {
        let is_up = |host: &&String| world.hosts.get(*host).is_some_and(|host| host.up);
        let hosts: Vec<&Sample> =
            counts.hosts.iter().filter(is_up).filter_map(|host| metrics(host)).collect();
        let own = [
            ("jobs_running", counts.running),
            ("jobs_subordinate", counts.subordinate),
            ("jobs_waiting", counts.waiting),
            ("slots_used", counts.slots_used),
            ("slots", counts.slots),
            ("hosts_up", hosts.len() as u64),
        ];
        let mut sample = combine(&hosts);
        sample.extend(own.map(|(name, count)| (name.to_owned(), (count as f64).into())));
        sample
    };
    let (cluster, queues) = count(world);
    let queues = queues.into_iter().map(|(name, counts)| (Source::Queue(name), sample(counts)));
    [(Source::Cluster, sample(cluster))].into_iter().chain(queues).collect()
}
