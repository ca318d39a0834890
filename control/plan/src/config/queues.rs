//! `config/queues.toml`: queues, parallel environments and checkpointing environments.

use std::collections::BTreeMap;
use std::time::Duration;

use files::text_file::duration;
use nix::sys::signal::Signal;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use super::SLOTS_MAX;
use super::overrides::Override;
use super::reservations::Booking;
use super::resources::{Value, whole};
use super::thresholds::Thresholds;

/// The file's name in `config/`.
pub const FILE: &str = "queues.toml";

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct QueuesFile {
    pub queue: Vec<QueueConfig>,
    pub parallel_environment: Vec<ParallelEnvironment>,
    pub checkpoint: Vec<Checkpoint>,
    pub reservation: Vec<Booking>,
}

/// How the interpreter of a script is found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize, Default)]
#[serde(rename_all = "snake_case")]
pub enum ShellStartMode {
    /// `-S`, or else the queue's shell. The `#!` line is ignored.
    #[default]
    PosixCompliant,
    /// `-S`, or else the `#!` line, or else the queue's shell.
    UnixBehavior,
}

/// Whether a queue takes jobs before `qmod` has enabled or disabled it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Default)]
#[serde(rename_all = "snake_case")]
pub enum InitialState {
    /// It takes jobs.
    #[default]
    Enabled,
    /// It waits for `qmod -e`.
    Disabled,
}

/// One cluster queue. `docs/admin/queues.md` describes each key.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct QueueConfig {
    /// Its name, such as `all.q`.
    pub name: String,
    /// Host names, patterns and `@groups`.
    pub hosts: Vec<String>,
    /// Slots on each host; 0 means the host's own number.
    pub slots: u32,
    /// Other numbers for some hosts or `@groups`.
    pub host_slots: BTreeMap<String, u32>,
    /// Queues with a lower number are filled first.
    pub seq_no: u32,
    /// Its state until `qmod` changes it.
    pub initial_state: InitialState,
    /// Whether it takes batch jobs that have neither `-pe` nor `-ckpt`.
    pub batch: bool,
    /// Whether it takes `qrsh` and `qlogin`.
    pub interactive: bool,
    /// The users who may disable and suspend it, beside the operators.
    pub owners: Vec<String>,
    /// The access lists that may use it. Empty means all users.
    pub user_lists: Vec<String>,
    /// The access lists that may not use it.
    pub xuser_lists: Vec<String>,
    /// The projects that may use it. Empty means all.
    pub projects: Vec<String>,
    /// The projects that may not use it.
    pub xprojects: Vec<String>,
    /// Names or patterns of its parallel environments.
    pub pe_list: Vec<String>,
    /// Names or patterns of its checkpointing environments.
    pub ckpt_list: Vec<String>,
    /// The most slots that one user may use in it. `None` and 0 mean no limit.
    pub max_slots_per_user: Option<u32>,
    /// Load average per core above which a host takes no jobs.
    pub load_threshold: Option<f64>,
    /// Load average per core above which its jobs are suspended or moved.
    pub suspend_threshold: Option<f64>,
    /// Further bounds beyond which a host takes no jobs.
    pub load_thresholds: Thresholds,
    /// Further bounds beyond which its jobs are suspended or moved.
    pub suspend_thresholds: Thresholds,
    /// The queues that yield to it.
    pub subordinates: Vec<Subordinate>,
    /// The most slots of a host in which its jobs and those of its subordinates run at a time.
    pub subordinate_slots: Option<u32>,
    /// Upper bounds of requests, which also apply to jobs without such a request.
    pub limits: BTreeMap<String, Value>,
    /// Its values of resources. That of a consumable or of memory is the amount that its jobs can take on each host.
    pub resources: BTreeMap<String, Value>,
    /// The default shell of its jobs.
    pub shell: String,
    /// Whether the first line of a script chooses its interpreter.
    pub shell_start_mode: ShellStartMode,
    /// The parent of each job's `TMPDIR`.
    pub tmpdir: String,
    /// Whether a job without `-r` runs again after its host is lost.
    pub rerun: bool,
    /// The nice value of its jobs.
    pub nice: i32,
    /// The time between a warning signal and the stop or kill that it announces.
    #[serde(deserialize_with = "duration::<0, _>")]
    pub notify: Duration,
    /// A command that runs before each job.
    pub prolog: Option<String>,
    /// A command that runs after each job.
    pub epilog: Option<String>,
    /// What differs on some hosts, by a name, a pattern or a `@group`.
    pub on: BTreeMap<String, Override>,
}

