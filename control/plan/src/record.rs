//! The stored description of a job, and the journal records that change the queue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::allocation::{Allocation, Delivery, Order, Suspension, Switch};
use crate::config::ARRAY_TASKS_MAX;
use crate::dependency::{Outcome, all_places};
use crate::ids::{JobId, RunKey, TaskId, TaskRange};
use crate::ranges::Ranges;
use crate::request::{Notes, Overrides, Request, Waits, is_default, name_fault};
use crate::slurm::{Amendments, NO_ACCOUNT, Signal, SlurmJob, State};

/// What the queue knows of a job from its submission on. Script, arguments and environment stay in the submission
/// file; this is what is read to list ten thousand of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewJob {
    /// Number.
    pub id: JobId,
    /// Name.
    pub name: String,
    /// The submission file's owner.
    pub owner: String,
    /// The owner's uid. All permission checks use it.
    pub uid: u32,
    /// His primary group.
    pub group: String,
    /// When it was submitted, ms since 1970 by the submitter's clock.
    pub submitted_ms: i64,
    /// Tasks; `None` for a job that isn't an array.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub array: Option<TaskRange>,
    /// The places in `array` that have no task, as in Slurm's `--array=1,5,9-12`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub omitted: Ranges,
    /// Most tasks at once; 0 = no limit.
    #[serde(default, skip_serializing_if = "is_default")]
    pub task_limit: u32,
    /// -1023..=1024, the higher the sooner.
    #[serde(default)]
    pub priority: i32,
    /// Whether it is run again when a run of it was lost; `None`: as its queue says.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rerun: Option<bool>,
    /// Submitted in user hold.
    #[serde(default)]
    pub hold: bool,
    /// Accounting string.
    pub account: String,
    /// BLAKE3 of the submission file, hex: what is run is what was accepted.
    pub digest: String,
    /// A hold that only an operator can release.
    #[serde(default, skip_serializing_if = "is_default")]
    pub system_hold: bool,
    /// What it asks of the planner.
    #[serde(default, skip_serializing_if = "is_default")]
    pub request: Arc<Request>,
    /// What it waits for before it may start.
    #[serde(default, skip_serializing_if = "is_default")]
    pub waits: Waits,
    /// Its mail options and context variables.
    #[serde(default, skip_serializing_if = "is_default")]
    pub notes: Notes,
    /// The changes by `qalter` to how it is started.
    #[serde(default, skip_serializing_if = "is_default")]
    pub overrides: Option<Box<Overrides>>,
    /// Set for a job of `sbatch`, `srun` or `salloc`, which then follows Slurm's rules.
    #[serde(default, skip_serializing_if = "is_default")]
    pub slurm: Option<Box<SlurmJob>>,
    /// See [`NewJob::raw_id`]. Only the master sets it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub first_task_number: Option<u64>,
    /// Its script has lines of Slurm or PBS, so its exit status has no meaning for the queue. Format 4 lacks it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_dialect: bool,
}

/// The most gaps in the list of an array's tasks.
const GAPS_MAX: usize = 1_024;

impl NewJob {
    /// The tasks, also of a job that isn't an array.
    #[must_use]
    pub fn tasks(&self) -> TaskRange {
        self.array.unwrap_or(TaskRange::SINGLE)
    }

    /// The number of its tasks.
    pub fn task_count(&self) -> u64 {
        self.tasks().count() - self.omitted.len()
    }

    /// Its name for Slurm's commands, which may hold any character.
    pub fn full_name(&self) -> &str {
        self.slurm.as_ref().map_or(&self.name, |slurm| slurm.full_name(&self.name))
    }

    /// Its account for Slurm's commands: its project, or else its account string.
    pub fn slurm_account(&self) -> Option<&str> {
        self.request.project.as_deref().or((self.account != NO_ACCOUNT).then_some(self.account.as_str()))
    }

    /// Whether it was accepted under a bare uid, and the user database has not named its owner since.
    pub fn is_nameless(&self) -> bool {
        self.owner.parse() == Ok(self.uid)
    }

    /// Whether it has a user hold or a system hold.
    pub fn is_held(&self) -> bool {
        self.hold || self.system_hold
    }

