//! Why jobs wait, in Slurm's words, and when they are expected to start.
//!
//! The tests are in `policies`.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::cluster::{Closure, Cluster};
use super::load::{Load, NEVER};
use super::need::{Choice, Demand, Need, Obstacle};
use super::order::Order;
use super::place::{self, Bounds, closure_in_the_way, place};
use super::quota::Quota;
use super::reserve::Reservation;
use super::{Category, Pass, World};
use crate::config::resources::LIMIT_MEMORY;
use crate::{Blocker, Job, JobId, NewJob, Record};

/// Why a job's next task waits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waiting {
    /// Slurm's word, such as `Resources` or `QOSMaxJobsPerUserLimit`. It is `None` for a job that is about to start.
    pub reason: &'static str,
    /// When it starts if all runs use up their time limits, in milliseconds since 1970.
    pub start_ms: Option<i64>,
    /// The hosts that it would get then.
    pub hosts: Vec<String>,
}

/// The different requests whose obstacles one call looks for. Later ones wait for their `Priority`.
const REQUESTS_MAX: usize = 500;
/// The jobs for which one call estimates a start.
const ESTIMATES_MAX: usize = 100;

/// Begins the reason of a job whose hosts take no jobs.
const CLOSED: &str = "ReqNodeNotAvail";

impl Waiting {
    fn because(reason: &'static str) -> Waiting {
        Waiting { reason, start_ms: None, hosts: Vec::new() }
    }
}

/// The reasons of those of some jobs that have a waiting task.
pub fn why_waiting(world: World<'_>, ids: impl IntoIterator<Item = JobId>) -> BTreeMap<JobId, Waiting> {
    let mut found = BTreeMap::new();
    let mut open = BTreeSet::new();
    for job in
        ids.into_iter().filter_map(|id| world.queue.jobs.get(&id)).filter(|job| !job.waiting.is_empty())
    {
        match own_reason(world, job) {
            Some(waiting) => _ = found.insert(job.new.id, waiting),
            None => _ = open.insert(job.new.id),
        }
    }
    if open.is_empty() {
        return found;
    }
    let cluster = Cluster::new(world);
    let opened = Cluster::new(world).opened();
    let mut inquiry = Inquiry::new(&cluster, &opened);
    let mut order = Order::new(world, &Default::default(), []);
    while let Some(job) = order.next().filter(|_| !open.is_empty()) {
        let is_asked = open.remove(&job.new.id);
        if is_asked || own_reason(world, job).is_none() {
            let waiting = inquiry.examine(job);
            found.extend(is_asked.then_some((job.new.id, waiting)));
            order.charge_least();
        }
        order.skip_job();
    }
    found
}

/// A reason that does not depend on hosts and queues.
fn own_reason(world: World<'_>, job: &Job) -> Option<Waiting> {
    let blocker = world.queue.blockers(job, world.now_ms).first()?.0?;
    let start_ms = job.new.waits.until_ms.filter(|_| blocker == Blocker::BeginTime);
    Some(Waiting { start_ms, ..Waiting::because(blocker.reason()) })
}

/// What is known about one request of one user.
struct Finding<'a> {
    need: Need<'a>,
    /// `None` if only other jobs are in its way.
    obstacle: Option<&'static str>,
}

/// Looks at the waiting jobs in their order, after a pass.
struct Inquiry<'a> {
    pass: Pass<'a>,
    /// The cluster if all instances took jobs, and no window or reservation were coming.
    opened: &'a Cluster<'a>,
    idle: Load,
    /// The jobs of which the pass has started a task.
    started: BTreeSet<JobId>,
    findings: Vec<Finding<'a>>,
    /// The place of each in `findings`. A request is slow to hash, so a job is looked up once.
    places: HashMap<Category<'a>, usize>,
    /// The queues in which an earlier job waits for resources.
    contested: BTreeSet<usize>,
    estimates: usize,
}

