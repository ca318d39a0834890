//! What a job needs, and which queue instances could give it when they are idle.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::rc::Rc;

use super::cluster::Cluster;
use super::suitability::{candidate, covers};
use super::terms::{Barrier, Terms};
use crate::admission::{self, is_listed};
use crate::allocation::MEMORY;
use crate::config::machines::DEFAULT_MEMORY;
use crate::config::queues::{AllocationRule, ParallelEnvironment, QueueConfig};
use crate::config::resources::{IMAGE, LIMIT_MEMORY, RESERVE_MEMORY, Scope, Value, builtin};
use crate::config::settings::{Member, Settings};
use crate::request::GpuRequest;
use crate::{NewJob, Request};

/// Why a job cannot use a queue or a queue instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Obstacle<'a> {
    /// The job has asked for other queues or hosts.
    NotRequested,
    Plain(&'static str),
    Limit(&'a str),
    Lacks(&'a str),
    Less(&'a str),
    Forced(&'a str),
    Short(&'a str),
}

impl fmt::Display for Obstacle<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Obstacle::NotRequested => f.write_str("the job has not requested it"),
            Obstacle::Plain(text) => f.write_str(text),
            Obstacle::Limit(name) => write!(f, "its limit {name} is below the request"),
            Obstacle::Lacks(IMAGE) => {
                f.write_str("QEMU is not installed there (install the package qemu-system-x86 or qemu-kvm)")
            }
            Obstacle::Lacks(name) => write!(f, "it does not offer the requested {name}"),
            Obstacle::Less(name) => write!(f, "it has less {name} than the job requests"),
            Obstacle::Forced(name) => write!(f, "it takes only jobs that request {name}"),
            Obstacle::Short(MEMORY) => f.write_str("it has too little free memory"),
            Obstacle::Short(name) => write!(f, "it has too little free {name}"),
        }
    }
}

/// How much of one consumable a job takes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Demand {
    pub consumable: usize,
    pub per_slot: u64,
    /// `per_slot` counts once for so many slots, or for a part of them. 0 means 1.
    pub step: u32,
    pub per_host: u64,
    pub per_job: u64,
    /// It comes from the resource's `default`, so a host without the resource will do.
    pub is_default: bool,
}

impl Demand {
    /// On one host.
    pub fn amount(&self, slots: u32, is_first_host: bool) -> u64 {
        let once = if is_first_host { self.per_job } else { 0 };
        self.per_slot.saturating_mul(slots.div_ceil(self.step.max(1)).into()).max(self.per_host).max(once)
    }

    /// The most slots whose demand fits into `left`.
    pub fn slots_within(&self, left: u64) -> u32 {
        if self.per_host.max(self.per_job) > left {
            return 0;
        }
        let steps = left.checked_div(self.per_slot).and_then(|steps| u32::try_from(steps).ok());
        steps.unwrap_or(u32::MAX).saturating_mul(self.step.max(1))
    }

    fn include(&mut self, request: &Request, name: &str, scope: Scope, amount: u64) {
        let field = match if request.per_host.contains(name) { Scope::Host } else { scope } {
            Scope::Slot => &mut self.per_slot,
            Scope::Host => &mut self.per_host,
            Scope::Job => &mut self.per_job,
        };
        *field = amount.max(*field);
    }

    /// The GPUs that follow from the slots on a host, for a request in Slurm's forms.
    fn of_gpus(request: &Request, asked: &GpuRequest, consumable: usize) -> Demand {
        let tasks = if asked.per_task.is_some() { 1 } else { asked.tasks_per_gpu.unwrap_or(1) };
        Demand {
            consumable,
            per_slot: asked.per_task.or(asked.tasks_per_gpu.and(Some(1))).unwrap_or(0).into(),
            step: request.cpus_per_task().saturating_mul(tasks),
            per_host: request.least_gpus_per_host(),
            ..Demand::default()
        }
    }

    fn of_memory(request: &Request, names: &[&str]) -> Demand {
        let mut demand = Demand::default();
        for name in names {
            demand.include(request, name, Scope::Slot, request.amount(name).unwrap_or(0));
        }
        demand
    }
}

/// An instance that suits a job.
#[derive(Debug, Clone, Copy)]
pub(super) struct Candidate {
    pub instance: usize,
    /// The soft requests that it does not meet.
    pub misses: u32,
    /// Whether it can be the job's first host.
    pub may_lead: bool,
}

/// One queue and one parallel environment. A job never spans two queues.
#[derive(Debug)]
pub(super) struct Choice<'a> {
    pub queue: usize,
    pub environment: Option<&'a ParallelEnvironment>,
    pub rule: AllocationRule,
    /// The longest time that the job can run on any of the candidates.
    pub duration_s: Option<u64>,
    pub candidates: Rc<[Candidate]>,
}

