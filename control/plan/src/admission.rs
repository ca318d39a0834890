//! Which queues a job may use, and what `qsub` refuses.
//!
//! `qsub` runs as the user, so its check is a courtesy. The planner asks `closed_to` again at every pass.

use files::{names, pattern};

use crate::config::queues::{ParallelEnvironment, QueueConfig};
use crate::config::reservations::Booking;
use crate::config::resources::{Kind, QOS, RESERVATION, Resource, Value};
use crate::config::settings::{Member, Settings};
use crate::limits::{about_limit, qos_limit};
use crate::queue::Queue;
use crate::record::{Job, NewJob};
use crate::request::Request;

/// Why a job is refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// The message for the user.
    pub text: String,
    /// The part of the job that has caused it.
    pub subject: Subject,
}

/// The part of a job that is refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// A dependency on the outcome of another job.
    Dependency,
    /// The priority.
    Priority,
    /// A host that does not exist.
    UnknownHost,
    /// A queue that does not exist.
    UnknownQueue(String),
    /// A queue that the owner may not use.
    ClosedQueue(String),
    /// A project that does not exist, or that the owner may not use.
    Project(String),
    /// A resource that does not exist, or its value.
    Resource {
        /// The name that the job gave.
        name: String,
        /// How the job asked for it.
        asked_as: AskedAs,
    },
    /// A QOS that does not exist, or that the owner may not use.
    Qos(String),
    /// A limit of a QOS, by Slurm's word for it, such as `QOSMaxWallDurationPerJobLimit`.
    QosLimit(&'static str),
    /// A reservation that does not exist.
    UnknownReservation(String),
    /// A reservation that the owner may not use.
    ClosedReservation(String),
    /// A reservation that is over.
    EndedReservation(String),
    /// Any other option or name.
    Other(String),
}

/// The kind of option that asks for a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AskedAs {
    /// `-l`, or an option for one built-in resource.
    Plain,
    /// Slurm's `--constraint`.
    Feature,
    /// Slurm's `--licenses`.
    License,
    /// Slurm's `--gres`, or one of its options for GPUs.
    Generic,
}

impl Subject {
    /// The word by which `qsub` finds the line of the script.
    pub fn word(&self) -> Option<&str> {
        match self {
            Subject::Dependency => Some("--dependency"),
            Subject::Priority | Subject::QosLimit(_) => None,
            Subject::UnknownHost => Some("hostname"),
            Subject::UnknownQueue(name)
            | Subject::ClosedQueue(name)
            | Subject::Project(name)
            | Subject::Qos(name)
            | Subject::UnknownReservation(name)
            | Subject::ClosedReservation(name)
            | Subject::EndedReservation(name)
            | Subject::Resource { name, .. }
            | Subject::Other(name) => Some(name),
        }
    }
}

/// A warning about a part of a request that has no effect with these settings.
pub fn unheeded(settings: &Settings, request: &Request) -> Option<&'static str> {
    (request.is_particular_about_cpus() && !settings.policy.bind_cores)
        .then_some("the job is not bound to cores, because bind_cores is off in scheduler.toml")
}

fn reject<T>(subject: Subject, text: String) -> Result<T, Rejection> {
    Err(Rejection { text, subject })
}

/// Whether a host meets `@group` or an expression.
pub fn selects_host(settings: &Settings, wanted: &str, host: &str) -> bool {
    if wanted.starts_with('@') {
        let mut groups = settings.host_groups.iter();
        return groups.any(|(name, group)| pattern::matches(wanted, name) && group.contains(host));
    }
    pattern::evaluate(wanted, &|term| names::host_matches(term, host))
}

/// Whether an entry of `-q`, such as `all.q`, `all.q@node1` or `*@@group`, means a queue. Without a host, its part of
/// the entry is ignored.
pub fn selects(settings: &Settings, entry: &str, queue: &str, host: Option<&str>) -> bool {
    let (queues, hosts) = entry.split_once('@').unwrap_or((entry, "*"));
    (queues.is_empty() || pattern::meets(queues, queue))
        && host.is_none_or(|host| selects_host(settings, hosts, host))
}

/// The same for a list of entries. An empty one means every queue.
pub fn any_selects(settings: &Settings, entries: &[String], queue: &str, host: Option<&str>) -> bool {
    entries.is_empty() || entries.iter().any(|entry| selects(settings, entry, queue, host))
}

/// Whether a name or pattern of the list matches.
pub fn is_listed(list: &[String], name: &str) -> bool {
    list.iter().any(|entry| pattern::matches(entry, name))
}

/// Why the user has no right to run the job in a queue or on a host. The lists are those of [`QueueConfig::access`].
pub(crate) fn closed_to(
    settings: &Settings,
    [user_lists, xuser_lists, projects, xprojects]: [&[String]; 4],
    request: &Request,
    member: Member<'_>,
) -> Option<&'static str> {
    if !settings.admits(user_lists, xuser_lists, member) {
        return Some("the user has no permission for it");
    }
    let Some(name) = &request.project else {
        return (!projects.is_empty()).then_some("it takes only the jobs of certain projects");
    };
    let project = settings.projects.get(name);
    if !project.is_some_and(|project| settings.admits(&project.user_lists, &project.xuser_lists, member)) {
        return Some("the user is not in the job's project");
    }
    // A list that has a project also has those below it.
    let is_in = |list: &[String]| settings.lineage(Some(name)).any(|project| is_listed(list, &project.name));
    let is_welcome = (projects.is_empty() || is_in(projects)) && !is_in(xprojects);
    (!is_welcome).then_some("it does not take the job's project")
}

