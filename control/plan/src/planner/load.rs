//! What is in use at one time: now, or when a reservation begins.

use std::rc::Rc;

use super::cluster::{Cluster, Instance};
use super::units::{Occupant, Owners, Units};
use crate::Allocation;

/// The end of a run without a time limit.
pub(super) const NEVER: i64 = i64::MAX;

/// When something that starts at `start_ms` is over at the latest.
pub(super) fn end_ms(start_ms: i64, duration_s: Option<u64>) -> i64 {
    let duration_ms = duration_s.and_then(|seconds| i64::try_from(seconds).ok()?.checked_mul(1000));
    duration_ms.map_or(NEVER, |duration_ms| start_ms.saturating_add(duration_ms))
}

/// An allocation in the numbers of a [`Cluster`].
#[derive(Debug, Clone)]
pub(super) struct Holding {
    pub since_ms: i64,
    pub end_ms: i64,
    occupant: Occupant,
    claims: Vec<Claim>,
}

#[derive(Debug, Clone)]
struct Claim {
    site: Option<usize>,
    instance: Option<usize>,
    slots: u32,
    exclusive: bool,
    amounts: Vec<(usize, u64)>,
    units: Units,
    /// Its queue is subordinate to another.
    yields: bool,
}

impl Holding {
    pub fn new(cluster: &Cluster<'_>, allocation: &Allocation, since_ms: i64) -> Holding {
        let claims = allocation.shares.iter().map(|share| {
            let (site, instance) = cluster.locate(&share.host, &share.queue);
            let number =
                |name: &str| cluster.consumables.iter().position(|consumable| consumable.name == name);
            let amounts = share.consumed.iter().filter_map(|(name, amount)| Some((number(name)?, *amount)));
            let yields = instance.is_some_and(|instance| !cluster.instances[instance].above.is_empty());
            Claim {
                site,
                instance,
                slots: share.slots,
                exclusive: allocation.is_exclusive_on(share),
                amounts: amounts.collect(),
                units: Units::of(share, site.map_or(&[][..], |site| cluster.sites[site].gpus)),
                yields,
            }
        });
        // A run that is over its limit is about to end.
        let end_ms = end_ms(since_ms, allocation.duration_s).max(cluster.world.now_ms);
        let occupant =
            Occupant { user: allocation.user, excludes_other_users: allocation.excludes_other_users };
        Holding { since_ms, end_ms, occupant, claims: claims.collect() }
    }

    pub fn sites(&self) -> impl Iterator<Item = usize> {
        self.claims.iter().filter_map(|claim| claim.site)
    }

    pub fn units_on(&self, site: usize) -> impl Iterator<Item = &Units> {
        self.claims.iter().filter(move |claim| claim.site == Some(site)).map(|claim| &claim.units)
    }