    /// What is wrong with it in any cluster.
    pub fn fault(&self) -> Option<String> {
        if let Some(array) = &self.array {
            if TaskRange::new(array.first, array.last, array.step).as_ref() != Some(array) {
                return Some(format!("{array} isn't a range of tasks"));
            }
            if array.last.max(array.step) > i32::MAX.cast_unsigned().into() || array.count() > ARRAY_TASKS_MAX
            {
                return Some(format!("an array job may have {ARRAY_TASKS_MAX} tasks"));
            }
        }
        let is_inside = |(first, last): (u64, u64)| first > 0 && last < self.tasks().count() - 1;
        if !self.omitted.intervals().all(is_inside) || self.omitted.intervals().count() > GAPS_MAX {
            return Some(format!(
                "a list of tasks may have {GAPS_MAX} gaps between its first task and its last"
            ));
        }
        if !(-1023..=1024).contains(&self.priority) {
            return Some("the priority must be from -1023 to 1024".into());
        }
        if !(1..=255).contains(&self.account.len())
            || self.account.chars().any(|c| c == ':' || c.is_control())
        {
            return Some("the account must have 1 to 255 bytes and no colon".into());
        }
        name_fault(&self.name)
            .or_else(|| self.request.fault())
            .or_else(|| self.waits.fault())
            .or_else(|| self.notes.fault())
            .or_else(|| self.overrides.as_ref()?.fault())
            .or_else(|| self.slurm.as_ref()?.fault())
    }
}

/// What the kernel counted for a run. Names and units are those of the accounting file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Usage {
    /// User CPU time in seconds.
    pub utime_s: f64,
    /// System CPU time in seconds.
    pub stime_s: f64,
    /// Largest resident set of any one process, in KiB.
    pub maxrss_kib: i64,
    /// Page faults without I/O.
    pub minflt: i64,
    /// Page faults with I/O.
    pub majflt: i64,
    /// Blocks read.
    pub inblock: i64,
    /// Blocks written.
    pub oublock: i64,
    /// Voluntary context switches.
    pub nvcsw: i64,
    /// Involuntary context switches.
    pub nivcsw: i64,
    /// Peak memory of all processes together, in bytes. Release 0.2.0 knew it only for a job with a limit.
    #[serde(default, skip_serializing_if = "is_default")]
    pub peak_bytes: u64,
    /// The mean memory in GiB, multiplied by the CPU time in seconds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub memory_gib_s: f64,
    /// The bytes that its processes have read and written, on files, pipes and sockets.
    #[serde(default, skip_serializing_if = "is_default")]
    pub io_bytes: u64,
}

impl Usage {
    /// Adds what the run used on another host.
    pub fn add(&mut self, other: &Usage) {
        self.utime_s += other.utime_s;
        self.stime_s += other.stime_s;
        self.maxrss_kib = self.maxrss_kib.max(other.maxrss_kib);
        self.minflt += other.minflt;
        self.majflt += other.majflt;
        self.inblock += other.inblock;
        self.oublock += other.oublock;
        self.nvcsw += other.nvcsw;
        self.nivcsw += other.nivcsw;
        self.peak_bytes += other.peak_bytes;
        self.memory_gib_s += other.memory_gib_s;
        self.io_bytes += other.io_bytes;
    }
}

/// How a run ended, as its supervisor saw it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Exit {
    /// When the job's process was started, ms since 1970; `None`: it never was.
    pub started_ms: Option<i64>,
    /// When it was over, ms since 1970.
    pub ended_ms: i64,
    /// Grid Engine's code for what went wrong around the job, 0 for nothing (see `failed`).
    pub failed: u32,
    /// Exit status, or 128 + signal.
    pub exit_status: i32,
    /// Why, in words, when `failed` isn't 0.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The shepherd died without an exit record, so the job's outcome is unknown.
    #[serde(default)]
    pub lost: bool,
    /// Nothing of the job was executed, and not for a fault of its own: the mount was away when it was about to begin. It is to
    /// run again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unbegun: bool,
    /// What it used.
    #[serde(default)]
    pub usage: Usage,
}

/// Comes before the name of a limit in [`Exit::reason`].
const EXCEEDED: &str = "it exceeded its limit ";

impl Exit {
    /// The reason for a run that the shutdown of its host has ended.
    pub const SHUT_DOWN: &str = "its host was shut down";

    /// Begins the reason for a run that has made room for another job.
    pub const PREEMPTED: &str = "it was preempted by job ";

