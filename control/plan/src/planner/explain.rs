//! Why a job waits, in words. The commands work this out with the planner's own functions.

use std::collections::BTreeMap;

use super::cluster::{Closure, Cluster};
use super::load::{Load, NEVER, end_ms};
use super::need::{Need, Obstacle};
use super::place::{self, Bounds, closure_in_the_way, least_per_host, room, within_units};
use super::quota::Quota;
use super::quota_sets::Budget;
use super::{Pass, World};
use crate::config::SLOTS_MAX;
use crate::config::elastic::Elastic;
use crate::config::queues::AllocationRule;
use crate::limits::about_limit;
use crate::{Job, NewJob};

/// Names shown for one obstacle or dependency.
const NAMES_MAX: usize = 5;

/// What `qsub -w` assumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Assume {
    /// Nothing runs, and every queue instance takes jobs.
    Idle,
    /// The cluster as it is.
    Present,
}

pub(super) fn some_of(mut names: Vec<String>) -> String {
    let more = names.len().saturating_sub(NAMES_MAX);
    names.truncate(NAMES_MAX);
    if more > 0 { format!("{} and {more} more", names.join(", ")) } else { names.join(", ") }
}

/// The reasons why the waiting tasks of a job do not start. `show_time` formats milliseconds since 1970.
pub fn explain(world: World<'_>, job: &Job, show_time: fn(i64) -> String) -> Vec<String> {
    let own = own_reasons(world, job, show_time);
    if !own.is_empty() {
        return own;
    }
    if job.preemptions > 0 && world.queue.runs().any(|(_, run)| run.preempted_by == Some(job.new.id)) {
        return vec!["it has preempted other jobs, and waits for their end".into()];
    }
    let cluster = Cluster::new(world);
    let mut pass = Pass::new(&cluster);
    let has_turn = pass.run(Some(job.new.id));
    if let Some(limit) = pass.quota.run_limit(&job.new).filter(|_| pass.quota.is_at_run_limit(&job.new)) {
        return vec![format!("the user has reached the limit of {limit} running jobs")];
    }
    let bounds = pass.bounds(&job.new);
    let mut reasons = obstacles(&cluster, &Bounds { reservations: &[], ..bounds });
    let need = Need::new(&cluster, &job.new, &mut Default::default());
    if need.barrier.is_some() || place::qos_obstacle(&cluster, &need, &bounds).is_some() {
        return reasons;
    }
    if reasons.is_empty() && place::place(&cluster, &need, &bounds).is_some() {
        let reason =
            if has_turn { "it can start, and waits for the master" } else { "other jobs come first" };
        return vec![reason.into()];
    }
    if reasons.is_empty() {
        let jobs = pass.reservations.iter().map(|reservation| reservation.job.to_string()).collect();
        reasons.push(format!(
            "the free resources are reserved for job {}; a shorter h_rt may fit in before",
            some_of(jobs)
        ));
    }
    pass.reserve(job, &need);
    let is_for_job = |elastic: &Elastic| {
        need.choices.iter().any(|choice| world.settings.queues[choice.queue].name == elastic.queue)
    };
    match pass.reservations.last().filter(|reservation| reservation.job == job.new.id).map(|own| own.start_ms)
    {
        Some(NEVER) => {
            reasons.push("resources are reserved for it; it waits for jobs without a time limit".into())
        }
        Some(start_ms) => reasons.push(format!("resources are reserved for it from {}", show_time(start_ms))),
        None if verify(world, &job.new, Assume::Idle).is_empty() => {}
        None if world.settings.machines.elastic.iter().any(is_for_job) => {
            reasons.push(
                "it needs a new node of an elastic queue; the master's log shows the provider's errors"
                    .into(),
            );
        }
        None => reasons.push("it would not fit into the cluster even if nothing else ran".into()),
    }
    reasons
}

/// The reasons that do not depend on hosts and queues.
fn own_reasons(world: World<'_>, job: &Job, show_time: fn(i64) -> String) -> Vec<String> {
    let (new, queue) = (&job.new, world.queue);
    let mut jobs: Vec<String> = queue.predecessors(job).map(|id| id.to_string()).collect();
    if jobs.is_empty() && queue.unblocked(job).is_empty() {
        jobs.extend(new.waits.arrays.iter().map(ToString::to_string));
    }
    let open = (!new.waits.conditions.is_empty() && queue.unblocked(job).is_empty()).then(|| {
        let (mut left, list) = (job.waiting.clone(), queue.open_dependencies(job));
        left.subtract(&queue.standing(job).barred);
        let text = some_of(list.split(',').map(str::to_owned).collect());
        let is_barred = left.is_empty() && !job.waiting.is_empty();
        let verb = if is_barred { "can never start because of" } else { "waits for" };
        (!list.is_empty()).then(|| format!("{verb} {text}"))
    });
    let until_ms = new.waits.until_ms.filter(|until_ms| *until_ms > world.now_ms);
    let is_throttled = new.task_limit > 0 && job.runs.len() >= new.task_limit as usize;
    let is_each_held = !job.held.is_empty() && job.waiting.iter().all(|place| job.held.contains(place));
    let reasons = [
        (new.hold || is_each_held).then(|| "held by the user (qrls releases it)".to_owned()),
        new.system_hold.then(|| {
            "held by an operator or by the limit of jobs per user (qrls -h s releases it)".to_owned()
        }),
        (!jobs.is_empty()).then(|| format!("waits for job {}", some_of(jobs))),
        open.flatten(),
        until_ms.map(|until_ms| format!("may not start before {} (-a)", show_time(until_ms))),
        is_throttled.then(|| format!("not more than {} tasks at once (-tc)", new.task_limit)),
    ];
    reasons.into_iter().flatten().collect()
}

