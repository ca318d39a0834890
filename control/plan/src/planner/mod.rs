//! The planner: a pure function from the queue, the settings, the hosts and the time to allocations.
//!
//! One pass takes the waiting jobs in the order of their priority (`order`). It finds the queue instances that suit
//! each job (`need`) and places the job on those with free capacity (`place`). For a job that does not fit yet it reserves
//! resources (`reserve`), and later jobs start only if they do not delay it. A job whose QOS allows it evicts runs
//! instead (`preempt`). `units` chooses the CPUs and GPUs on each host.
//!
//! 1. No allocation exceeds a capacity or a limit, or lacks a permission. `no_capacity_or_limit_is_exceeded`
//! 2. The same state gives the same plan. `the_same_state_gives_the_same_plan`
//! 3. Narrow jobs do not starve a wide one. `a_wide_job_is_not_starved`

mod ahead;
mod allocate;
mod cluster;
mod components;
mod cpus;
mod divide;
pub mod explain;
pub mod fair_share;
mod load;
mod need;
mod next;
mod order;
mod place;
mod preempt;
mod preference;
mod quota;
mod quota_sets;
mod reserve;
mod suitability;
mod suspend;
mod terms;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod tickets;
mod units;
mod vms;
mod waiting;

#[cfg(test)]
mod cores_and_gpus;
#[cfg(test)]
mod department;
#[cfg(test)]
mod ownership;
#[cfg(test)]
mod packing;
#[cfg(test)]
mod policies;
#[cfg(test)]
mod properties;
#[cfg(test)]
mod restrictions;
#[cfg(test)]
mod scenarios;

use std::collections::{BTreeMap, BTreeSet, HashMap};

pub use ahead::{ahead, recall_all, recalls};
pub use cluster::{InstanceView, instances};
pub use explain::{Assume, explain, verify};
pub use need::{duration_s, takes};
pub use next::next_in_line;
pub use order::ranks;
pub use quota::spent_gpu_ms;
pub use quota_sets::{Counter, counters};
pub use suitability::{hosts_offering, instances_offering};
pub use suspend::interventions;
pub use tickets::Rank;
pub use vms::{Applicant, Fitness, Tenant, place_vm};
pub use waiting::{Waiting, why_waiting};

use crate::config::DISPATCH_MAX;
use crate::config::resources::Resource;
use crate::config::settings::{Member, Settings};
use crate::limits::Amounts;
pub use crate::limits::qos_limit;
use crate::{Allocation, Delivery, Job, JobId, NewJob, Queue, Ranges, Record, Request, RunKey};
use cluster::Cluster;
use load::{Holding, Load};
use need::{KnownCandidates, Need};
use order::Order;
use place::{Bounds, Placement};
use preempt::Outlook;
use quota::Quota;
use reserve::Reservation;

/// A host as its agent describes it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Host {
    /// The slots that the agent offers.
    pub slots: u32,
    /// Whether it gets new runs.
    pub up: bool,
    /// Its architecture, such as `lx-amd64`.
    pub arch: String,
    /// Logical processors.
    pub cores: u32,
    /// The load average of the last minute.
    pub load_avg: f64,
    /// All its memory.
    pub memory_bytes: u64,
    /// The memory that the kernel reports as available.
    pub available_bytes: u64,
    /// Someone uses this workstation.
    pub in_use: bool,
    /// Whether it can run VMs.
    pub has_qemu: bool,
    /// What it offers a guest, once its agent has found out.
    pub virtualization: Option<crate::config::machines::Virtualization>,
    /// Where other hosts reach it.
    pub address: Option<std::net::IpAddr>,
    /// Its CPUs, GPUs and scratch space.
    pub hardware: crate::hardware::Hardware,
}

/// The Unix groups of each uid that the user database knows.
pub type Groups = BTreeMap<u32, Vec<String>>;

/// Everything that a plan depends on.
#[derive(Debug, Clone, Copy)]
pub struct World<'a> {
    /// The jobs and their runs.
    pub queue: &'a Queue,
    /// The settings in force.
    pub settings: &'a Settings,
    /// The hosts, by name.
    pub hosts: &'a BTreeMap<String, Host>,
    /// What the VMs take from the hosts.
    pub vms: &'a [Tenant],
    /// The Unix groups of the jobs' owners.
    pub groups: &'a Groups,
    /// The present time, in milliseconds since 1970.
    pub now_ms: i64,
}