/// The candidates for a request in a queue, which are the same for all users.
pub(super) type KnownCandidates<'a> = HashMap<(&'a Request, usize), Rc<[Candidate]>>;

#[derive(Debug)]
pub(super) struct Need<'a> {
    pub request: &'a Request,
    pub terms: Terms<'a>,
    /// With it, there are no choices.
    pub barrier: Option<Barrier>,
    pub min: u32,
    pub max: u32,
    pub multiple: u32,
    pub exclusive: bool,
    /// It gets CPUs.
    pub is_bound: bool,
    /// The GPUs on all its hosts, if they do not follow from its demand.
    pub total_gpus: Option<u64>,
    /// Slurm's `--exclusive`.
    pub takes_all_gpus: bool,
    pub demands: Vec<Demand>,
    /// What the host's kernel must report as available.
    pub available_memory: Demand,
    pub choices: Vec<Choice<'a>>,
    /// The uid of its job.
    pub uid: u32,
    /// It is a job of Slurm's commands.
    pub is_slurm: bool,
    /// The needs of the further components of a heterogeneous job.
    pub components: Vec<Need<'a>>,
}

impl<'a> Need<'a> {
    pub fn new(cluster: &Cluster<'a>, new: &'a NewJob, known: &mut KnownCandidates<'a>) -> Need<'a> {
        Need::explained(cluster, new, known, &mut |_, _, _| {})
    }

    /// Also calls `excluded` with each queue that does not suit the job, and each such instance that is not `known`.
    pub fn explained(
        cluster: &Cluster<'a>,
        new: &'a NewJob,
        known: &mut KnownCandidates<'a>,
        excluded: &mut impl FnMut(usize, Option<usize>, Obstacle<'a>),
    ) -> Need<'a> {
        match Terms::of(cluster.world, new, cluster.is_opened) {
            Ok(terms) => Need::under(terms, cluster, new, known, excluded),
            Err(barrier) => Need {
                barrier: Some(barrier),
                ..Need::with(Terms::plain(), cluster, new, &new.request, Vec::new())
            },
        }
    }

    /// The same under given terms.
    pub fn under(
        terms: Terms<'a>,
        cluster: &Cluster<'a>,
        new: &'a NewJob,
        known: &mut KnownCandidates<'a>,
        excluded: &mut impl FnMut(usize, Option<usize>, Obstacle<'a>),
    ) -> Need<'a> {
        let mut of = |request: &'a Request| Need::of_component(terms, cluster, new, request, known, excluded);
        let first = of(&new.request);
        Need { components: new.request.components.iter().map(of).collect(), ..first }
    }

    fn of_component(
        terms: Terms<'a>,
        cluster: &Cluster<'a>,
        new: &'a NewJob,
        request: &'a Request,
        known: &mut KnownCandidates<'a>,
        excluded: &mut impl FnMut(usize, Option<usize>, Obstacle<'a>),
    ) -> Need<'a> {
        let settings = cluster.world.settings;
        let mut choices = Vec::new();
        let closed_to = |site: &usize| {
            let access = cluster.sites[*site].config?.access();
            Some((*site, admission::closed_to(settings, access, request, cluster.world.member(new))?))
        };
        let closed_sites: BTreeMap<usize, &'static str> =
            cluster.restricted.iter().filter_map(closed_to).collect();
        for (queue, variants) in cluster.variants.iter().enumerate() {
            let verdicts: Vec<_> = variants
                .iter()
                .map(|variant| environments(settings, &variant.config, request, cluster.world.member(new)))
                .collect();
            if let [Err(obstacle)] | [Err(obstacle @ Obstacle::NotRequested), ..] = &verdicts[..] {
                excluded(queue, None, *obstacle);
                continue;
            }
            let judge = |instance: &usize| {
                candidate(cluster, request, terms.booking, *instance)
                    .map_err(|why| excluded(queue, Some(*instance), why))
                    .ok()
            };
            let candidates: &Rc<[Candidate]> = known
                .entry((request, queue))
                .or_insert_with(|| cluster.by_queue[queue].iter().filter_map(judge).collect());
            // In most queues, what holds for one host holds for all.
            let is_uniform = variants.len() == 1 && closed_sites.is_empty();
            let verdict = |candidate: &Candidate| {
                let instance = &cluster.instances[candidate.instance];
                let closed = closed_sites.get(&instance.site).map(|cause| Err(Obstacle::Plain(cause)));
                closed.unwrap_or_else(|| verdicts[instance.variant].as_ref().map_err(|obstacle| *obstacle))
            };
            if !is_uniform {
                for candidate in candidates.iter() {
                    verdict(candidate)
                        .err()
                        .into_iter()
                        .for_each(|why| excluded(queue, Some(candidate.instance), why));
                }
            }
            let mut offered: Vec<_> = verdicts.iter().flatten().flatten().copied().collect();
            offered.sort_by_key(|environment| environment.map(|pe| &pe.name));
            offered.dedup();
            for environment in offered {
                let (candidates, duration_s) = if is_uniform {
                    (candidates.clone(), duration_s(request, &variants[0].config))
                } else {
                    let offers = |candidate: &Candidate| {
                        verdict(candidate).is_ok_and(|all| all.contains(&environment))
                    };
                    let own: Rc<[Candidate]> = candidates.iter().copied().filter(offers).collect();
                    let durations =
                        own.iter().map(|candidate| duration_s(request, cluster.queue_of(candidate.instance)));
                    let longest = durations.max_by_key(|seconds| seconds.unwrap_or(u64::MAX)).flatten();
                    (own, longest)
                };
                choices.push(Choice {
                    queue,
                    environment,
                    rule: rule(request, environment),
                    duration_s: terms.shorten(duration_s),
                    candidates,
                });
            }
        }
        Need::with(terms, cluster, new, request, choices)
    }

    fn with(
        terms: Terms<'a>,
        cluster: &Cluster<'a>,
        new: &NewJob,
        request: &'a Request,
        choices: Vec<Choice<'a>>,
    ) -> Need<'a> {
        let (min, max) = request.slots();
        let asked = request.gpus.as_ref().filter(|_| cluster.gpu.is_some());
        let total = asked.and_then(|asked| asked.total).map(u64::from);
        // The tasks that share a GPU stay together, unless the job needs more hosts than that leaves.
        let sharing = asked.and_then(|asked| asked.tasks_per_gpu?.checked_mul(request.cpus_per_task()));
        let sharing =
            sharing.filter(|slots| min.is_multiple_of(*slots) && min / slots >= request.least_hosts());
        let takes_all_gpus = request.is_exclusive() && new.slurm.is_some() && cluster.gpu.is_some();
        Need {
            request,
            terms,
            barrier: None,
            min,
            max,
            multiple: sharing.unwrap_or(request.cpus_per_task()),
            is_bound: cluster.binds,
            total_gpus: total.filter(|total| Some(*total) > request.gpus_of_tasks()),
            takes_all_gpus,
            exclusive: request.is_exclusive(),
            demands: demands(cluster, request, takes_all_gpus),
            available_memory: Demand::of_memory(request, &["mem_free", "virtual_free"]),
            choices,
            uid: new.uid,
            is_slurm: new.slurm.is_some(),
            components: Vec::new(),
        }
    }

