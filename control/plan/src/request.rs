//! What a job asks of the scheduler.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::config::mail::is_mail_address;
use crate::config::resources::{IMAGE, Resource, Value};
use crate::config::{DEPENDENCIES_MAX, ENTRIES_MAX, ENTRY_MAX, SLOTS_MAX};
use crate::constraint::Constraint;
use crate::dependency::Conditions;
use crate::ids::JobId;
pub use crate::shape::{
    Binding, BindingMode, CorePlace, CoreRequest, GpuRequest, HostCount, Strategy, is_gpu_kind,
};

/// The most components of a heterogeneous job, as in Slurm.
const COMPONENTS_MAX: usize = 128;

/// For `skip_serializing_if`.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Everything that decides where a job can run. The planner treats equal requests of one user alike.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Request {
    /// `-l`, by the resources' proper names.
    #[serde(skip_serializing_if = "is_default")]
    pub hard: BTreeMap<String, Value>,
    /// `-soft -l`: resources that it prefers.
    #[serde(skip_serializing_if = "is_default")]
    pub soft: BTreeMap<String, Value>,
    /// The requests that count once on each host, as Slurm's `--mem` does.
    #[serde(skip_serializing_if = "is_default")]
    pub per_host: BTreeSet<String>,
    /// `-q`: patterns of queue instances, of which one must match.
    #[serde(skip_serializing_if = "is_default")]
    pub queues: Vec<String>,
    /// `-soft -q`: queue instances that it prefers.
    #[serde(skip_serializing_if = "is_default")]
    pub soft_queues: Vec<String>,
    /// `-masterq`: the same for the job's first host.
    #[serde(skip_serializing_if = "is_default")]
    pub master_queues: Vec<String>,
    /// `-pe`.
    #[serde(skip_serializing_if = "is_default")]
    pub parallel: Option<Parallel>,
    /// `-P`.
    #[serde(skip_serializing_if = "is_default")]
    pub project: Option<String>,
    /// `-ckpt`.
    #[serde(skip_serializing_if = "is_default")]
    pub checkpoint: Option<Checkpointing>,
    /// `-R n`: nothing is reserved for the job while it waits.
    #[serde(skip_serializing_if = "is_default")]
    pub no_reservation: bool,
    /// It comes from `qrsh` or `qlogin`.
    #[serde(skip_serializing_if = "is_default")]
    pub interactive: bool,
    /// Slurm's forms of a request for GPUs. `-l gpu` is in `hard`, and takes the same GPUs.
    #[serde(skip_serializing_if = "is_default")]
    pub gpus: Option<GpuRequest>,
    /// `--constraint` with alternatives.
    #[serde(skip_serializing_if = "is_default")]
    pub any_of: Option<Constraint>,
    /// `--tmp`: the least size of the filesystem of `TMPDIR`.
    #[serde(skip_serializing_if = "is_default")]
    pub tmp_bytes: u64,
    /// `--nodes`.
    #[serde(skip_serializing_if = "is_default")]
    pub hosts: Option<HostCount>,
    /// Sockets, cores and threads.
    #[serde(skip_serializing_if = "is_default")]
    pub cores: CoreRequest,
    /// `--qos`. `-l qos` is in `hard`, and `Settings::qos_name` reads both.
    #[serde(skip_serializing_if = "is_default")]
    pub qos: Option<String>,
    /// `--reservation`. `-l reservation` is in `hard`, and `Settings::reservation_name` reads both.
    #[serde(skip_serializing_if = "is_default")]
    pub reservation: Option<String>,
    /// `--nodelist`: hosts that it must get, besides any others that it needs.
    #[serde(skip_serializing_if = "is_default")]
    pub required_hosts: Vec<String>,
    /// `--exclusive=user`: it shares its hosts only with the jobs of its own user.
    #[serde(skip_serializing_if = "is_default")]
    pub excludes_other_users: bool,
    /// The components of a heterogeneous job after the first, which this request describes.
    #[serde(skip_serializing_if = "is_default")]
    pub components: Vec<Request>,
}

/// `-pe`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Parallel {
    /// A name or a pattern.
    pub name: String,
    /// The fewest slots.
    pub min: u32,
    /// The most slots.
    pub max: u32,
    /// The slots on each host, if the script prescribes them.
    pub per_host: Option<u32>,
    /// The slots on each host are a multiple of this: the threads of one process.
    pub multiple: u32,
}