impl<'a> World<'a> {
    /// What the runs of jobs and the VMs hold, and since when.
    fn allocations(&self) -> impl Iterator<Item = (&'a Allocation, i64)> + use<'a> {
        self.allocations_without(BTreeSet::new())
    }

    /// The same if some runs had ended.
    fn allocations_without(
        &self,
        ended: BTreeSet<RunKey>,
    ) -> impl Iterator<Item = (&'a Allocation, i64)> + use<'a> {
        let runs = self
            .queue
            .runs()
            .filter(move |(key, _)| !ended.contains(key))
            .map(|(_, run)| (&run.allocation, run.since_ms));
        runs.chain(self.vms.iter().map(|vm| (&vm.allocation, vm.since_ms)))
    }

    /// What a run that begins at `since_ms` counts against the limits.
    fn amounts(&self, allocation: &Allocation, since_ms: i64) -> Amounts {
        let mut all = Amounts { jobs: 1, ..Amounts::default() };
        for share in &allocation.shares {
            let mut own = Amounts::of_share(share);
            if allocation.is_exclusive_on(share) {
                let fixed = self.settings.host(&share.host).and_then(|config| config.slots);
                let slots = fixed.or(self.hosts.get(&share.host).map(|host| host.slots));
                own.cpus = own.cpus.max(slots.unwrap_or(0).into());
            }
            all.add(&own);
        }
        let elapsed_s = self.now_ms.saturating_sub(since_ms).max(0).unsigned_abs() / 1000;
        all.lasting(allocation.duration_s.unwrap_or(elapsed_s))
    }

    fn member(&self, new: &'a NewJob) -> Member<'a> {
        Member {
            name: &new.owner,
            groups: self.groups.get(&new.uid).filter(|_| !new.is_nameless()).map(Vec::as_slice),
        }
    }
}

/// The runs to start now, at most [`DISPATCH_MAX`], the jobs that have got a reservation, and the runs to preempt.
pub fn plan(world: World<'_>) -> Vec<Record> {
    if world.queue.pending().is_empty() && world.queue.reserved().next().is_none() {
        return Vec::new();
    }
    let cluster = Cluster::new(world);
    let mut pass = Pass::new(&cluster);
    pass.run(None);
    pass.records
}

/// Jobs of one category have the same need.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Category<'a> {
    uid: u32,
    is_slurm: bool,
    request: &'a Request,
}

impl<'a> Category<'a> {
    fn of(new: &'a NewJob) -> Category<'a> {
        Category { uid: new.uid, is_slurm: new.slurm.is_some(), request: &new.request }
    }
}

/// The state of one planning pass.
struct Pass<'a> {
    cluster: &'a Cluster<'a>,
    /// The runs and the starts of this pass.
    holdings: Vec<Holding>,
    load: Load,
    quota: Quota<'a>,
    /// The numbered units in use, as host, resource and number. The load has those of GPUs.
    devices: BTreeSet<(&'a str, &'a str, u32)>,
    reservations: Vec<Reservation>,
    /// What each request needs. `None`: it did not fit, and nothing is freed within a pass.
    needs: HashMap<Category<'a>, Option<Need<'a>>>,
    candidates: KnownCandidates<'a>,
    /// The runs that count as ended.
    ended: BTreeSet<RunKey>,
    /// The tasks that may still start, of each job that has had a start.
    startable: BTreeMap<JobId, Startable>,
    records: Vec<Record>,
    /// Whether any QOS can preempt in this pass.
    may_preempt: bool,
    /// From the first job on that tries to.
    outlook: Option<Outlook<'a>>,
}

struct Startable {
    tasks: Ranges,
    /// What `-tc` leaves.
    allowance: usize,
}

impl Startable {
    fn of(world: World<'_>, job: &Job) -> Startable {
        let is_due = job.new.waits.until_ms.is_none_or(|until| until <= world.now_ms);
        let limit = if job.new.task_limit == 0 { usize::MAX } else { job.new.task_limit as usize };
        let allowance = if is_due { limit.saturating_sub(job.runs.len()) } else { 0 };
        Startable { tasks: world.queue.unblocked(job), allowance }
    }

    fn next(&self) -> Option<u64> {
        self.tasks.first().filter(|_| self.allowance > 0)
    }

    fn take(&mut self) -> Option<u64> {
        let index = self.next()?;
        self.tasks.remove(index);
        self.allowance -= 1;
        Some(index)
    }
}

/// The next run of the task at a place in its array.
fn next_run(job: &Job, index: u64) -> RunKey {
    let task = job.new.tasks().task(index);
    RunKey { job: job.new.id, task, run: job.attempts.get(&task).map_or(1, |last| last + 1) }
}

impl<'a> Pass<'a> {
    fn new(cluster: &'a Cluster<'a>) -> Pass<'a> {
        let world = cluster.world;
        let may_preempt = world.settings.qos.values().any(|qos| !qos.preempt.is_empty());
        Pass { may_preempt, ..Pass::without(cluster, BTreeSet::new()) }
    }

    /// A pass as if some runs had ended. It preempts nothing.
    fn without(cluster: &'a Cluster<'a>, ended: BTreeSet<RunKey>) -> Pass<'a> {
        let world = cluster.world;
        let mut holdings = Vec::new();
        let mut quota = Quota::new(world);
        let mut devices = BTreeSet::new();
        for job in world.queue.running() {
            let runs = job.runs_among(None).filter(|(key, _)| !ended.contains(key));
            runs.for_each(|(_, run)| quota.add(&job.new, &run.allocation, run.since_ms));
        }
        for (allocation, since_ms) in world.allocations_without(ended.clone()) {
            holdings.push(Holding::new(cluster, allocation, since_ms));
            for share in &allocation.shares {
                for (name, numbers) in share.devices.iter().filter(|(name, _)| *name != Resource::GPU) {
                    devices
                        .extend(numbers.iter().map(|number| (share.host.as_str(), name.as_str(), *number)));
                }
            }
        }
        // Each reservation sorts them, which is quick when they are nearly in order.
        holdings.sort_by_key(Holding::ending_order);
        let (reservations, needs, candidates, startable, records) = Default::default();
        let load = Load::now(cluster, &holdings);
        Pass {
            cluster,
            holdings,
            load,
            quota,
            devices,
            reservations,
            needs,
            candidates,
            ended,
            startable,
            records,
            may_preempt: false,
            outlook: None,
        }
    }