    /// Runs without a time limit are assumed to end last, the oldest first.
    pub fn ending_order(&self) -> (i64, i64) {
        (self.end_ms, self.since_ms)
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Occupancy {
    slots: i64,
    exclusive_runs: i64,
}

/// The sums of some holdings. They may exceed a capacity that has been lowered.
#[derive(Debug, Clone)]
pub(super) struct Load {
    instances: Vec<Occupancy>,
    sites: Vec<Occupancy>,
    /// For each site and consumable.
    amounts: Vec<i64>,
    /// For each instance and consumable. Empty if no queue has an amount of its own.
    in_queues: Vec<i64>,
    totals: Vec<i64>,
    /// For each site: the memory that its kernel has available, less the reservations that it has not seen yet.
    available: Vec<i64>,
    /// For each site. Copies of a load share those that they have not changed.
    owners: Vec<Rc<Owners>>,
}

impl Load {
    /// That of a cluster in which nothing runs.
    pub fn idle(cluster: &Cluster<'_>) -> Load {
        let has_own = cluster.instances.iter().any(|instance| !instance.capacities.is_empty());
        Load {
            in_queues: vec![0; if has_own { cluster.instances.len() * cluster.consumables.len() } else { 0 }],
            instances: vec![Occupancy::default(); cluster.instances.len()],
            sites: vec![Occupancy::default(); cluster.sites.len()],
            amounts: vec![0; cluster.sites.len() * cluster.consumables.len()],
            owners: std::iter::repeat_n(Rc::default(), cluster.sites.len()).collect(),
            totals: vec![0; cluster.consumables.len()],
            available: cluster.sites.iter().map(|site| site.host.memory_bytes.cast_signed()).collect(),
        }
    }

    pub fn now(cluster: &Cluster<'_>, runs: &[Holding]) -> Load {
        let mut load = Load::idle(cluster);
        runs.iter().for_each(|run| load.add(run));
        load.available = cluster.sites.iter().map(|site| site.host.available_bytes.cast_signed()).collect();
        load
    }

    pub fn add(&mut self, holding: &Holding) {
        self.count(holding, 1);
    }

    pub fn remove(&mut self, holding: &Holding) {
        self.count(holding, -1);
    }

    fn count(&mut self, holding: &Holding, sign: i64) {
        for claim in &holding.claims {
            let on_instance = claim.instance.map(|instance| &mut self.instances[instance]);
            for occupancy in on_instance.into_iter().chain(claim.site.map(|site| &mut self.sites[site])) {
                occupancy.slots += sign * i64::from(claim.slots);
                occupancy.exclusive_runs += sign * i64::from(claim.exclusive);
            }
            if let Some(site) = claim.site {
                let owners = Rc::make_mut(&mut self.owners[site]);
                owners.count(&claim.units, sign as i32);
                owners.count_occupant(holding.occupant, sign as i32);
                if claim.yields {
                    owners.count_yielding(&claim.units, sign as i32);
                }
            }
            for (consumable, amount) in &claim.amounts {
                let amount = sign * amount.cast_signed();
                self.totals[*consumable] = self.totals[*consumable].saturating_add(amount);
                if let Some(instance) = claim.instance.filter(|_| !self.in_queues.is_empty()) {
                    self.in_queues[instance * self.totals.len() + consumable] += amount;
                }
                if let Some(site) = claim.site {
                    self.amounts[site * self.totals.len() + consumable] += amount;
                    self.available[site] -= if *consumable == 0 { amount } else { 0 };
                }
            }
        }
    }

    pub fn used(&self, instance: usize) -> u32 {
        u32::try_from(self.instances[instance].slots).unwrap_or(u32::MAX)
    }

    pub fn is_subordinated(&self, instance: &Instance) -> bool {
        instance.above.iter().any(|(superior, threshold)| self.used(*superior) >= *threshold)
    }

    /// What runs on an instance's host, without the jobs that would be suspended for it.
    fn beside(&self, instance: &Instance) -> Occupancy {
        instance.below.iter().map(|lower| self.instances[*lower]).fold(
            self.sites[instance.site],
            |all, lower| Occupancy {
                slots: all.slots - lower.slots,
                exclusive_runs: all.exclusive_runs - lower.exclusive_runs,
            },
        )
    }

    /// Whether a job in this instance would be alone on its host.
    pub fn is_host_empty(&self, instance: &Instance) -> bool {
        self.beside(instance).slots == 0
    }

    /// The slots that a job can get in an instance, which are at least one.
    ///
    /// # Errors
    /// Why there is none.
    pub fn free_slots(&self, cluster: &Cluster<'_>, index: usize) -> Result<u32, &'static str> {
        let instance = &cluster.instances[index];
        if let Some(cause) = instance.closed {
            return Err(cause);
        }
        if self.is_subordinated(instance) {
            return Err("it yields to a superior queue");
        }
        let beside = self.beside(instance);
        if beside.exclusive_runs > 0 {
            return Err("an exclusive job has the host");
        }
        let shared = instance.above.iter().filter_map(|(upper, _)| {
            let most = i64::from(cluster.queue_of(*upper).subordinate_slots?);
            let tree = cluster.instances[*upper].below.iter().chain([upper]);
            Some(most - tree.map(|member| self.instances[*member].slots).sum::<i64>())
        });
        let in_queue = shared.fold(i64::from(instance.slots) - self.instances[index].slots, i64::min);
        let on_host = i64::from(cluster.sites[instance.site].slots) - beside.slots;
        let free = u32::try_from(in_queue.min(on_host))
            .ok()
            .filter(|free| *free > 0)
            .ok_or("all its slots are in use")?;
        // A run that has whole cores has more CPUs than slots.
        let site = &cluster.sites[instance.site];
        if !cluster.binds || site.slots > site.cpu_count() || !instance.below.is_empty() {
            return Ok(free);
        }
        let cpus = u32::try_from(i64::from(site.cpu_count()) - self.owners[instance.site].owned_cpus);
        Ok(free.min(cpus.ok().filter(|cpus| *cpus > 0).ok_or("all its CPUs are in use")?))
    }

    /// The slots of a host that nothing uses, not even a job that would be suspended.
    pub fn idle_slots(&self, cluster: &Cluster<'_>, site: usize) -> i64 {
        i64::from(cluster.sites[site].slots) - self.sites[site].slots
    }

    pub fn owners(&self, site: usize) -> &Owners {
        &self.owners[site]
    }

    /// `None` if the host does not have the consumable.
    pub fn left_on_host(&self, cluster: &Cluster<'_>, site: usize, consumable: usize) -> Option<u64> {
        let used = self.amounts[site * self.totals.len() + consumable];
        cluster.sites[site].capacities[consumable]
            .map(|capacity| capacity.saturating_sub(used.cast_unsigned()))
    }

    /// `None` if the instance's queue has no amount of its own.
    pub fn left_in_queue(&self, cluster: &Cluster<'_>, instance: usize, consumable: usize) -> Option<u64> {
        let capacity = (*cluster.instances[instance].capacities.get(consumable)?)?;
        Some(
            capacity
                .saturating_sub(self.in_queues[instance * self.totals.len() + consumable].cast_unsigned()),
        )
    }

    /// `None` if the consumable has no total.
    pub fn left_in_cluster(&self, cluster: &Cluster<'_>, consumable: usize) -> Option<u64> {
        let total = cluster.consumables[consumable].total;
        total.map(|total| total.saturating_sub(self.totals[consumable].cast_unsigned()))
    }

    pub fn available_memory(&self, site: usize) -> u64 {
        u64::try_from(self.available[site]).unwrap_or(0)
    }
}