impl Parallel {
    /// A range of slots without a rule for each host.
    pub fn new(name: &str, min: u32, max: u32) -> Parallel {
        Parallel { name: name.to_owned(), min, max, per_host: None, multiple: 1 }
    }

    /// The slots as `-pe` takes them.
    pub fn range(&self) -> String {
        match (self.min, self.max) {
            (min, max) if min == max => min.to_string(),
            (min, SLOTS_MAX) => format!("{min}-"),
            (min, max) => format!("{min}-{max}"),
        }
    }
}

/// `-ckpt` and `-c`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Checkpointing {
    /// The checkpointing environment.
    pub name: String,
    /// The job is moved instead of being suspended.
    pub movable: bool,
    /// Replaces the environment's interval.
    pub interval_s: Option<u64>,
}

fn list_fault<'a>(what: &str, entries: impl IntoIterator<Item = &'a String>) -> Option<String> {
    let is_bad = |(count, entry): (usize, &String)| {
        count >= ENTRIES_MAX || entry.len() > ENTRY_MAX || entry.contains(char::is_control)
    };
    entries.into_iter().enumerate().any(is_bad).then(|| {
        format!("a job may have {ENTRIES_MAX} {what} of {ENTRY_MAX} bytes each, without control characters")
    })
}

impl Request {
    /// The finite amount of a hard request.
    pub fn amount(&self, name: &str) -> Option<u64> {
        self.hard.get(name).and_then(Value::amount)
    }

    /// The text of a hard request.
    pub fn text(&self, name: &str) -> Option<&str> {
        match self.hard.get(name) {
            Some(Value::Text(text)) => Some(text),
            _ => None,
        }
    }

    /// The image, if the job runs in a VM.
    pub fn image(&self) -> Option<&str> {
        self.text(IMAGE)
    }

    /// The slots of one task.
    pub fn cpus_per_task(&self) -> u32 {
        self.parallel.as_ref().map_or(1, |pe| pe.multiple)
    }

    /// The fewest hosts that it can get.
    pub fn least_hosts(&self) -> u32 {
        let even = self.parallel.as_ref().and_then(|pe| pe.min.checked_div(pe.per_host?));
        even.max(self.hosts.map(|hosts| hosts.min)).unwrap_or(1).max(1)
    }

    /// The fewest GPUs that each of its hosts gives.
    pub fn least_gpus_per_host(&self) -> u64 {
        let own = self.gpus.as_ref().map_or(0, |gpus| {
            let sockets = u64::from(self.cores.sockets_per_host.unwrap_or(1));
            let in_sockets = u64::from(gpus.per_socket.unwrap_or(0)) * sockets;
            in_sockets.max(gpus.per_host.max(gpus.per_task).unwrap_or(1).into())
        });
        own.max(self.amount(Resource::GPU).unwrap_or(0))
    }

    /// The GPUs that follow from its fewest tasks, with `--gpus-per-task` or `--ntasks-per-gpu`.
    pub(crate) fn gpus_of_tasks(&self) -> Option<u64> {
        let gpus = self.gpus.as_ref()?;
        let tasks = u64::from(self.slots().0.div_ceil(self.cpus_per_task().max(1)));
        let shared = gpus.tasks_per_gpu.map(|each| tasks.div_ceil(each.max(1).into()));
        gpus.per_task.map(|each| tasks * u64::from(each)).or(shared)
    }

    /// The fewest GPUs that it can get on all its hosts together.
    pub fn least_gpus(&self) -> u64 {
        let total = self.gpus.as_ref().and_then(|gpus| gpus.total).map(u64::from);
        let on_hosts = self.least_gpus_per_host().saturating_mul(self.least_hosts().into());
        on_hosts.max(total.max(self.gpus_of_tasks()).unwrap_or(0))
    }

    /// Whether only some of the free CPUs of a host will do.
    pub fn is_particular_about_cpus(&self) -> bool {
        self.cores.is_particular() || self.gpus.as_ref().is_some_and(|gpus| gpus.must_be_near)
    }

    /// Whether it asks for whole hosts.
    pub fn is_exclusive(&self) -> bool {
        self.hard.get("excl") == Some(&Value::Flag(true))
    }

    /// Whether it has Slurm's `--mem=0`, which asks for all memory of each host.
    pub fn takes_all_memory(&self) -> bool {
        self.per_host.contains("h_vmem") && self.amount("h_vmem") == Some(0)
    }