    /// The reason for a run that a limit has ended. `amount` has its unit.
    pub fn exceeded(limit: &str, amount: &str) -> String {
        format!("{EXCEEDED}{limit} of {amount}")
    }

    /// The limit that has ended the run, such as `h_rt`.
    pub fn limit(&self) -> Option<&'static str> {
        let name = self.reason.split_once(EXCEEDED)?.1.split(' ').next()?;
        crate::config::resources::builtin(name).map(|limit| limit.name)
    }

    /// The end of an offered run that goes back to the queue as if it had never been planned.
    #[must_use]
    pub fn returned(ended_ms: i64) -> Exit {
        Exit { ended_ms, unbegun: true, ..Exit::default() }
    }

    /// Whether it is such an end.
    pub fn is_returned(&self) -> bool {
        self.unbegun && self.failed == 0
    }

    /// The end of a run whose outcome is unknown.
    #[must_use]
    pub fn lost(started_ms: Option<i64>, ended_ms: i64, reason: String) -> Exit {
        Exit {
            started_ms,
            ended_ms,
            failed: failed::NO_STATUS,
            exit_status: 255,
            reason,
            lost: true,
            ..Exit::default()
        }
    }
}

/// From this run of a task on, one more that found the mount away puts it in error: then something else is wrong, and trying
/// for ever would hide it.
pub(crate) const UNBEGUN_RUNS_MAX: u32 = 100;

/// Values of [`Exit::failed`] and of the accounting's `failed` field.
pub mod failed {
    /// The agent couldn't begin.
    pub const BEFORE_JOB: u32 = 1;
    /// The prolog or the parallel environment's start command failed.
    pub const PROLOG: u32 = 8;
    /// The epilog or the parallel environment's stop command failed.
    pub const EPILOG: u32 = 15;
    /// The supervisor ended without an exit status.
    pub const NO_STATUS: u32 = 19;
    /// It was ended so that it goes on from its checkpoint.
    pub const MIGRATING: u32 = 24;
    /// Exit status 99, or `qmod -rj`: run again.
    pub const RESCHEDULE: u32 = 25;
    /// An output or input file can't be opened.
    pub const OUTPUT: u32 = 26;
    /// The interpreter or program can't be executed.
    pub const SHELL: u32 = 27;
    /// The working directory can't be entered.
    pub const CHDIR: u32 = 28;
    /// Exit status 100: the job asks for its error state.
    pub const APPLICATION: u32 = 30;
    /// It was killed at its limit of time or memory.
    pub const LIMIT: u32 = 37;
    /// Killed by a signal after it had begun.
    pub const SIGNALLED: u32 = 100;
}

/// What follows from the end of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The task is done.
    Done,
    /// The task was deleted.
    Deleted,
    /// The task runs again.
    Requeued,
    /// The task waits in error state until it is cleared.
    Error(String),
    /// The outcome is unknown and the task must not run twice, so it is over.
    Lost,
}

/// The accounting line of a run and its place, so that writing it again changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    /// Inode of the accounting file.
    pub ino: u64,
    /// Offset of the line in it.
    pub offset: u64,
    /// The line with its newline.
    pub line: String,
}