    /// Plans until nothing more can start, or until it is the turn of the job `until`. True in that case.
    fn run(&mut self, until: Option<JobId>) -> bool {
        let world = self.cluster.world;
        let mut order = Order::new(world, &self.ended, self.startable.keys());
        let mut is_open = self.has_free_slot();
        while let Some(job) =
            order.next().filter(|_| (is_open || self.may_preempt) && self.records.len() < DISPATCH_MAX)
        {
            if until == Some(job.new.id) {
                return true;
            }
            let has_no_chance = !is_open && world.settings.qos_of(&job.new).preempt.is_empty();
            if has_no_chance || self.quota.is_at_run_limit(&job.new) {
                order.skip_holder();
                continue;
            }
            let fresh = (!self.startable.contains_key(&job.new.id)).then(|| Startable::of(world, job));
            let Some(index) = fresh.as_ref().or(self.startable.get(&job.new.id)).and_then(Startable::next)
            else {
                order.skip_job();
                continue;
            };
            match self.start_or_reserve(job, index) {
                Some(billing) => {
                    self.startable.extend(fresh.map(|fresh| (job.new.id, fresh)));
                    self.startable.entry(job.new.id).and_modify(|startable| _ = startable.take());
                    order.charge(billing);
                    is_open = self.has_free_slot();
                }
                None => order.skip_examined_job(),
            }
        }
        false
    }

    fn has_free_slot(&self) -> bool {
        (0..self.cluster.instances.len()).any(|instance| self.load.free_slots(self.cluster, instance).is_ok())
    }

    fn bounds<'b>(&'b self, new: &'b NewJob) -> Bounds<'b> {
        Bounds { load: &self.load, reservations: &self.reservations, quota: &self.quota, new }
    }

    /// Returns the billing of the task if it starts, or if preemption makes room for it.
    fn start_or_reserve(&mut self, job: &'a Job, index: u64) -> Option<f64> {
        let category = Category::of(&job.new);
        let need = match self.needs.get_mut(&category) {
            Some(known) => known.take()?,
            None => Need::new(self.cluster, &job.new, &mut self.candidates),
        };
        let placement = place::place(self.cluster, &need, &self.bounds(&job.new));
        let billing = match placement.and_then(|placement| self.allocation(&job.new, &need, &placement)) {
            Some(allocation) => Some(self.start(job, index, allocation)),
            None => self.preempt(job, &need),
        };
        if billing.is_none() {
            self.reserve(job, &need);
        }
        self.needs.insert(category, billing.and(Some(need)));
        billing
    }

    /// The allocation for a start. Each share gets the lowest free numbers of its numbered consumables other than GPUs.
    fn allocation(&mut self, new: &NewJob, need: &Need<'_>, placement: &Placement) -> Option<Allocation> {
        let mut allocation = self.bounds(new).allocate(self.cluster, need, placement)?;
        for share in &mut allocation.shares {
            let site = &self.cluster.sites[self.cluster.locate(&share.host, &share.queue).0?];
            for (consumable, capacity) in self.cluster.consumables.iter().zip(&site.capacities) {
                if consumable.is_numbered && capacity.is_some() && consumable.name != Resource::GPU {
                    let count = share.consumed.get(consumable.name).copied().unwrap_or(0) as usize;
                    let free =
                        (0..).filter(|number| self.devices.insert((site.name, consumable.name, *number)));
                    share.devices.insert(consumable.name.to_owned(), free.take(count).collect());
                }
            }
        }
        Some(allocation)
    }

    fn start(&mut self, job: &Job, index: u64, allocation: Allocation) -> f64 {
        let at_ms = self.cluster.world.now_ms;
        let holding = Holding::new(self.cluster, &allocation, at_ms);
        self.load.add(&holding);
        if let Some(outlook) = &mut self.outlook {
            outlook.load.add(&holding);
        }
        for reservation in &mut self.reservations {
            reservation.note_start(&holding);
        }
        self.holdings.push(holding);
        self.quota.add(&job.new, &allocation, at_ms);
        let key = next_run(job, index);
        let host = allocation.shares[0].host.clone();
        let billing = allocation.billing();
        self.records.push(Record::Dispatched { key, host, allocation, at_ms, delivery: Delivery::Offered });
        billing
    }
}