    /// This request, and those of the further components of a heterogeneous job.
    pub fn each_component(&self) -> impl Iterator<Item = &Request> {
        [self].into_iter().chain(&self.components)
    }

    fn components_fault(&self) -> Option<String> {
        if self.components.len() >= COMPONENTS_MAX
            || self.components.iter().any(|own| !own.components.is_empty())
        {
            return Some(format!("a heterogeneous job may have {COMPONENTS_MAX} components"));
        }
        let differs = |own: &Request| own.queues.len() != 1 || own.queues != self.queues;
        if self.components.iter().any(differs) {
            return Some("all components of a heterogeneous job must have the same single partition".into());
        }
        self.components.iter().find_map(Request::fault)
    }

    /// The least and the most slots.
    pub fn slots(&self) -> (u32, u32) {
        let plain = self.amount("slots").map_or(1, |slots| u32::try_from(slots).unwrap_or(u32::MAX));
        self.parallel.as_ref().map_or((plain, plain), |pe| (pe.min, pe.max))
    }

    /// What is wrong with it in any cluster.
    pub fn fault(&self) -> Option<String> {
        let (min, max) = self.slots();
        let layout = self.parallel.iter().flat_map(|pe| pe.per_host.into_iter().chain([pe.multiple]));
        if min > max || layout.chain([min, max]).any(|slots| !(1..=SLOTS_MAX).contains(&slots)) {
            return Some(format!("a job may have 1 to {SLOTS_MAX} slots"));
        }
        if self.parallel.is_some() && self.amount("slots").is_some_and(|slots| slots != u64::from(min)) {
            return Some("-l slots and -pe ask for different numbers of slots".into());
        }
        if self.soft.contains_key(IMAGE)
            || (self.image().is_some() && (self.interactive || self.checkpoint.is_some()))
        {
            return Some(
                "-l image is a hard request of qsub: it does not go with qrsh, -soft or -ckpt".into(),
            );
        }
        let texts = self.hard.values().chain(self.soft.values()).filter_map(|value| match value {
            Value::Text(text) => Some(text),
            _ => None,
        });
        let names =
            self.parallel.iter().map(|pe| &pe.name).chain(self.checkpoint.iter().map(|ckpt| &ckpt.name));
        list_fault("resource requests", self.hard.keys().chain(self.soft.keys()))
            .or_else(|| list_fault("resource requests", texts))
            .or_else(|| list_fault("resource requests", &self.per_host))
            .or_else(|| {
                list_fault("queues", self.queues.iter().chain(&self.soft_queues).chain(&self.master_queues))
            })
            .or_else(|| list_fault("names", names.chain(&self.project)))
            .or_else(|| list_fault("names", self.qos.iter().chain(&self.reservation)))
            .or_else(|| self.gpus.as_ref()?.fault())
            .or_else(|| self.hosts?.fault())
            .or_else(|| self.cores.fault())
            .or_else(|| list_fault("required hosts", &self.required_hosts))
            .or_else(|| self.components_fault())
    }
}

/// What a job waits for before it competes for resources.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Waits {
    /// `-hold_jid`.
    #[serde(skip_serializing_if = "is_default")]
    pub jobs: Vec<JobId>,
    /// `-hold_jid_ad`: arrays whose tasks hold the tasks of the same numbers.
    #[serde(skip_serializing_if = "is_default")]
    pub arrays: Vec<JobId>,
    /// `-a`, in milliseconds since 1970.
    #[serde(skip_serializing_if = "is_default")]
    pub until_ms: Option<i64>,
    /// Slurm's `--dependency` and PBS's `depend`.
    #[serde(skip_serializing_if = "is_default")]
    pub conditions: Conditions,
}

impl Waits {
    /// Describes a limit that it exceeds.
    pub fn fault(&self) -> Option<String> {
        (self.jobs.len() + self.arrays.len() + self.conditions.list.len() > DEPENDENCIES_MAX)
            .then(|| format!("a job may wait for at most {DEPENDENCIES_MAX} jobs"))
            .or_else(|| self.conditions.fault())
    }
}