/// Why a job could not start. Nothing, if it could.
pub fn verify(world: World<'_>, new: &NewJob, assume: Assume) -> Vec<String> {
    if assume == Assume::Present {
        let cluster = Cluster::new(world);
        return obstacles(&cluster, &Pass::new(&cluster).bounds(new));
    }
    let cluster = Cluster::new(world).opened();
    obstacles(
        &cluster,
        &Bounds { load: &Load::idle(&cluster), reservations: &[], quota: &Quota::new(world), new },
    )
}

fn about_closure(closure: Closure<'_>, now_ms: i64, duration_s: Option<u64>) -> String {
    let (kind, name, start, end) = match closure {
        Closure::Window(window) => ("maintenance window", &window.name, &window.start, &window.end),
        Closure::Booking(booking) => ("reservation", &booking.name, &booking.start, &booking.end),
    };
    let span = format!("the {kind} \"{name}\" from {} to {}", start.text, end.text);
    match duration_s {
        _ if start.ms <= now_ms => format!("its host is in {span}"),
        Some(_) => format!("the job could not end before {span}; a shorter h_rt may fit in before"),
        None => format!("the job has no h_rt, and so could not end before {span}"),
    }
}

fn obstacles(cluster: &Cluster<'_>, bounds: &Bounds<'_>) -> Vec<String> {
    let queues = &cluster.world.settings.queues;
    let name = |queue: usize, instance: Option<usize>| match instance {
        Some(instance) => format!("{}@{}", queues[queue].name, cluster.site_of(instance).name),
        None => queues[queue].name.clone(),
    };
    let mut found: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut note = |place: String, why: String| found.entry(why).or_default().push(place);
    let need =
        Need::explained(cluster, bounds.new, &mut Default::default(), &mut |queue, instance, obstacle| {
            if obstacle != Obstacle::NotRequested {
                note(name(queue, instance), obstacle.to_string());
            }
        });
    if place::place(cluster, &need, bounds).is_some() {
        return Vec::new();
    }
    if let Some(barrier) = need.barrier {
        return vec![barrier.text];
    }
    if let Some(reason) = place::qos_obstacle(cluster, &need, bounds) {
        return vec![about_limit(need.terms.qos, reason)];
    }
    for choice in &need.choices {
        let mut limits = bounds.quota.slot_limits(bounds.new, choice);
        if let Some((limit, left)) = limits.find(|(_, left)| *left < need.min) {
            note(name(choice.queue, None), format!("{limit} leaves only {left}"));
            continue;
        }
        let (least, mut offered) = (least_per_host(&need, choice), 0);
        let (mut budget, mut tightest) =
            (Budget::new(cluster, bounds.quota, bounds.new, &need, choice), None);
        let usable = |instance: usize| {
            let end_ms = end_ms(cluster.world.now_ms, choice.duration_s);
            let stock = bounds.stock(cluster, cluster.instances[instance].site, end_ms);
            let slots = room(cluster, &need, bounds.load, instance, least)?;
            within_units(cluster, &need, &stock, instance, slots, least)
        };
        for instance in choice.candidates.iter().map(|candidate| candidate.instance) {
            let (quota, here) = (budget.tightest(instance), name(choice.queue, Some(instance)));
            match (closure_in_the_way(cluster, &need, choice, instance), quota) {
                (Some(closure), _) => {
                    note(here, about_closure(closure, cluster.world.now_ms, choice.duration_s))
                }
                (None, Some((slots, why))) if slots < least => note(here, why),
                (None, quota) => match usable(instance) {
                    Ok(slots) => {
                        (offered, tightest) = (offered + slots, tightest.into_iter().chain(quota).min())
                    }
                    Err(obstacle) => note(here, obstacle.to_string()),
                },
            }
        }
        if let Some((_, why)) = tightest.filter(|(slots, _)| *slots < need.min && offered >= need.min) {
            note(name(choice.queue, None), why);
        } else if offered > 0 {
            let rule = match choice.rule {
                AllocationRule::PerHost(slots) => format!(" with {slots} on each host"),
                _ if bounds.new.request.master_queues.is_empty() => String::new(),
                _ => " with the first host that -masterq names".to_owned(),
            };
            let hosts = need.request.hosts.map(|hosts| match hosts.max {
                max if max == hosts.min => format!(" on {max} hosts"),
                SLOTS_MAX => format!(" on at least {} hosts", hosts.min),
                max => format!(" on {} to {max} hosts", hosts.min),
            });
            let gpus = need.total_gpus.map(|total| format!(" with {total} GPUs"));
            let shape: String = hosts.into_iter().chain(gpus).chain([rule]).collect();
            note(
                name(choice.queue, None),
                format!("its {offered} usable slots do not give {}{shape}", need.min),
            );
        }
    }
    if found.is_empty() {
        return vec![format!(
            "no host that has an agent is in the queues that the job may use; {}",
            files::advice::START_AGENT
        )];
    }
    found
        .into_iter()
        .map(|(why, places)| format!("cannot run in {} because {why}", some_of(places)))
        .collect()
}
