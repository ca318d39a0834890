//! What counts against the rules of the resource quota sets, and what they leave for a job.
//!
//! Each share of a run counts in one [`Counter`] of each set. A rule without braces has one counter. A rule with braces
//! has one for each user, host and so on.
//!
//! 1. No start takes a counter above its limit, also if the job's hosts share the counter
//!    (`a_parallel_job_keeps_to_shared_and_own_counters`).

use std::collections::BTreeMap;
use std::ops::Range;

use super::cluster::Cluster;
use super::need::{Choice, Demand, Need};
use super::quota::{Group, Quota};
use super::suitability::covers;
use super::{Host, World};
use crate::allocation::MEMORY;
use crate::config::quota_sets::{Bound, HOSTS, Limit, Measure, Rule};
use crate::config::resources::{Kind, Value};
use crate::limits::Amounts;
use crate::{Allocation, NewJob, Share};

/// A job's user, project, parallel environment, queue and host.
type Subject<'a> = [Option<&'a str>; 5];

/// One sum that a rule limits.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Counter {
    /// The place of its set in the settings.
    pub set: usize,
    /// The place of its rule in the set.
    pub rule: usize,
    /// For each filter with braces: the member that it counts.
    pub members: [Option<String>; 5],
}

impl Counter {
    /// The counter of the first rule of a set that matches.
    fn of(world: World<'_>, set: usize, subject: Subject<'_>, uid: u32) -> Option<Counter> {
        let (settings, groups) = (world.settings, world.groups.get(&uid).map_or(&[][..], Vec::as_slice));
        let (rule, Rule { filters, .. }) =
            settings.quota_sets[set].rules.iter().enumerate().find(|(_, rule)| {
                let mut filters = rule.filters.iter().enumerate();
                filters.all(|(place, filter)| {
                    filter.iter().all(|filter| filter.takes(settings, place, subject[place], groups))
                })
            })?;
        let member =
            |place: usize| filters[place].as_ref().filter(|filter| filter.is_for_each).and(subject[place]);
        Some(Counter { set, rule, members: std::array::from_fn(|place| member(place).map(str::to_owned)) })
    }

    /// The counters that one share of a run counts in.
    pub(super) fn of_share(
        world: World<'_>,
        new: &NewJob,
        allocation: &Allocation,
        share: &Share,
    ) -> impl Iterator<Item = Counter> {
        (0..world.settings.quota_sets.len()).filter_map(move |set| {
            let queue = world.settings.queue_name(&share.queue);
            let subject = [
                Some(&*new.owner),
                new.request.project.as_deref(),
                allocation.parallel.as_deref(),
                Some(queue),
                Some(&*share.host),
            ];
            Counter::of(world, set, subject, new.uid)
        })
    }

    /// Its rule.
    pub fn rule<'a>(&self, world: World<'a>) -> &'a Rule {
        &world.settings.quota_sets[self.set].rules[self.rule]
    }

    /// The value of one of its rule's limits.
    pub fn bound(&self, world: World<'_>, limit: &Limit) -> Value {
        let host = self.members[HOSTS].as_ref().and_then(|name| world.hosts.get(name));
        let times =
            |of: fn(&Host) -> u64, factor: f64| Value::Amount((host.map_or(0, of) as f64 * factor) as u64);
        match &limit.bound {
            Bound::Fixed(value) => value.clone(),
            Bound::Cores(factor) => times(|host| host.cores.into(), *factor),
            Bound::Memory(factor) => times(|host| host.memory_bytes, *factor),
        }
    }
}

/// The name under which the shares of a run count what a limit bounds.
fn consumable(limit: &Limit) -> &str {
    if limit.measure == Measure::Memory { MEMORY } else { &limit.resource }
}

/// What counts against a limit of what the runs of its counter have taken.
fn measured(limit: &Limit, used: &Amounts) -> u64 {
    match limit.measure {
        Measure::Slots => used.slots,
        Measure::Memory | Measure::Consumable => used.of(consumable(limit)),
        Measure::Request => 0,
    }
}

/// The amounts that the runs use of each counter, in the order of its rule's limits.
pub fn counters(world: World<'_>) -> BTreeMap<Counter, Vec<u64>> {
    let mut quota = Quota::new(world);
    for job in world.queue.running() {
        job.runs_among(None).for_each(|(_, run)| quota.add(&job.new, &run.allocation, run.since_ms));
    }
    let of_rule = |(group, used): (Group, Amounts)| {
        let Group::Rule(counter) = group else { return None };
        let amounts = counter.rule(world).limits.iter().map(|limit| measured(limit, &used)).collect();
        Some((counter, amounts))
    };
    quota.table.into_iter().filter_map(of_rule).collect()
}

/// What one limit of one counter leaves, and how the job takes from it.
#[derive(Debug)]
struct Gauge<'a> {
    rule: &'a Rule,
    limit: &'a Limit,
    left: u64,
    demand: Demand,
}

impl Gauge<'_> {
    fn taken(&self, slots: u32, is_first_host: bool) -> u64 {
        if slots == 0 { 0 } else { self.demand.amount(slots, is_first_host) }
    }

    /// The slots that a host can give beside the `slots` that it has given.
    fn more(&self, slots: u32, is_first_host: bool) -> u32 {
        let demand = Demand { per_job: if is_first_host { self.demand.per_job } else { 0 }, ..self.demand };
        demand.slots_within(self.left.saturating_add(self.taken(slots, is_first_host))).saturating_sub(slots)
    }
}