/// The parallel environments that a request names.
pub(crate) fn environments<'a>(
    settings: &'a Settings,
    request: &'a Request,
) -> impl Iterator<Item = &'a ParallelEnvironment> {
    let is_named = |pe: &&ParallelEnvironment| {
        request.parallel.as_ref().is_some_and(|own| pattern::meets(&own.name, &pe.name))
    };
    settings.parallel_environments.values().filter(is_named)
}

/// Whether [`admit`] needs the names of the hosts.
pub fn names_hosts(request: &Request) -> bool {
    let mut queues = request.queues.iter().chain(&request.soft_queues).chain(&request.master_queues);
    request.hard.contains_key("hostname") || queues.any(|entry| entry.contains('@'))
}

/// Refuses a job that names something unknown, or whose owner lacks a right.
///
/// # Errors
/// The reason, in Grid Engine's words where it has some.
pub fn admit(
    settings: &Settings,
    new: &NewJob,
    member: Member<'_>,
    hosts: &[String],
) -> Result<(), Rejection> {
    let request = &*new.request;
    if let Some(fault) = new.fault() {
        return reject(Subject::Other(new.name.clone()), fault);
    }
    check_places(settings, request, hosts)?;
    if let Some(ckpt) =
        request.checkpoint.as_ref().filter(|ckpt| !settings.checkpoints.contains_key(&ckpt.name))
    {
        let name = &ckpt.name;
        return reject(
            Subject::Other(name.clone()),
            format!("job rejected: the requested checkpointing environment \"{name}\" does not exist"),
        );
    }
    let user = member.name;
    if let Some(name) = request.parallel.as_ref().map(|pe| &pe.name) {
        if environments(settings, request).next().is_none() {
            return reject(
                Subject::Other(name.clone()),
                format!("job rejected: the requested parallel environment \"{name}\" does not exist"),
            );
        }
        if !environments(settings, request).any(|pe| settings.admits(&pe.user_lists, &pe.xuser_lists, member))
        {
            return reject(
                Subject::Other(name.clone()),
                format!("job rejected: {user} has no access to the parallel environment \"{name}\""),
            );
        }
    }
    if let Some(name) = &request.project {
        let Some(project) = settings.projects.get(name) else {
            return reject(
                Subject::Project(name.clone()),
                format!("job rejected: the requested project \"{name}\" does not exist"),
            );
        };
        if !settings.admits(&project.user_lists, &project.xuser_lists, member) {
            return reject(
                Subject::Project(name.clone()),
                format!("job rejected: {user} has no access to the project \"{name}\""),
            );
        }
    }
    check_features(settings, request)?;
    check_qos(settings, new, member)?;
    check_reservation(settings, request, member)?;
    let named = settings.queues.iter().filter(|queue| is_named(settings, request, queue));
    let closed_everywhere = |queue: &QueueConfig| {
        let causes = queue.forms().map(|form| closed_to(settings, form.access(), request, member));
        Some(format!("\"{}\" ({})", queue.name, causes.collect::<Option<Vec<_>>>()?.first()?))
    };
    let reasons: Option<Vec<String>> = named.map(closed_everywhere).collect();
    match reasons {
        Some(reasons) if !reasons.is_empty() => reject(
            Subject::ClosedQueue(request.queues.first().cloned().unwrap_or_default()),
            format!("job rejected: {user} has no access to the queue {}", reasons.join(", nor to ")),
        ),
        _ => Ok(()),
    }
}

/// The resources that `--constraint` and the options for GPUs name must exist.
fn check_features(settings: &Settings, request: &Request) -> Result<(), Rejection> {
    let is_feature = |name: &&str| settings.resource(name).is_some_and(|(_, kind)| kind == Kind::Bool);
    if let Some(name) = request.any_of.iter().flat_map(|any_of| any_of.names()).find(|name| !is_feature(name))
    {
        let subject = Subject::Resource { name: name.to_owned(), asked_as: AskedAs::Feature };
        return reject(
            subject,
            format!("unknown feature \"{name}\": it must be a resource of the type bool"),
        );
    }
    // A resource `gpu` that is only compared gives no GPUs that memory could be counted by.
    let is_by_gpu = request.gpus.as_ref().is_some_and(|gpus| gpus.bytes_per_gpu.is_some());
    let has_gpus = settings.resources.get(Resource::GPU).is_some_and(|gpu| gpu.per.is_some() || !is_by_gpu);
    if request.gpus.is_some() && !has_gpus {
        let subject = Subject::Resource { name: Resource::GPU.into(), asked_as: AskedAs::Generic };
        return reject(
            subject,
            format!("unknown resource \"{}\": the cluster counts no GPUs", Resource::GPU),
        );
    }
    for (name, field) in [(QOS, &request.qos), (RESERVATION, &request.reservation)] {
        let is_ambiguous = field.as_deref().zip(request.text(name)).is_some_and(|(one, other)| one != other);
        if (request.soft.contains_key(name) || is_ambiguous) && !settings.resources.contains_key(name) {
            return reject(
                Subject::Other(name.into()),
                format!("-l {name} is a hard request, and a job has only one"),
            );
        }
    }
    Ok(())
}