    pub fn gpu_kind(&self) -> Option<&'a str> {
        self.request.gpus.as_ref()?.kind.as_deref()
    }

    pub fn cpus_per_gpu(&self) -> Option<u64> {
        self.request.gpus.as_ref()?.cpus_per_gpu.map(u64::from)
    }

    /// 0 if its memory does not depend on its GPUs.
    pub fn bytes_per_gpu(&self) -> u64 {
        self.request.gpus.as_ref().and_then(|gpus| gpus.bytes_per_gpu).unwrap_or(0)
    }

    /// Whether it may use all slots of its hosts, as with Slurm's `--exclusive`.
    pub fn takes_all_slots(&self) -> bool {
        self.exclusive && self.is_slurm
    }

    /// The memory that it reserves with so many slots on a host.
    pub fn memory_for(&self, slots: u32) -> u64 {
        self.demands
            .iter()
            .find(|demand| demand.consumable == 0)
            .map_or(0, |demand| demand.amount(slots, true))
    }

    /// Whether it asks for GPUs.
    pub fn has_gpus(&self) -> bool {
        self.request.least_gpus_per_host() > 0
    }

    /// Whether a host can give it more GPUs than its demand.
    pub fn has_extra_gpus(&self) -> bool {
        self.total_gpus.is_some() || self.takes_all_gpus
    }

    /// Whether it matters in which sockets and cores the free CPUs and GPUs are.
    pub fn depends_on_topology(&self) -> bool {
        self.is_bound && self.request.is_particular_about_cpus()
            || self.request.gpus.as_ref().is_some_and(|gpus| gpus.per_socket.is_some())
    }

    pub fn gpu_demand(&self, cluster: &Cluster<'_>, instance: usize) -> Option<&Demand> {
        self.demands_on(cluster, instance).find(|demand| Some(demand.consumable) == cluster.gpu)
    }

    /// The GPUs that follow from so many slots in an instance.
    pub fn demanded_gpus(
        &self,
        cluster: &Cluster<'_>,
        instance: usize,
        slots: u32,
        is_first_host: bool,
    ) -> u64 {
        self.gpu_demand(cluster, instance).map_or(0, |demand| demand.amount(slots, is_first_host))
    }

    /// The demands that count in an instance.
    pub fn demands_on(&self, cluster: &Cluster<'_>, instance: usize) -> impl Iterator<Item = &Demand> {
        let has = move |consumable: usize| {
            let own = cluster.instances[instance].capacities.get(consumable).copied().flatten();
            own.or(cluster.site_of(instance).capacities[consumable])
                .or(cluster.consumables[consumable].total)
                .is_some()
        };
        self.demands.iter().filter(move |demand| !demand.is_default || has(demand.consumable))
    }
}