impl Default for QueueConfig {
    fn default() -> Self {
        let all = || vec!["*".to_owned()];
        QueueConfig {
            name: String::new(),
            hosts: all(),
            slots: 0,
            host_slots: BTreeMap::new(),
            seq_no: 0,
            initial_state: InitialState::Enabled,
            batch: true,
            interactive: true,
            owners: Vec::new(),
            user_lists: Vec::new(),
            xuser_lists: Vec::new(),
            projects: Vec::new(),
            xprojects: Vec::new(),
            pe_list: all(),
            ckpt_list: all(),
            max_slots_per_user: None,
            load_threshold: None,
            suspend_threshold: None,
            load_thresholds: Thresholds::default(),
            suspend_thresholds: Thresholds::default(),
            subordinates: Vec::new(),
            subordinate_slots: None,
            limits: BTreeMap::new(),
            resources: BTreeMap::new(),
            shell: "/bin/sh".into(),
            shell_start_mode: ShellStartMode::PosixCompliant,
            tmpdir: "/tmp".into(),
            rerun: false,
            nice: 0,
            notify: Duration::from_secs(60),
            prolog: None,
            epilog: None,
            on: BTreeMap::new(),
        }
    }
}

impl QueueConfig {
    /// Its `user_lists`, `xuser_lists`, `projects` and `xprojects`.
    pub fn access(&self) -> [&[String]; 4] {
        [&self.user_lists, &self.xuser_lists, &self.projects, &self.xprojects]
    }

    /// Checks the values that refer to nothing else.
    pub(super) fn check(&self) -> Result<(), String> {
        for (key, value) in [("shell", &self.shell), ("tmpdir", &self.tmpdir)] {
            if !value.starts_with('/') {
                return Err(format!("{key} = {value:?} must be an absolute path"));
            }
        }
        if let Some(slots) = self.host_slots.values().chain([&self.slots]).find(|slots| **slots > SLOTS_MAX) {
            return Err(format!("slots = {slots} is more than {SLOTS_MAX}"));
        }
        if self.subordinate_slots == Some(0) {
            return Err("subordinate_slots must be at least 1".into());
        }
        if !(-20..=19).contains(&self.nice) {
            return Err(format!("nice = {} is not between -20 and 19", self.nice));
        }
        let mut thresholds = self.load_threshold.iter().chain(&self.suspend_threshold);
        match thresholds.find(|load| !load.is_finite() || **load <= 0.0) {
            Some(load) => Err(format!("the threshold {load} must be above 0")),
            None => Ok(()),
        }
    }
}

/// Splits a prolog or a similar command of the form `USER@COMMAND`.
pub fn split_user(line: &str) -> Option<(&str, &str)> {
    line.split_once('@').filter(|(user, _)| files::names::plain_name(user))
}

/// `"QUEUE"` or `"QUEUE=N"`: a queue that yields its slots to the one that names it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Subordinate {
    /// The queue that yields.
    pub queue: String,
    /// All its jobs on a host are suspended once this many slots of the superior queue are busy there.
    pub threshold: Option<u32>,
}

impl TryFrom<String> for Subordinate {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let Some((queue, count)) = text.split_once('=') else {
            return Ok(Subordinate { queue: text, threshold: None });
        };
        let count = count.parse().ok().filter(|count| *count > 0);
        let count = count.ok_or_else(|| format!("{text:?} is neither QUEUE nor QUEUE=SLOTS"))?;
        Ok(Subordinate { queue: queue.to_owned(), threshold: Some(count) })
    }
}