fn check_qos(settings: &Settings, new: &NewJob, member: Member<'_>) -> Result<(), Rejection> {
    let name = settings.qos_name(new);
    let qos = settings.qos_of(new);
    if qos.name != name {
        return reject(
            Subject::Qos(name.into()),
            format!("job rejected: the requested QOS \"{name}\" does not exist"),
        );
    }
    if !settings.may_use_qos(qos, member, new.request.project.as_deref()) {
        let user = member.name;
        return reject(
            Subject::Qos(name.into()),
            format!("job rejected: {user} has no access to the QOS \"{name}\""),
        );
    }
    match qos_limit(settings, new).filter(|_| qos.deny_on_limit) {
        Some(reason) => {
            reject(Subject::QosLimit(reason), format!("job rejected: {}", about_limit(qos, reason)))
        }
        None => Ok(()),
    }
}

fn check_reservation(settings: &Settings, request: &Request, member: Member<'_>) -> Result<(), Rejection> {
    let Some(name) = settings.reservation_name(request) else { return Ok(()) };
    match settings.booking(name) {
        None => reject(
            Subject::UnknownReservation(name.into()),
            format!("job rejected: the requested reservation \"{name}\" does not exist"),
        ),
        Some(booking) if !booking.admits(member, request.project.as_deref()) => reject(
            Subject::ClosedReservation(name.into()),
            format!("job rejected: {} has no access to the reservation \"{name}\"", member.name),
        ),
        Some(_) => Ok(()),
    }
}

/// Refuses a job that would take its user above `max_submit_per_user` of its QOS. `queue` need only have that user's jobs.
///
/// # Errors
/// The limit.
pub fn check_submit_limit(settings: &Settings, queue: &Queue, new: &NewJob) -> Result<(), Rejection> {
    let qos = settings.qos_of(new);
    let Some(most) = qos.max_submit_per_user else { return Ok(()) };
    let counts = |job: &&Job| {
        job.new.uid == new.uid && job.new.id != new.id && settings.qos_name(&job.new) == qos.name
    };
    let tasks: u64 = queue.jobs.values().filter(counts).map(|job| job.new.tasks().count() - job.over).sum();
    if tasks + new.task_count() <= most.into() {
        return Ok(());
    }
    reject(
        Subject::QosLimit("QOSMaxSubmitJobPerUserLimit"),
        format!("job rejected: a user may have {most} jobs and tasks in the QOS \"{}\"", qos.name),
    )
}

/// Refuses a job that asks for a reservation which is over. [`admit`] does not know the time.
///
/// # Errors
/// The end of the reservation.
pub fn check_reservation_time(settings: &Settings, request: &Request, now_ms: i64) -> Result<(), Rejection> {
    match settings.reservation_name(request).and_then(|name| settings.booking(name)) {
        Some(Booking { name, end, .. }) if end.ms <= now_ms => reject(
            Subject::EndedReservation(name.clone()),
            format!("job rejected: the reservation \"{name}\" has ended at {}", end.text),
        ),
        _ => Ok(()),
    }
}

/// Whether `-q` and `-l qname` allow a queue.
pub fn is_named(settings: &Settings, request: &Request, queue: &QueueConfig) -> bool {
    any_selects(settings, &request.queues, &queue.name, None)
        && request.hard.get("qname").is_none_or(|wanted| pattern::meets(&wanted.to_string(), &queue.name))
}

/// Every queue and host that the request names must exist.
fn check_places(settings: &Settings, request: &Request, hosts: &[String]) -> Result<(), Rejection> {
    let qname = request.hard.get("qname").map(Value::to_string);
    for entry in request.queues.iter().chain(&request.soft_queues).chain(&request.master_queues).chain(&qname)
    {
        let is_anywhere = entry.split_once('@').is_none_or(|(_, hosts)| hosts == "*");
        let exists = settings.queues.iter().enumerate().any(|(index, queue)| {
            let is_on = |host: &String| {
                settings.is_queue_on(index, host) && selects(settings, entry, &queue.name, Some(host))
            };
            if is_anywhere { selects(settings, entry, &queue.name, None) } else { hosts.iter().any(is_on) }
        });
        if !exists {
            return reject(
                Subject::UnknownQueue(entry.clone()),
                format!("Job was rejected because job requests unknown queue \"{entry}\""),
            );
        }
    }
    match request.hard.get("hostname").map(Value::to_string) {
        Some(wanted) if wanted != "*" && !hosts.iter().any(|host| selects_host(settings, &wanted, host)) => {
            reject(Subject::UnknownHost, format!("job rejected: job requests unknown host \"{wanted}\""))
        }
        _ => Ok(()),
    }
}