fn demands(cluster: &Cluster<'_>, request: &Request, takes_all_gpus: bool) -> Vec<Demand> {
    let gpus =
        request.gpus.as_ref().zip(cluster.gpu).map(|(asked, gpu)| Demand::of_gpus(request, asked, gpu));
    let others = cluster.consumables.iter().enumerate().filter_map(|(consumable, known)| {
        if gpus.is_some() && Some(consumable) == cluster.gpu {
            return gpus;
        }
        let resource = cluster.world.settings.resources.get(known.name)?;
        let asked = request.amount(known.name);
        let mut demand = Demand { consumable, is_default: asked.is_none(), ..Demand::default() };
        demand.include(
            request,
            known.name,
            resource.per?,
            asked.or(resource.default.as_ref().and_then(Value::amount))?,
        );
        Some(demand)
    });
    let mut memory = Demand::of_memory(request, &RESERVE_MEMORY);
    if let Some((gpus, bytes)) = gpus.zip(request.gpus.as_ref().and_then(|asked| asked.bytes_per_gpu)) {
        let per_slot = gpus.per_slot.saturating_mul(bytes);
        memory = Demand { consumable: 0, per_slot, per_host: gpus.per_host.saturating_mul(bytes), ..gpus };
    }
    if request.takes_all_memory() {
        memory.per_host = 1;
    }
    if request.image().is_some() && memory.amount(1, true) == 0 {
        memory.per_host = DEFAULT_MEMORY.bytes();
    }
    let all = [memory].into_iter().chain(others);
    let mut demands: Vec<Demand> = all.filter(|demand| demand.amount(1, true) > 0).collect();
    // The quota sets watch only what has a demand.
    let lacks = |gpu: &usize| takes_all_gpus && demands.iter().all(|demand| demand.consumable != *gpu);
    if let Some(consumable) = cluster.gpu.filter(lacks) {
        demands.push(Demand { consumable, is_default: true, ..Demand::default() });
    }
    demands
}