/// What the quota sets leave for one job in one queue, while its slots are spread over hosts.
pub(super) struct Budget<'a> {
    cluster: &'a Cluster<'a>,
    quota: &'a Quota<'a>,
    new: &'a NewJob,
    need: &'a Need<'a>,
    subject: Subject<'a>,
    gauges: Vec<Gauge<'a>>,
    known: BTreeMap<Counter, Range<usize>>,
}

impl<'a> Budget<'a> {
    pub fn new(
        cluster: &'a Cluster<'a>,
        quota: &'a Quota<'a>,
        new: &'a NewJob,
        need: &'a Need<'a>,
        choice: &Choice<'a>,
    ) -> Self {
        let (environment, queue) =
            (choice.environment.map(|pe| &*pe.name), &cluster.world.settings.queues[choice.queue]);
        let subject =
            [Some(&*new.owner), new.request.project.as_deref(), environment, Some(&*queue.name), None];
        Budget { cluster, quota, new, need, subject, gauges: Vec::new(), known: BTreeMap::new() }
    }

    /// The places in `gauges` of the limits that apply in an instance.
    fn gauges_of(&mut self, instance: usize) -> Vec<usize> {
        let (world, mut subject, mut places) = (self.cluster.world, self.subject, Vec::new());
        subject[HOSTS] = Some(self.cluster.site_of(instance).name);
        for set in 0..world.settings.quota_sets.len() {
            let Some(counter) = Counter::of(world, set, subject, self.new.uid) else { continue };
            if !self.known.contains_key(&counter) {
                let (first, count) = (self.gauges.len(), counter.rule(world).limits.len());
                let new: Vec<_> = (0..count).filter_map(|place| self.gauge(&counter, place)).collect();
                self.gauges.extend(new);
                self.known.insert(counter.clone(), first..self.gauges.len());
            }
            places.extend(self.known[&counter].clone());
        }
        places
    }

    /// `None` if the limit at this place of the counter's rule cannot hinder the job.
    fn gauge(&self, counter: &Counter, place: usize) -> Option<Gauge<'a>> {
        let rule = counter.rule(self.cluster.world);
        let (limit, each_slot) = (&rule.limits[place], Demand { per_slot: 1, ..Demand::default() });
        let bound = counter.bound(self.cluster.world, limit);
        let demand = match limit.measure {
            Measure::Slots => each_slot,
            Measure::Memory | Measure::Consumable => {
                let is_it =
                    |demand: &&Demand| self.cluster.consumables[demand.consumable].name == consumable(limit);
                *self.need.demands.iter().find(is_it)?
            }
            Measure::Request => {
                let is_over = !covers(&bound, self.new.request.hard.get(&limit.resource)?);
                return is_over.then_some(Gauge { rule, limit, left: 0, demand: each_slot });
            }
        };
        let used = measured(limit, self.quota.used(&Group::Rule(counter.clone())));
        Some(Gauge { rule, limit, left: bound.amount()?.saturating_sub(used), demand })
    }

    /// The slots that an instance can give beside the `slots` that it has given.
    pub fn more(&mut self, instance: usize, slots: u32, is_first_host: bool) -> u32 {
        let places = self.gauges_of(instance);
        places.iter().map(|place| self.gauges[*place].more(slots, is_first_host)).min().unwrap_or(u32::MAX)
    }

    /// Notes that an instance gives `after` slots instead of `before`.
    pub fn take(&mut self, instance: usize, before: u32, after: u32, is_first_host: bool) {
        for place in self.gauges_of(instance) {
            let gauge = &mut self.gauges[place];
            gauge.left = gauge
                .left
                .saturating_sub(gauge.taken(after, is_first_host) - gauge.taken(before, is_first_host));
        }
    }

    /// The places in `gauges` of the limits of a consumable in an instance.
    fn gauges_for(&mut self, instance: usize, consumable: usize) -> Vec<usize> {
        let mut places = self.gauges_of(instance);
        places.retain(|place| {
            let Gauge { limit, demand, .. } = &self.gauges[*place];
            matches!(limit.measure, Measure::Memory | Measure::Consumable) && demand.consumable == consumable
        });
        places
    }

    /// What is left of a consumable in an instance.
    pub fn left_of(&mut self, instance: usize, consumable: usize) -> u64 {
        let places = self.gauges_for(instance, consumable);
        places.iter().map(|place| self.gauges[*place].left).min().unwrap_or(u64::MAX)
    }

    /// Notes that an instance gives an amount beyond the job's demand.
    pub fn spend(&mut self, instance: usize, consumable: usize, amount: u64) {
        for place in self.gauges_for(instance, consumable) {
            self.gauges[place].left = self.gauges[place].left.saturating_sub(amount);
        }
    }

    /// The limit that leaves the fewest slots in an instance: their number, and the limit in words.
    pub fn tightest(&mut self, instance: usize) -> Option<(u32, String)> {
        let places = self.gauges_of(instance);
        let gauge =
            places.iter().map(|place| &self.gauges[*place]).min_by_key(|gauge| gauge.more(0, true))?;
        let (rule, resource) = (&gauge.rule.name, &gauge.limit.resource);
        let kind = self.cluster.world.settings.resource(resource).map_or(Kind::Int, |(_, kind)| kind);
        let text = match gauge.limit.measure {
            Measure::Request => {
                format!("its request of {resource} exceeds the limit in the quota rule \"{rule}\"")
            }
            _ => format!(
                "the quota rule \"{rule}\" leaves only {resource}={}",
                kind.show(&Value::Amount(gauge.left))
            ),
        };
        Some((gauge.more(0, true), text))
    }
}
