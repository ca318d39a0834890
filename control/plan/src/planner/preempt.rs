//! Preemption: a job that does not fit evicts runs of the QOS that its own QOS names.
//!
//! The pass keeps an outlook: the load when all evicted runs have ended and the jobs that wait for them have started. A job
//! evicts only what it needs beyond that.
//!
//! 1. No run is evicted unless the job then fits, and none of the evicted runs could stay (`a_job_evicts_no_more_than_it_needs`).
//! 2. The job goes first until it starts, and no other job takes what was freed (`freed_resources_are_kept_for_the_job`).

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::Pass;
use super::ahead::recall_all;
use super::cluster::Cluster;
use super::load::{Holding, Load};
use super::need::Need;
use super::place::{self, Bounds};
use super::reserve::{Reservation, end_fewest};
use crate::config::DISPATCH_MAX;
use crate::config::qos::Qos;
use crate::record::Victim;
use crate::{Job, Record, RunKey};

/// A run that some QOS may evict.
struct Evictable<'a> {
    key: RunKey,
    qos: &'a Qos,
    holding: Holding,
}

pub(super) struct Outlook<'a> {
    pub load: Load,
    /// Whether `load` differs from the present one.
    has_departures: bool,
    /// Those of the lowest QOS first, and of these the ones that have run for the shortest time.
    evictable: Vec<Evictable<'a>>,
    /// The tasks that are in `load` and have not started.
    pub arrivals: usize,
    /// Whether the pass has revoked the offers ahead.
    has_recalled: bool,
}

impl<'a> Outlook<'a> {
    fn new(cluster: &Cluster<'a>, now: &Load) -> Outlook<'a> {
        let world = cluster.world;
        let mut outlook = Outlook {
            load: now.clone(),
            has_departures: false,
            evictable: Vec::new(),
            arrivals: 0,
            has_recalled: false,
        };
        let lower: BTreeSet<&str> =
            world.settings.qos.values().flat_map(|qos| &qos.preempt).map(String::as_str).collect();
        // A run holds its resources until all its hosts have reported its end.
        let can_end = |host: &str| world.hosts.get(host).is_some_and(|host| host.up);
        for (key, run) in world.queue.runs().filter(|(_, run)| run.hosts().all(can_end)) {
            let holding = || Holding::new(cluster, &run.allocation, run.since_ms);
            let qos = world.settings.qos.get(run.allocation.qos_name());
            if run.evicting || run.is_doomed() {
                outlook.load.remove(&holding());
                outlook.has_departures = true;
            } else if let Some(qos) = qos.filter(|qos| lower.contains(qos.name.as_str())) {
                outlook.evictable.push(Evictable { key, qos, holding: holding() });
            }
        }
        outlook
            .evictable
            .sort_by_key(|run| (run.qos.priority, Reverse(run.holding.since_ms), Reverse(run.key)));
        outlook
    }

    /// The runs whose end would be of use to a job.
    fn in_the_way(&self, cluster: &Cluster<'_>, need: &Need<'_>) -> Vec<&Evictable<'a>> {
        let candidates = need.choices.iter().flat_map(|choice| choice.candidates.iter());
        let sites: BTreeSet<usize> =
            candidates.map(|candidate| cluster.instances[candidate.instance].site).collect();
        let needs_licences =
            need.demands.iter().any(|demand| cluster.consumables[demand.consumable].total.is_some());
        let is_in_the_way = |run: &&Evictable<'_>| {
            need.terms.qos.preempt.contains(&run.qos.name)
                && (needs_licences || run.holding.sites().any(|site| sites.contains(&site)))
        };
        self.evictable.iter().filter(is_in_the_way).collect()
    }
}

/// What has to happen for a job to fit.
struct Eviction {
    victims: Vec<Victim>,
    /// The outlook without them.
    load: Load,
}

impl<'a> Pass<'a> {
    /// Makes room for one task of a job that does not fit now, and keeps that room for it. Returns its billing.
    pub(super) fn preempt(&mut self, job: &Job, need: &Need<'_>) -> Option<f64> {
        if !self.may_preempt || need.terms.qos.preempt.is_empty() {
            return None;
        }
        let mut outlook = self.outlook.take().unwrap_or_else(|| Outlook::new(self.cluster, &self.load));
        let billing = self.make_room(&mut outlook, job, need);
        self.outlook = Some(outlook);
        billing
    }

    fn make_room(&mut self, outlook: &mut Outlook<'a>, job: &Job, need: &Need<'_>) -> Option<f64> {
        if outlook.arrivals >= DISPATCH_MAX {
            return None;
        }
        let world = self.cluster.world;
        let Eviction { victims, mut load } = self.find_eviction(outlook, job, need)?;
        // Only the reservation of a job that goes first is in its way.
        if victims.is_empty() && !outlook.has_departures {
            return None;
        }
        let bounds = Bounds { load: &load, reservations: &[], ..self.bounds(&job.new) };
        let allocation = bounds.allocate(self.cluster, need, &place::place(self.cluster, need, &bounds)?)?;
        let holding = Holding::new(self.cluster, &allocation, world.now_ms);
        load.add(&holding);
        outlook.load = load.clone();
        outlook.has_departures = true;
        outlook.arrivals += 1;
        outlook.evictable.retain(|run| victims.iter().all(|victim| victim.key != run.key));
        self.reservations.push(Reservation {
            job: job.new.id,
            start_ms: world.now_ms,
            load,
            holding,
            is_exact: true,
        });
        self.quota.add(&job.new, &allocation, world.now_ms);
        if !victims.is_empty() {
            // A run that is offered ahead would take the place of an evicted one.
            if !std::mem::replace(&mut outlook.has_recalled, true) {
                self.records.extend(recall_all(world));
            }
            self.records.push(Record::Preempted { by: job.new.id, victims });
        }
        Some(allocation.billing())
    }

    fn find_eviction(&self, outlook: &Outlook<'a>, job: &Job, need: &Need<'_>) -> Option<Eviction> {
        let place = |load: &Load| {
            place::place(self.cluster, need, &Bounds { load, reservations: &[], ..self.bounds(&job.new) })
        };
        let mut load = outlook.load.clone();
        let runs = outlook.in_the_way(self.cluster, need);
        let holdings: Vec<&Holding> = runs.iter().map(|run| &run.holding).collect();
        let count = end_fewest(&mut load, &holdings, |load| place(load).is_some());
        let parts = place(&load)?.parts;
        let sites: BTreeSet<usize> =
            parts.iter().map(|part| self.cluster.instances[part.instance].site).collect();
        let mut spare = |runs: &[&Evictable<'_>]| {
            runs.iter().for_each(|run| load.add(&run.holding));
            let still_fits = place(&load).is_some();
            if !still_fits {
                runs.iter().for_each(|run| load.remove(&run.holding));
            }
            still_fits
        };
        // Most of them are on other hosts, and one attempt spares all of those.
        let is_there = |run: &&Evictable<'_>| run.holding.sites().any(|site| sites.contains(&site));
        let (there, elsewhere): (Vec<_>, Vec<_>) = runs[..count].iter().copied().partition(is_there);
        let doubtful = if spare(&elsewhere) { &there[..] } else { &runs[..count] };
        let needed = doubtful.iter().rev().filter(|run| !spare(&[**run]));
        let victims = needed.map(|run| Victim { key: run.key, grace_s: run.qos.grace.as_secs() }).collect();
        Some(Eviction { victims, load })
    }
}