/// One change of the queue, as journaled. Applied in the same order to the same queue it gives the same queue, on
/// every machine and in every release that reads it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Record {
    /// A submission was accepted.
    Submitted(NewJob),
    /// `qalter` or an operator's hold has changed a job.
    Altered(NewJob),
    /// A job number was claimed and never submitted. It now counts as used.
    Abandoned {
        /// The number.
        job: JobId,
    },
    /// Resources are reserved for a job. It keeps its turn until it starts, however the tickets change.
    Reserved {
        /// The job.
        job: JobId,
    },
    /// A run was given to its hosts.
    Dispatched {
        /// The run.
        key: RunKey,
        /// The first host.
        host: String,
        /// What the planner has granted.
        #[serde(default)]
        allocation: Allocation,
        /// When, ms since 1970.
        at_ms: i64,
        /// How it gets there.
        #[serde(default, skip_serializing_if = "is_default")]
        delivery: Delivery,
    },
    /// The host says that the run began.
    Started {
        /// The run.
        key: RunKey,
        /// When, ms since 1970 by the host's clock.
        at_ms: i64,
    },
    /// The run is over on one host, and not yet on all.
    EndedOn {
        /// The run.
        key: RunKey,
        /// The host that has reported.
        host: String,
        /// How it ended there.
        exit: Exit,
    },
    /// The run is over.
    Ended {
        /// The run.
        key: RunKey,
        /// How.
        exit: Exit,
        /// What follows.
        verdict: Verdict,
        /// Its accounting line; `None` for a run that never began.
        ledger: Option<Ledger>,
        /// The half-life of past usage at the time; 0 if the run is not charged.
        #[serde(default)]
        half_life_s: u64,
    },
    /// `qmod -sj` or `qmod -usj`.
    SuspensionAsked {
        /// The runs.
        keys: Vec<RunKey>,
        /// Whether to suspend or to resume.
        on: bool,
        /// Whether an operator has asked.
        by_operator: bool,
    },
    /// The run's hosts are to stop it, or to let it go on.
    Suspended {
        /// The run.
        key: RunKey,
        /// Why it is stopped; `None` resumes it.
        cause: Option<Suspension>,
    },
    /// The runs are to end and be queued again.
    Evicted {
        /// The runs.
        keys: Vec<RunKey>,
    },
    /// Runs have to make room for one task of a job, which goes first until it starts. It needs cluster version 5.
    Preempted {
        /// The job.
        by: JobId,
        /// The runs, which are evicted.
        victims: Vec<Victim>,
    },
    /// The state of a queue has changed, on one host or on all.
    Switched {
        /// The cluster queue.
        queue: String,
        /// One of its hosts; `None` means all.
        host: Option<String>,
        /// The change.
        switch: Switch,
    },
    /// An authorized user has deleted a job or some of its tasks.
    Deleted {
        /// The job.
        job: JobId,
        /// Task numbers; `None` for all.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tasks: Option<Ranges>,
        /// That user's name.
        by: String,
        /// Drop running tasks at once without waiting for the host.
        force: bool,
        /// When, ms since 1970.
        at_ms: i64,
        /// For a Slurm job: that user's uid.
        #[serde(default, skip_serializing_if = "is_default")]
        uid: Option<u32>,
        /// For a Slurm job: the accounting line of the tasks that end without the end of a run.
        #[serde(default, skip_serializing_if = "is_default")]
        ledger: Option<Ledger>,
    },
    /// The user hold was set or taken away.
    Held {
        /// The job.
        job: JobId,
        /// Set?
        hold: bool,
        /// `None`: all.
        #[serde(default, skip_serializing_if = "is_default")]
        tasks: Option<Ranges>,
    },
    /// The error state of tasks was cleared.
    Cleared {
        /// The job.
        job: JobId,
        /// Task numbers; `None` for all.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tasks: Option<Ranges>,
    },
    /// A host has sent no heartbeat for `host_timeout`, or has resumed its heartbeats.
    HostState {
        /// The host.
        host: String,
        /// Whether it is down.
        down: bool,
    },
    /// The user database has named the owner of a job that was accepted under a bare uid.
    OwnerNamed {
        /// The job.
        job: JobId,
        /// The user's name.
        owner: String,
        /// The user's primary group.
        group: String,
    },
    /// A host has taken offered runs, and may begin them.
    Taken {
        /// The runs.
        keys: Vec<RunKey>,
        /// The host.
        host: String,
    },
    /// A run that was offered ahead holds its resources now.
    Promoted {
        /// The run.
        key: RunKey,
    },
    /// The offers of these runs are revoked, unless their host has taken them meanwhile.
    Recalled {
        /// The runs.
        keys: Vec<RunKey>,
    },
    /// `scancel --signal`.
    Signalled {
        /// The runs.
        keys: Vec<RunKey>,
        /// What they get.
        signal: Signal,
    },
    /// Runs have a new limit of wall-clock time.
    TimeLimited {
        /// The runs.
        keys: Vec<RunKey>,
        /// From their start; 0 means no limit.
        limit_s: u64,
    },
}

/// A run that is preempted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Victim {
    /// The run.
    pub key: RunKey,
    /// The grace time of its QOS.
    pub grace_s: u64,
}

impl Record {
    /// Its accounting line, and the job that the line is about.
    pub fn ledger(&self) -> Option<(JobId, &Ledger)> {
        match self {
            Record::Ended { key: RunKey { job, .. }, ledger, .. } | Record::Deleted { job, ledger, .. } => {
                Some((*job, ledger.as_ref()?))
            }
            _ => None,
        }
    }
}

