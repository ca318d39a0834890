//! What a job takes, and the limits of a QOS on that (`each_limit_of_a_qos_has_slurms_reason`).

use std::collections::{BTreeMap, BTreeSet};

use crate::allocation::MEMORY;
use crate::config::qos::{Limits, Qos};
use crate::config::resources::{RESERVE_MEMORY, Resource};
use crate::config::settings::Settings;
use crate::{NewJob, Request, Share};

/// Slurm's word for a budget of GPU hours that is too small.
pub(crate) const OVER_BUDGET: &str = "AssocGrpGRESMinutes";

/// What a job takes, or what the runs of one group have taken.
#[derive(Debug, Clone, Default)]
pub(crate) struct Amounts {
    pub jobs: u64,
    pub slots: u64,
    /// The same, but an exclusive run counts with all slots of its hosts.
    pub cpus: u64,
    /// See [`Share::consumed`].
    pub consumed: BTreeMap<String, u64>,
    pub hosts: BTreeSet<String>,
    /// For a job whose hosts are not chosen yet.
    pub least_hosts: u64,
    /// GPUs times the time for which they are taken.
    pub gpu_ms: u64,
}

impl Amounts {
    /// The least that a job takes.
    pub fn least(request: &Request) -> Amounts {
        let mut all = Amounts::default();
        request.each_component().for_each(|component| all.add(&Amounts::least_of_component(component)));
        Amounts { jobs: 1, ..all }.lasting(request.amount("h_rt").unwrap_or(0))
    }

    fn least_of_component(request: &Request) -> Amounts {
        let slots = request.slots().0.into();
        let least_hosts = u64::from(request.least_hosts());
        let gpus = request.least_gpus();
        let reserved = |name: &str| {
            let times = if request.per_host.contains(name) { least_hosts } else { slots };
            request.amount(name).unwrap_or(0).saturating_mul(times)
        };
        let memory = match request.gpus.as_ref().and_then(|asked| asked.bytes_per_gpu) {
            Some(bytes) => bytes.saturating_mul(gpus),
            None => RESERVE_MEMORY.into_iter().map(reserved).max().unwrap_or(0),
        };
        let consumed = [(Resource::GPU.to_owned(), gpus), (MEMORY.to_owned(), memory)].into();
        Amounts { slots, cpus: slots, consumed, least_hosts, ..Amounts::default() }
    }

    /// What one share of a run takes.
    pub fn of_share(share: &Share) -> Amounts {
        Amounts {
            slots: share.slots.into(),
            cpus: share.cpu_count().into(),
            consumed: share.consumed.clone(),
            hosts: [share.host.clone()].into(),
            ..Amounts::default()
        }
    }

    /// The same amounts for some seconds. A job without a time limit counts with one.
    pub fn lasting(self, seconds: u64) -> Amounts {
        Amounts { gpu_ms: self.gpus().saturating_mul(seconds.max(1)).saturating_mul(1000), ..self }
    }

    pub fn of(&self, consumable: &str) -> u64 {
        self.consumed.get(consumable).copied().unwrap_or(0)
    }

    pub fn gpus(&self) -> u64 {
        self.of(Resource::GPU)
    }

    pub fn add(&mut self, other: &Amounts) {
        self.jobs += other.jobs;
        self.slots += other.slots;
        self.cpus += other.cpus;
        for (name, amount) in &other.consumed {
            let own = self.consumed.entry(name.clone()).or_default();
            *own = own.saturating_add(*amount);
        }
        self.hosts.extend(other.hosts.iter().cloned());
        self.least_hosts = self.least_hosts.max(other.least_hosts);
        self.gpu_ms = self.gpu_ms.saturating_add(other.gpu_ms);
    }
}

/// Whose jobs a limit counts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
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
            job.gpus() > 0 && is_over(limits.gpu, used.gpus().saturating_add(job.gpus())),
            job.of(MEMORY) > 0
                && limits
                    .memory
                    .is_some_and(|most| used.of(MEMORY).saturating_add(job.of(MEMORY)) > most.bytes()),
            is_over(limits.hosts, hosts.max(job.least_hosts)),
        ];
        self.reasons().into_iter().zip(verdicts).find_map(|(reason, is_over)| is_over.then_some(reason))
    }
}

/// The scopes in which a QOS limits a job.
pub(crate) fn scopes(
    settings: &Settings,
    qos: &Qos,
    new: &NewJob,
) -> impl Iterator<Item = (Scope, Limits)> + use<> {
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
    match reason {
        OVER_BUDGET => "it could exceed the GPU hours of its project; a shorter time limit may fit".into(),
        _ => format!("it would exceed a limit of the QOS \"{}\" ({reason})", qos.name),
    }
}

/// One limit of a QOS, with what counts against it.
#[derive(Debug)]
pub(crate) struct Gauge<'a> {
    pub scope: Scope,
    pub limits: Limits,
    pub used: &'a Amounts,
}

/// The limits of one job, each with what counts against it. The default has none.
#[derive(Debug, Default)]
pub(crate) struct Allowance<'a> {
    pub gauges: Vec<Gauge<'a>>,
    /// What is left of the smallest budget of its projects.
    pub gpu_ms: Option<u64>,
}

impl Allowance<'_> {
    /// The limit that the job would exceed. `amounts` is called only if there are limits.
    pub fn exceeded(&self, amounts: impl FnOnce() -> Amounts) -> Option<&'static str> {
        let job = (!self.is_unlimited()).then(amounts)?;
        let of_qos =
            self.gauges.iter().find_map(|gauge| gauge.scope.exceeded(gauge.limits, gauge.used, &job));
        of_qos.or(self.gpu_ms.filter(|left| job.gpu_ms > *left).map(|_| OVER_BUDGET))
    }

    pub fn is_unlimited(&self) -> bool {
        self.gauges.is_empty() && self.gpu_ms.is_none()
    }

    pub fn slots(&self) -> u32 {
        let left =
            |gauge: &Gauge<'_>| Some(u64::from(gauge.limits.cpu?).saturating_sub(gauge.used.cpus) as u32);
        self.gauges.iter().filter_map(left).min().unwrap_or(u32::MAX)
    }

    pub fn hosts(&self) -> usize {
        self.gauges
            .iter()
            .filter_map(|gauge| gauge.limits.hosts)
            .min()
            .map_or(usize::MAX, |hosts| hosts as usize)
    }

    /// False if a limit of hosts is reached without this one.
    pub fn admits(&self, host: &str) -> bool {
        self.gauges.iter().all(|Gauge { limits, used, .. }| {
            limits.hosts.is_none_or(|most| used.hosts.len() < most as usize || used.hosts.contains(host))
        })
    }
}