impl<'a> Inquiry<'a> {
    fn new(cluster: &'a Cluster<'a>, opened: &'a Cluster<'a>) -> Inquiry<'a> {
        let mut pass = Pass::new(cluster);
        pass.run(None);
        // The pass reserves for only the first job of each request. The estimates need all, in their order.
        let is_arriving =
            |job: JobId| cluster.world.queue.jobs.get(&job).is_some_and(|job| job.preemptions > 0);
        pass.reservations.retain(|reservation| is_arriving(reservation.job));
        let started = pass.records.iter().filter_map(|record| match record {
            Record::Dispatched { key, .. } => Some(key.job),
            _ => None,
        });
        Inquiry {
            started: started.collect(),
            pass,
            opened,
            idle: Load::idle(cluster),
            findings: Vec::new(),
            places: HashMap::new(),
            contested: BTreeSet::new(),
            estimates: 0,
        }
    }

    fn examine(&mut self, job: &'a Job) -> Waiting {
        let cluster = self.pass.cluster;
        let world = cluster.world;
        let category = Category::of(&job.new);
        if self.started.contains(&job.new.id) {
            return Waiting { start_ms: Some(world.now_ms), ..Waiting::because("None") };
        }
        let place = match self.places.get(&category).copied() {
            Some(place) => place,
            None if self.findings.len() >= REQUESTS_MAX => return Waiting::because("Priority"),
            None => {
                let finding = self.look_into(&job.new);
                self.places.insert(category, self.findings.len());
                self.findings.push(finding);
                self.findings.len() - 1
            }
        };
        let Finding { need, obstacle } = &self.findings[place];
        // The limits count a job that waits for evicted runs as running.
        let is_arriving =
            job.preemptions > 0 && self.pass.reservations.iter().any(|own| own.job == job.new.id);
        if let Some(reason) = obstacle.filter(|_| !is_arriving) {
            let booking = world
                .settings
                .reservation_name(&job.new.request)
                .and_then(|name| world.settings.booking(name));
            let start_ms =
                booking.map(|booking| booking.start.ms).filter(|start_ms| *start_ms > world.now_ms);
            let start_ms =
                start_ms.or_else(|| reopening_ms(cluster, need).filter(|_| reason.starts_with(CLOSED)));
            return Waiting { start_ms, ..Waiting::because(reason) };
        }
        let contested = self.contested.len();
        self.contested.extend(need.choices.iter().map(|choice| choice.queue));
        let is_first = self.contested.len() > contested || job.preemptions > 0;
        let mut waiting = Waiting::because(if is_first { "Resources" } else { "Priority" });
        let is_own = |reservation: &&Reservation| reservation.job == job.new.id;
        if self.estimates < ESTIMATES_MAX && !self.pass.reservations.iter().any(|other| is_own(&other)) {
            self.estimates += 1;
            let reservation = self.pass.find_reservation(job, need);
            self.pass.reservations.extend(reservation);
        }
        if let Some(own) = self.pass.reservations.iter().find(is_own).filter(|own| own.start_ms != NEVER) {
            waiting.start_ms = Some(own.start_ms);
            waiting.hosts = own.sites().map(|site| cluster.sites[site].name.to_owned()).collect();
        }
        waiting
    }

    fn look_into(&mut self, new: &'a NewJob) -> Finding<'a> {
        let mut limit = None;
        let need =
            Need::explained(self.pass.cluster, new, &mut self.pass.candidates, &mut |_, _, obstacle| {
                if let Obstacle::Limit(name) = obstacle {
                    limit = Some(name);
                }
            });
        let obstacle = self.obstacle(new, &need, limit);
        Finding { need, obstacle }
    }

    /// What would keep the job from starting even if the other jobs left their hosts. `limit` is one that it exceeds in a queue.
    fn obstacle(&self, new: &NewJob, need: &Need<'_>, limit: Option<&str>) -> Option<&'static str> {
        let cluster = self.pass.cluster;
        let settings = cluster.world.settings;
        if let Some(barrier) = &need.barrier {
            return Some(barrier.reason);
        }
        let idle = Bounds { load: &self.idle, reservations: &[], ..self.pass.bounds(new) };
        let of_qos = |load: &Load| place::qos_obstacle(self.opened, need, &Bounds { load, ..idle });
        if let Some(reason) = of_qos(&self.idle).or_else(|| of_qos(&self.pass.load)) {
            return Some(reason);
        }
        if self.pass.quota.is_at_run_limit(new) {
            return Some("AssocMaxJobsLimit");
        }
        if place(cluster, need, &idle).is_some() {
            let is_short = |demand: &Demand| {
                let left = self.pass.load.left_in_cluster(cluster, demand.consumable);
                left.is_some_and(|left| demand.slots_within(left) < need.min)
            };
            return need.demands.iter().any(is_short).then_some("Licenses");
        }
        if place(self.opened, need, &idle).is_some() {
            return Some(closed_hosts(cluster, need));
        }
        if place(self.opened, need, &Bounds { quota: &Quota::new(cluster.world), ..idle }).is_some() {
            return Some("AssocGrpCpuLimit");
        }
        let queues = || need.choices.iter().map(|choice| choice.queue);
        let is_elastic = |queue: usize| {
            settings.machines.elastic.iter().any(|own| own.queue == settings.queues[queue].name)
        };
        let most_hosts = queues().map(|queue| cluster.by_queue[queue].len()).max();
        Some(match (most_hosts, limit) {
            _ if queues().any(is_elastic) => "Resources",
            (None, Some("h_rt" | "s_rt")) => "PartitionTimeLimit",
            (None, Some(name)) if LIMIT_MEMORY.contains(&name) => "MaxMemPerLimit",
            (Some(most), _) if most < new.request.least_hosts() as usize => "PartitionNodeLimit",
            _ => "PartitionConfig",
        })
    }
}

/// When enough hosts of a job are past the reservations and maintenance windows in its way. Other jobs do not count.
fn reopening_ms(cluster: &Cluster<'_>, need: &Need<'_>) -> Option<i64> {
    let now_ms = cluster.world.now_ms;
    let of_choice = |choice: &Choice<'_>| {
        let open_ms = |instance: usize| {
            let after = |start_ms: &i64| {
                Some(
                    match cluster.closure_within(
                        instance,
                        *start_ms,
                        choice.duration_s,
                        need.terms.booking,
                    )? {
                        Closure::Window(window) => window.end.ms,
                        Closure::Booking(booking) => booking.end.ms,
                    },
                )
            };
            let state = &cluster.instances[instance].state;
            std::iter::successors(Some(now_ms), after)
                .last()
                .filter(|_| !state.unreachable && !state.disabled)
        };
        let mut times = Vec::from_iter(choice.candidates.iter().filter_map(|one| open_ms(one.instance)));
        times.sort_unstable();
        times
            .into_iter()
            .skip((need.request.least_hosts() as usize).saturating_sub(1))
            .find(|ms| *ms > now_ms)
    };
    need.choices.iter().filter_map(of_choice).min()
}

/// The reason of a job that would fit if all its hosts took it.
fn closed_hosts(cluster: &Cluster<'_>, need: &Need<'_>) -> &'static str {
    let is_down = |queue: usize| {
        let switches = cluster.world.queue.switches.get(&cluster.world.settings.queues[queue].name);
        let is_drained = |host: &str| switches.is_some_and(|all| all.of(host).drain.is_some());
        cluster.by_queue[queue].iter().all(|instance| {
            cluster.instances[*instance].state.disabled && !is_drained(cluster.site_of(*instance).name)
        })
    };
    if need.choices.iter().all(|choice| is_down(choice.queue)) {
        return "PartitionDown";
    }
    let closure = need.choices.iter().find_map(|choice| {
        choice
            .candidates
            .iter()
            .find_map(|candidate| closure_in_the_way(cluster, need, choice, candidate.instance))
    });
    match closure {
        Some(Closure::Booking(booking)) if !booking.maintenance => {
            "ReqNodeNotAvail, May be reserved for other job"
        }
        Some(_) => "ReqNodeNotAvail, Reserved for maintenance",
        None => CLOSED,
    }
}