/// How the slots of a parallel job are spread over hosts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Value")]
pub enum AllocationRule {
    /// All slots are on one host.
    #[default]
    OneHost,
    /// Each host is filled before the next is used.
    FillUp,
    /// The hosts give one slot each in turn.
    RoundRobin,
    /// Each host gives this many slots.
    PerHost(u32),
}

impl TryFrom<Value> for AllocationRule {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        match value.to_string().trim_start_matches('$') {
            "pe_slots" => Ok(AllocationRule::OneHost),
            "fill_up" => Ok(AllocationRule::FillUp),
            "round_robin" => Ok(AllocationRule::RoundRobin),
            other => whole(other)
                .and_then(|slots| u32::try_from(slots).ok().filter(|slots| (1..=SLOTS_MAX).contains(slots)))
                .map(AllocationRule::PerHost)
                .ok_or_else(|| {
                    format!("{value} is not $pe_slots, $fill_up, $round_robin or a number of slots")
                }),
        }
    }
}

/// A parallel environment.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ParallelEnvironment {
    /// The name that `qsub -pe` gives.
    pub name: String,
    pub(crate) allocation_rule: AllocationRule,
    /// The slots of all its jobs together.
    pub slots: Option<u32>,
    /// The access lists that may use it. Empty means all users.
    pub user_lists: Vec<String>,
    pub(crate) xuser_lists: Vec<String>,
    /// The command that runs before the job, on its first host.
    pub start: Option<String>,
    /// The command that runs after the job, on its first host.
    pub stop: Option<String>,
}

impl ParallelEnvironment {
    /// The built-in environment whose slots are on one host.
    pub const ONE_HOST: &str = "smp";
    /// The built-in environment that spans hosts.
    pub const SEVERAL_HOSTS: &str = "mpi";

    /// The two that a cluster has unless it defines them itself.
    pub(super) fn builtins() -> [ParallelEnvironment; 2] {
        [(Self::ONE_HOST, AllocationRule::OneHost), (Self::SEVERAL_HOSTS, AllocationRule::FillUp)].map(
            |(name, allocation_rule)| ParallelEnvironment {
                name: name.into(),
                allocation_rule,
                ..Self::default()
            },
        )
    }
}

/// A checkpointing environment: the signal or command that makes a job save its state.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Checkpoint {
    /// The name that `qsub -ckpt` gives.
    pub name: String,
    /// Sent to the job's process group. The default is `USR2`, unless there is a command.
    #[serde(deserialize_with = "signal")]
    pub signal: Option<i32>,
    /// Runs as the job's user.
    pub command: Option<String>,
    /// Becomes `SGE_CKPT_DIR`.
    pub directory: Option<String>,
    /// Seconds between periodic checkpoints; 0 means none.
    #[serde(rename = "interval", deserialize_with = "seconds")]
    pub interval_s: u64,
    /// Seconds that a job has to save its state and exit before it is killed and moved.
    #[serde(rename = "grace", deserialize_with = "seconds")]
    pub grace_s: u64,
}

impl Default for Checkpoint {
    fn default() -> Self {
        Checkpoint {
            name: String::new(),
            signal: None,
            command: None,
            directory: None,
            interval_s: 0,
            grace_s: 60,
        }
    }
}

fn seconds<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    duration::<0, D>(from).map(|time| time.as_secs())
}

fn signal<'de, D: Deserializer<'de>>(from: D) -> Result<Option<i32>, D::Error> {
    let name = Value::deserialize(from)?.to_string();
    let number = signal_number(&name).ok_or_else(|| D::Error::custom(format!("{name} is not a signal")))?;
    Ok(Some(number))
}

/// The number of a signal given as `USR1`, `SIGUSR1` or `10`.
pub fn signal_number(text: &str) -> Option<i32> {
    let name = format!("SIG{}", text.to_ascii_uppercase().trim_start_matches("SIG"));
    let signal = text.parse::<i32>().map_or_else(|_| name.parse::<Signal>(), Signal::try_from);
    signal.ok().map(|signal| signal as i32)
}