/// A job's mail options, context variables, and options that are only shown. They do not affect its scheduling.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Notes {
    /// `-m`: letters of `beas`. Slurm's `FAIL` is `f`, `TIME_LIMIT` is `t`, and `TIME_LIMIT_50` to `TIME_LIMIT_90` are their first digit.
    #[serde(skip_serializing_if = "is_default")]
    pub mail_at: String,
    /// `-M`. Empty means the owner.
    #[serde(skip_serializing_if = "is_default")]
    pub mail_to: Vec<String>,
    /// `-ac`.
    #[serde(skip_serializing_if = "is_default")]
    pub context: BTreeMap<String, String>,
    /// `-js`.
    #[serde(skip_serializing_if = "is_default")]
    pub job_share: u32,
    /// `-R y` was given. A job without it gets a reservation too.
    #[serde(skip_serializing_if = "is_default")]
    pub reserve: bool,
}

impl Notes {
    /// Describes a bad mail address, or a limit that it exceeds.
    pub fn fault(&self) -> Option<String> {
        let bad = self.mail_to.iter().find(|address| !is_mail_address(address));
        bad.map(|address| format!("{address:?} is not a mail address"))
            .or_else(|| list_fault("mail addresses", &self.mail_to))
            .or_else(|| list_fault("mail options", [&self.mail_at]))
            .or_else(|| list_fault("context variables", self.context.keys()))
            .or_else(|| list_fault("context variables", self.context.values()))
    }
}

/// What `qalter` has changed about how a job is started. The submission file itself never changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Overrides {
    /// `-cwd` or `-wd`.
    pub cwd: Option<String>,
    /// `-i`.
    pub stdin: Option<String>,
    /// `-o`.
    pub stdout: Option<String>,
    /// `-e`.
    pub stderr: Option<String>,
    /// `-j`.
    pub join: Option<bool>,
    /// `-S`.
    pub interpreter: Option<String>,
    /// `-notify`.
    pub notify: Option<bool>,
    /// Variables that are added or replaced.
    pub environment: BTreeMap<String, String>,
    /// `environment` replaces all variables of the submission.
    #[serde(skip_serializing_if = "is_default")]
    pub is_whole_environment: bool,
    /// The master has moved `environment` into a private file.
    #[serde(skip_serializing_if = "is_default")]
    pub has_stored_environment: bool,
}

impl Overrides {
    /// Adds later changes, which win. If those have variables, the stored ones must have been loaded.
    pub fn add(&mut self, later: &Overrides) {
        let Overrides {
            cwd,
            stdin,
            stdout,
            stderr,
            join,
            interpreter,
            notify,
            mut environment,
            is_whole_environment,
            has_stored_environment,
        } = std::mem::take(self);
        let later = later.clone();
        environment.retain(|_, _| !later.is_whole_environment);
        environment.extend(later.environment);
        *self = Overrides {
            cwd: later.cwd.or(cwd),
            stdin: later.stdin.or(stdin),
            stdout: later.stdout.or(stdout),
            stderr: later.stderr.or(stderr),
            join: later.join.or(join),
            interpreter: later.interpreter.or(interpreter),
            notify: later.notify.or(notify),
            environment,
            is_whole_environment: is_whole_environment || later.is_whole_environment,
            has_stored_environment,
        };
    }

    /// Describes a limit that it exceeds.
    pub fn fault(&self) -> Option<String> {
        let paths = [&self.cwd, &self.stdin, &self.stdout, &self.stderr, &self.interpreter];
        list_fault("changed paths", paths.into_iter().flatten())
            .or_else(|| list_fault("changed variables", self.environment.keys()))
            .or_else(|| list_fault("changed variables", self.environment.values()))
    }
}

/// The longest job name, in bytes. Nextflow's names have up to 256 characters.
pub(crate) const NAME_MAX: usize = 512;

pub(crate) fn is_forbidden_in_name(char: char) -> bool {
    char.is_control() || "/:@\\*?'\"".contains(char)
}

/// Why a job cannot have this name.
pub fn name_fault(name: &str) -> Option<String> {
    if name.is_empty() || name.len() > NAME_MAX {
        return Some(format!("a job name must have 1 to {NAME_MAX} bytes"));
    }
    if name.starts_with(|char: char| char.is_ascii_digit())
        && name.bytes().all(|b| b"0123456789.-".contains(&b))
    {
        return Some(format!("\"{name}\" is not a valid object name (it would be read as a job number)"));
    }
    let bad = name.chars().find(|char| is_forbidden_in_name(*char));
    bad.map(|char| {
        let char = if char.is_control() { char.escape_debug().to_string() } else { char.to_string() };
        format!("denied: \"{char}\" is not allowed in the job name \"{}\"", name.escape_debug())
    })
}