/// Where a run is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Given to the host, not begun as far as we know.
    Transferring,
    /// Begun.
    Running,
}

/// A run that isn't over.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// 1 for the first run of this task.
    pub run: u32,
    /// Its first host.
    pub host: String,
    /// How far.
    pub phase: Phase,
    /// When it got there, ms since 1970.
    pub since_ms: i64,
    /// Its deletion has been requested.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleting: bool,
    /// What the planner has granted.
    #[serde(default)]
    pub allocation: Allocation,
    /// It is to end and be queued again.
    #[serde(default, skip_serializing_if = "is_default")]
    pub evicting: bool,
    /// `qmod -sj` is in force.
    #[serde(default, skip_serializing_if = "is_default")]
    pub suspension_asked: bool,
    /// Then only an operator can resume it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub suspended_by_operator: bool,
    /// Why its hosts are ordered to keep it stopped.
    #[serde(default, skip_serializing_if = "is_default")]
    pub suspension: Option<Suspension>,
    /// The hosts on which it is over, in the order of their reports.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ended_on: Vec<(String, Exit)>,
    /// How it gets to its hosts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub delivery: Delivery,
    /// The hosts that have taken its offer.
    #[serde(default, skip_serializing_if = "is_default")]
    pub taken_by: BTreeSet<String>,
    /// See [`Record::Recalled`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub recalled: bool,
    /// How many earlier runs of its task were [returned](Exit::returned).
    #[serde(default, skip_serializing_if = "is_default")]
    pub returns: u32,
    /// The uid that has deleted the run of a Slurm job.
    #[serde(default, skip_serializing_if = "is_default")]
    pub deleted_by: Option<u32>,
    /// Its signals, and a new time limit.
    #[serde(default, skip_serializing_if = "is_default")]
    pub amendments: Amendments,
    /// See [`Record::Preempted`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub preempted_by: Option<JobId>,
}

impl Run {
    /// Whether it was offered ahead, and holds no resources.
    pub fn is_ahead(&self) -> bool {
        self.delivery == Delivery::Ahead
    }

    /// The earlier runs of its task that its user knows of.
    pub fn restarts(&self) -> u32 {
        self.run.saturating_sub(1 + self.returns)
    }

    /// The hosts on which it is not over.
    pub fn hosts(&self) -> impl Iterator<Item = &str> {
        let hosts = self.allocation.shares.iter().map(|share| share.host.as_str());
        hosts.filter(|host| self.ended_on.iter().all(|(ended, _)| ended != host))
    }

    /// Whether it has slots on a host.
    pub fn is_on(&self, host: &str) -> bool {
        self.hosts().any(|own| own == host)
    }

    /// Whether it is being killed. Its end on one host ends it on all.
    pub(crate) fn is_doomed(&self) -> bool {
        self.deleting || !self.ended_on.is_empty()
    }

    /// Whether an order is in force on one of its hosts.
    pub fn has_order(&self, order: Order, host: &str) -> bool {
        match order {
            Order::Kill => self.is_doomed(),
            Order::Evict => self.evicting && host == self.host,
            Order::Suspend => self.suspension.is_some(),
        }
    }
}

/// How a task ended, for those that didn't end well.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskEnd {
    /// Exit status, or 128 + signal.
    pub exit_status: i32,
    /// Grid Engine's `failed` code.
    pub failed: u32,
    /// What followed.
    pub verdict: Verdict,
    /// The limit that has ended it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub limit: Option<String>,
    /// It has made room for another job.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_preempted: bool,
}

impl TaskEnd {
    /// What is remembered of the end of a run.
    pub fn new(exit: &Exit, verdict: &Verdict) -> TaskEnd {
        let limit = exit.limit().map(str::to_owned);
        let is_preempted = exit.reason.starts_with(Exit::PREEMPTED);
        TaskEnd {
            exit_status: exit.exit_status,
            failed: exit.failed,
            verdict: verdict.clone(),
            limit,
            is_preempted,
        }
    }
}

