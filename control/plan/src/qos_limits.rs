//! What counts against the limits of each QOS (`each_limit_of_a_qos_has_slurms_reason`).

use std::collections::{BTreeMap, BTreeSet};

use crate::config::qos::{Limits, Qos};
use crate::config::resources::RESERVE_MEMORY;
use crate::config::settings::Settings;
use crate::{Allocation, NewJob, Request, Share};

/// What a job takes, or what the jobs in one scope have taken.
#[derive(Debug, Clone, Default)]
pub(crate) struct Amounts {
    cpus: u64,
    gpus: u64,
    memory: u64,
    jobs: u64,
    hosts: BTreeSet<String>,
    /// For a job whose hosts are not chosen yet.
    least_hosts: u64,
}

impl Amounts {
    /// The least that a job takes.
    pub fn least(request: &Request) -> Amounts {
        let slots = request.slots().0;
        let least_hosts = u64::from(request.least_hosts());
        let gpus = request.least_gpus();
        let reserved = |name: &str| {
            let times = if request.per_host.contains(name) { least_hosts } else { slots.into() };
            request.amount(name).unwrap_or(0).saturating_mul(times)
        };
        let memory = match request.gpus.as_ref().and_then(|asked| asked.bytes_per_gpu) {
            Some(bytes) => bytes.saturating_mul(gpus),
            None => RESERVE_MEMORY.into_iter().map(reserved).max().unwrap_or(0),
        };
        Amounts { cpus: slots.into(), gpus, memory, jobs: 1, hosts: BTreeSet::new(), least_hosts }
    }

    /// An exclusive run counts with all slots of its hosts.
    pub fn of(allocation: &Allocation, slots_of: impl Fn(&str) -> u32) -> Amounts {
        let cpus = |share: &Share| {
            u64::from(if allocation.exclusive { slots_of(&share.host).max(share.slots) } else { share.slots })
        };
        let shares = allocation.shares.iter();
        Amounts {
            cpus: shares.clone().map(cpus).sum(),
            gpus: shares.clone().map(Share::gpu_count).sum(),
            memory: shares.clone().map(Share::memory_bytes).fold(0, u64::saturating_add),
            jobs: 1,
            hosts: shares.map(|share| share.host.clone()).collect(),
            least_hosts: 0,
        }
    }

    fn add(&mut self, other: &Amounts) {
        self.cpus += other.cpus;
        self.gpus = self.gpus.saturating_add(other.gpus);
        self.memory = self.memory.saturating_add(other.memory);
        self.jobs += other.jobs;
        self.hosts.extend(other.hosts.iter().cloned());
    }
}

/// Whose jobs a limit counts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Job,
    User(u32),
    Project(String),
    All,
}

impl Scope {
    /// Slurm's words for its limits of jobs, CPUs, GPUs, memory and hosts.
    fn reasons(&self) -> [&'static str; 5] {
        match self {
            Scope::Job => [
                "QOSJobLimit",
                "QOSMaxCpuPerJobLimit",
                "QOSMaxGRESPerJob",
                "QOSMaxMemoryPerJob",
                "QOSMaxNodePerJobLimit",
            ],
            Scope::User(_) => [
                "QOSMaxJobsPerUserLimit",
                "QOSMaxCpuPerUserLimit",
                "QOSMaxGRESPerUser",
                "QOSMaxMemoryPerUser",
                "QOSMaxNodePerUserLimit",
            ],
            Scope::Project(_) => [
                "MaxJobsPerAccount",
                "MaxCpuPerAccount",
                "MaxGRESPerAccount",
                "MaxMemoryPerAccount",
                "MaxNodePerAccount",
            ],
            Scope::All => {
                ["QOSGrpJobsLimit", "QOSGrpCpuLimit", "QOSGrpGRES", "QOSGrpMemLimit", "QOSGrpNodeLimit"]
            }
        }
    }

    /// The limit that a job would exceed beside what is `used`.
    fn exceeded(&self, limits: Limits, used: &Amounts, job: &Amounts) -> Option<&'static str> {
        let hosts = (used.hosts.len() + job.hosts.difference(&used.hosts).count()) as u64;
        let is_over = |limit: Option<u32>, sum: u64| limit.is_some_and(|limit| sum > limit.into());
        let verdicts = [
            is_over(limits.jobs, used.jobs + job.jobs),
            is_over(limits.cpu, used.cpus + job.cpus),
            job.gpus > 0 && is_over(limits.gpu, used.gpus.saturating_add(job.gpus)),
            job.memory > 0
                && limits.memory.is_some_and(|most| used.memory.saturating_add(job.memory) > most.bytes()),
            is_over(limits.hosts, hosts.max(job.least_hosts)),
        ];
        self.reasons().into_iter().zip(verdicts).find_map(|(reason, is_over)| is_over.then_some(reason))
    }
}