fn rule(request: &Request, environment: Option<&ParallelEnvironment>) -> AllocationRule {
    match (environment.map(|pe| pe.allocation_rule), request.parallel.as_ref().and_then(|pe| pe.per_host)) {
        _ if request.image().is_some() => AllocationRule::OneHost,
        (None | Some(AllocationRule::OneHost), _) => AllocationRule::OneHost,
        (Some(rule), per_host) => per_host.map_or(rule, AllocationRule::PerHost),
    }
}

/// The longest time that the job can run in a queue.
pub fn duration_s(request: &Request, queue: &QueueConfig) -> Option<u64> {
    let limit = |name: &str| {
        let both = request.amount(name).into_iter().chain(queue.limits.get(name).and_then(Value::amount));
        both.filter(|seconds| *seconds > 0).min()
    };
    limit("h_rt").into_iter().chain(limit("s_rt").map(|soft| soft + queue.notify.as_secs())).min()
}

/// Whether a queue's own settings let it take a job on some host.
pub fn takes(settings: &Settings, queue: &QueueConfig, request: &Request, member: Member<'_>) -> bool {
    queue.forms().any(|form| environments(settings, &form, request, member).is_ok())
}

/// The parallel environments in which a job can use a queue; one `None` for a job without `-pe`.
fn environments<'a>(
    settings: &'a Settings,
    queue: &QueueConfig,
    request: &'a Request,
    member: Member<'_>,
) -> Result<Vec<Option<&'a ParallelEnvironment>>, Obstacle<'a>> {
    if !admission::is_named(settings, request, queue) {
        return Err(Obstacle::NotRequested);
    }
    if let Some(cause) = admission::closed_to(settings, queue.access(), request, member) {
        return Err(Obstacle::Plain(cause));
    }
    if request.interactive && !queue.interactive {
        return Err(Obstacle::Plain("it takes no interactive jobs"));
    }
    if !queue.batch && !request.interactive && request.parallel.is_none() && request.checkpoint.is_none() {
        return Err(Obstacle::Plain("it takes no serial batch jobs"));
    }
    let is_offered =
        |name: &str| is_listed(&queue.ckpt_list, name) && settings.checkpoints.contains_key(name);
    if request.checkpoint.as_ref().is_some_and(|ckpt| !is_offered(&ckpt.name)) {
        return Err(Obstacle::Lacks("checkpointing environment"));
    }
    let slots_per_host = request.parallel.as_ref().and_then(|pe| pe.per_host).unwrap_or(request.slots().0);
    let is_exceeded = |(name, limit): &(&String, &Value)| {
        let exceeds = |name: &&str| {
            let slots = if request.per_host.contains(*name) { slots_per_host } else { 1 };
            let limit =
                limit.amount().filter(|limit| *limit > 0).map(|limit| limit.saturating_mul(slots.into()));
            limit
                .zip(request.hard.get(*name))
                .is_some_and(|(limit, asked)| !covers(&Value::Amount(limit), asked))
        };
        if LIMIT_MEMORY.contains(&name.as_str()) {
            let most = limit
                .amount()
                .filter(|limit| *limit > 0)
                .map(|limit| limit.saturating_mul(request.slots().1.into()));
            let bytes = request.gpus.as_ref().and_then(|gpus| gpus.bytes_per_gpu);
            RESERVE_MEMORY.iter().any(exceeds)
                || most
                    .zip(bytes)
                    .is_some_and(|(most, bytes)| bytes.saturating_mul(request.least_gpus()) > most)
        } else {
            exceeds(&name.as_str())
        }
    };
    if let Some((name, _)) = queue.limits.iter().find(is_exceeded) {
        return Err(Obstacle::Limit(builtin(name).map_or("", |limit| limit.name)));
    }
    if request.parallel.is_none() {
        return Ok(vec![None]);
    }
    let usable: Vec<_> = admission::environments(settings, request)
        .filter(|pe| {
            is_listed(&queue.pe_list, &pe.name) && settings.admits(&pe.user_lists, &pe.xuser_lists, member)
        })
        .map(Some)
        .collect();
    if usable.is_empty() { Err(Obstacle::Lacks("parallel environment")) } else { Ok(usable) }
}