impl State {
    /// Slurm's name for the end of a task. Only [`State::Completed`] is a success for a dependency.
    pub fn of_end(end: &TaskEnd) -> State {
        match (&end.verdict, &end.limit) {
            _ if end.is_preempted => State::Preempted,
            (Verdict::Deleted, _) => State::Cancelled,
            _ if end.failed == failed::NO_STATUS => State::NodeFail,
            (Verdict::Requeued, _) => State::Requeued,
            (_, Some(limit)) => State::at_limit(limit),
            // Release 0.2.0 did not name the limit.
            _ if end.failed == failed::LIMIT => State::Timeout,
            _ if end.exit_status == 0 && matches!(end.failed, 0 | failed::EPILOG) => State::Completed,
            _ => State::Failed,
        }
    }
}

/// A job that isn't over.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Job {
    /// What was submitted; `hold` is the current one.
    pub new: NewJob,
    /// Tasks that wait, by their place in the array counted from 0.
    pub waiting: Ranges,
    /// The places of the tasks that have a user hold of their own.
    #[serde(default, skip_serializing_if = "is_default")]
    pub held: Ranges,
    /// Tasks that run.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub runs: BTreeMap<TaskId, Run>,
    /// Tasks in error state and why.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub errors: BTreeMap<TaskId, String>,
    /// For tasks that have run and may run again: number of their last run.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub attempts: BTreeMap<TaskId, u32>,
    /// For the same tasks: how many of their runs were [returned](Exit::returned).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub returns: BTreeMap<TaskId, u32>,
    /// The number of tasks that have ended, with any result, and of those that are omitted.
    #[serde(default)]
    pub over: u64,
    /// The first `BAD_ENDS_MAX` tasks that didn't end with status 0.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub bad_ends: BTreeMap<TaskId, TaskEnd>,
    /// The places of the tasks that have not succeeded, and for which `bad_ends` had no space.
    #[serde(default, skip_serializing_if = "is_default")]
    pub more_failed: Ranges,
    /// See [`Record::Reserved`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub reserved: bool,
    /// The waiting tasks for which runs were [preempted](Record::Preempted).
    #[serde(default, skip_serializing_if = "is_default")]
    pub preemptions: u32,
}

/// How many bad ends of one job are remembered.
pub const BAD_ENDS_MAX: usize = 1_000;

/// A job that is over, remembered for a while.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finished {
    /// What was submitted.
    pub new: NewJob,
    /// When the last task was over, ms since 1970.
    pub ended_ms: i64,
    /// Tasks that didn't end with status 0 (the first `BAD_ENDS_MAX`).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub bad_ends: BTreeMap<TaskId, TaskEnd>,
    /// See [`Job::more_failed`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub more_failed: Ranges,
}

/// The outcome of a job if none of its tasks were left.
fn outcome(new: &NewJob, bad_ends: &BTreeMap<TaskId, TaskEnd>, more_failed: &Ranges) -> Outcome {
    let bad = bad_ends.iter().filter(|(_, end)| State::of_end(end) != State::Completed);
    let mut failed: Ranges = bad.filter_map(|(task, _)| new.tasks().index(*task)).collect();
    failed.unite(more_failed);
    let mut succeeded = all_places(new.array);
    succeeded.subtract(&new.omitted);
    succeeded.subtract(&failed);
    Outcome { array: new.array, succeeded, failed }
}

impl Finished {
    /// How its tasks have ended.
    pub fn outcome(&self) -> Outcome {
        outcome(&self.new, &self.bad_ends, &self.more_failed)
    }
}

impl Job {
    /// How its tasks have ended so far.
    pub(crate) fn outcome(&self) -> Outcome {
        let mut outcome = outcome(&self.new, &self.bad_ends, &self.more_failed);
        outcome.succeeded.subtract(&self.waiting);
        for place in
            self.runs.keys().chain(self.errors.keys()).filter_map(|task| self.new.tasks().index(*task))
        {
            outcome.succeeded.remove(place);
        }
        outcome
    }

    /// Whether one of its tasks has succeeded. `None` until that task is over.
    pub(crate) fn has_succeeded(&self, task: TaskId) -> Option<bool> {
        let place = self.new.tasks().index(task).filter(|place| !self.new.omitted.contains(*place));
        let Some(place) = place else { return Some(false) };
        let is_left =
            self.waiting.contains(place) || self.runs.contains_key(&task) || self.errors.contains_key(&task);
        let is_good = self.bad_ends.get(&task).is_none_or(|end| State::of_end(end) == State::Completed);
        (!is_left).then_some(is_good && !self.more_failed.contains(place))
    }
}