/// The scopes in which a QOS limits a job.
fn scopes(settings: &Settings, qos: &Qos, new: &NewJob) -> impl Iterator<Item = (Scope, Limits)> + use<> {
    let jobs = qos.per_user.jobs.into_iter().chain(qos.max_jobs_per_user).min();
    let project = settings.ruling_project(&new.owner, new.request.project.as_deref());
    let all = [
        Some((Scope::Job, qos.per_job)),
        Some((Scope::All, qos.total)),
        project.map(|name| (Scope::Project(name.to_owned()), qos.per_project)),
        Some((Scope::User(new.uid), Limits { jobs, ..qos.per_user })),
    ];
    all.into_iter().flatten().filter(|(_, limits)| *limits != Limits::default())
}

/// Whether a QOS limits what its jobs take.
pub(crate) fn has_limits(qos: &Qos) -> bool {
    qos.max_jobs_per_user.is_some()
        || [qos.per_job, qos.per_user, qos.per_project, qos.total] != [Limits::default(); 4]
}

/// The limit of its QOS that a job exceeds by itself, in Slurm's word.
pub fn qos_limit(settings: &Settings, new: &NewJob) -> Option<&'static str> {
    let qos = settings.qos_of(new);
    let asked_s = || new.request.amount("h_rt").or(new.request.amount("s_rt"));
    if qos.max_wall.is_some_and(|wall| asked_s() > Some(wall.as_secs())) {
        return Some("QOSMaxWallDurationPerJobLimit");
    }
    let limits = Some(qos.per_job).filter(|limits| *limits != Limits::default())?;
    Scope::Job.exceeded(limits, &Amounts::default(), &Amounts::least(&new.request))
}

/// A limit in a sentence.
pub(crate) fn about_limit(qos: &Qos, reason: &str) -> String {
    format!("it would exceed a limit of the QOS \"{}\" ({reason})", qos.name)
}

/// What the runs of each QOS have taken.
#[derive(Debug, Default)]
pub(crate) struct Tallies {
    by_qos: BTreeMap<String, BTreeMap<Scope, Amounts>>,
    nothing: Amounts,
}

impl Tallies {
    pub fn new(settings: &Settings) -> Tallies {
        let limited = settings.qos.values().filter(|qos| has_limits(qos));
        Tallies {
            by_qos: limited.map(|qos| (qos.name.clone(), BTreeMap::new())).collect(),
            ..Tallies::default()
        }
    }

    /// `amounts` is called only if the run's QOS has limits.
    pub fn add(
        &mut self,
        settings: &Settings,
        new: &NewJob,
        allocation: &Allocation,
        amounts: impl FnOnce() -> Amounts,
    ) {
        let Some(tallies) = self.by_qos.get_mut(allocation.qos_name()) else { return };
        let Some(qos) = settings.qos.get(allocation.qos_name()) else { return };
        let amounts = amounts();
        for (scope, _) in scopes(settings, qos, new).filter(|(scope, _)| *scope != Scope::Job) {
            tallies.entry(scope).or_default().add(&amounts);
        }
    }

    /// What the limits of its QOS leave for a job.
    pub fn allowance(&self, settings: &Settings, qos: &Qos, new: &NewJob) -> Allowance<'_> {
        let gauge = |(scope, limits): (Scope, Limits)| {
            let used = self.by_qos.get(&qos.name).and_then(|tallies| tallies.get(&scope));
            Gauge { scope, limits, used: used.unwrap_or(&self.nothing) }
        };
        Allowance(scopes(settings, qos, new).map(gauge).collect())
    }
}

#[derive(Debug)]
struct Gauge<'a> {
    scope: Scope,
    limits: Limits,
    used: &'a Amounts,
}

/// The limits of one job, each with what counts against it. The default has none.
#[derive(Debug, Default)]
pub(crate) struct Allowance<'a>(Vec<Gauge<'a>>);

impl Allowance<'_> {
    /// The limit that the job would exceed. `amounts` is called only if there are limits.
    pub fn exceeded(&self, amounts: impl FnOnce() -> Amounts) -> Option<&'static str> {
        let job = (!self.0.is_empty()).then(amounts)?;
        self.0.iter().find_map(|gauge| gauge.scope.exceeded(gauge.limits, gauge.used, &job))
    }

    pub fn slots(&self) -> u32 {
        let left =
            |gauge: &Gauge<'_>| Some(u64::from(gauge.limits.cpu?).saturating_sub(gauge.used.cpus) as u32);
        self.0.iter().filter_map(left).min().unwrap_or(u32::MAX)
    }

    pub fn hosts(&self) -> usize {
        self.0.iter().filter_map(|gauge| gauge.limits.hosts).min().map_or(usize::MAX, |hosts| hosts as usize)
    }

    /// False if a limit of hosts is reached without this one.
    pub fn admits(&self, host: &str) -> bool {
        self.0.iter().all(|Gauge { limits, used, .. }| {
            limits.hosts.is_none_or(|most| used.hosts.len() < most as usize || used.hosts.contains(host))
        })
    }
}
