//! Which runs have to stop, go on or move.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::World;
use super::cluster::Cluster;
use crate::{Record, Run, RunKey, Suspension};

/// A run's part of an instance.
#[derive(Clone, Copy)]
struct Part<'a> {
    key: RunKey,
    run: &'a Run,
    instance: usize,
    slots: u32,
    cpus: &'a [u32],
}

/// The changes that bring the runs into line with the state of their queues and hosts.
///
/// A run on several hosts is suspended on all if one of them asks for it. A run that can save its state is moved
/// instead, and also when one of its instances is disabled.
pub fn interventions(world: World<'_>) -> Vec<Record> {
    if world.queue.running().next().is_none() {
        return Vec::new();
    }
    let cluster = Cluster::new(world);
    let (mut causes, mut drained) = (BTreeMap::new(), BTreeSet::new());
    let mut by_site = vec![Vec::new(); cluster.sites.len()];
    for (key, run) in world.queue.runs() {
        for share in &run.allocation.shares {
            let (Some(site), Some(instance)) = cluster.locate(&share.host, &share.queue) else { continue };
            by_site[site].push(Part { key, run, instance, slots: share.slots, cpus: &share.cpus });
            causes.extend(cause_in(&cluster, instance, run).map(|cause| (key, cause)));
            drained.extend(cluster.instances[instance].state.disabled.then_some(key));
        }
    }
    for (site, parts) in by_site.into_iter().enumerate() {
        causes.extend(yielding(&cluster, site, parts).into_iter().map(|key| (key, Suspension::Queue)));
    }
    let live = world.queue.runs().filter(|(_, run)| !run.is_doomed() && !run.evicting);
    let decide = |(key, run): (RunKey, &Run)| {
        let cause = run.suspension_asked.then_some(Suspension::User).or(causes.get(&key).copied());
        if run.allocation.movable {
            return (cause.is_some() || drained.contains(&key)).then(|| Record::Evicted { keys: vec![key] });
        }
        (cause != run.suspension).then_some(Record::Suspended { key, cause })
    };
    live.filter_map(decide).collect()
}

fn cause_in(cluster: &Cluster<'_>, instance: usize, run: &Run) -> Option<Suspension> {
    let state = &cluster.instances[instance].state;
    if state.suspended || state.in_use {
        return Some(Suspension::Queue);
    }
    // The job goes on only below `load_threshold`, or else its own load would soon stop it again.
    let is_still_high = state.load_alarm && run.suspension == Some(Suspension::Threshold);
    (state.suspend_alarm || is_still_high).then_some(Suspension::Threshold)
}

/// The runs of one host that yield to those of superior queues.
fn yielding(cluster: &Cluster<'_>, site: usize, mut parts: Vec<Part<'_>>) -> Vec<RunKey> {
    let above = |part: &Part<'_>| &cluster.instances[part.instance].above;
    if parts.iter().all(|part| above(part).is_empty()) {
        return Vec::new();
    }
    let mut busy: BTreeMap<usize, u32> = BTreeMap::new();
    parts.iter().for_each(|part| *busy.entry(part.instance).or_default() += part.slots);
    let vms = cluster.world.vms.iter().flat_map(|vm| &vm.allocation.shares);
    for share in vms.filter(|share| share.host == cluster.sites[site].name) {
        cluster
            .locate(&share.host, &share.queue)
            .1
            .inspect(|instance| *busy.entry(*instance).or_default() += share.slots);
    }
    let is_over_threshold = |part: &Part<'_>| {
        above(part).iter().any(|(upper, threshold)| busy.get(upper).is_some_and(|slots| slots >= threshold))
    };
    // Stopping another run in its place would leave two on one CPU, and another CPU idle.
    let has_lost_a_cpu = |part: &Part<'_>| {
        let is_above = |other: &&Part<'_>| above(part).iter().any(|(upper, _)| *upper == other.instance);
        let mut theirs = parts.iter().filter(is_above).flat_map(|other| other.cpus);
        cluster.sites[site].slots <= cluster.sites[site].cpu_count()
            && theirs.any(|cpu| part.cpus.contains(cpu))
    };
    let displaced: BTreeSet<RunKey> =
        parts.iter().filter(|part| has_lost_a_cpu(part)).map(|part| part.key).collect();
    let must_yield = |part: &Part<'_>| is_over_threshold(part) || displaced.contains(&part.key);
    let is_exclusive = parts.iter().any(|part| part.run.allocation.exclusive);
    let mut running: u32 = busy.values().sum();
    // Those that must yield come first, then the lowest queue, then what has yielded already, then the newest job.
    parts.sort_by_key(|part| {
        let has_yielded = part.run.evicting || part.run.suspension.is_some();
        Reverse((must_yield(part), above(part).len(), has_yielded, part.key))
    });
    let (mut yielding, mut unsuspended) = (Vec::new(), busy.clone());
    for part in parts.iter().filter(|part| above(part).iter().any(|(upper, _)| busy.contains_key(upper))) {
        let is_crowded = above(part).iter().any(|(upper, _)| {
            let tree = cluster.instances[*upper].below.iter().chain([upper]);
            let slots: u32 = tree.filter_map(|member| unsuspended.get(member)).sum();
            cluster.queue_of(*upper).subordinate_slots.is_some_and(|most| slots > most)
        });
        if must_yield(part) || is_exclusive || is_crowded || running > cluster.sites[site].slots {
            unsuspended.entry(part.instance).and_modify(|slots| *slots -= part.slots);
            running -= part.slots;
            yielding.push(part.key);
        }
    }
    yielding
}
