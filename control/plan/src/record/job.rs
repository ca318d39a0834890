//! The state of a job and its runs, as the records leave it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Exit, NewJob, Verdict, failed};
use crate::allocation::{Allocation, Delivery, Order, Suspension};
use crate::dependency::{Outcome, all_places};
use crate::ids::{JobId, TaskId};
use crate::ranges::Ranges;
use crate::request::is_default;
use crate::slurm::{Amendments, State};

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
    /// See [`Record::Recalled`](super::Record::Recalled).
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
    /// See [`Record::Preempted`](super::Record::Preempted).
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
        let is_preempted = exit.is_preempted();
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
            // An old record does not name the limit.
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
    /// See [`Record::Reserved`](super::Record::Reserved).
    #[serde(default, skip_serializing_if = "is_default")]
    pub reserved: bool,
    /// The waiting tasks for which runs were [preempted](super::Record::Preempted).
    #[serde(default, skip_serializing_if = "is_default")]
    pub preemptions: u32,
    /// For a task that is queued again after its end.
    #[serde(default, skip_serializing_if = "is_default")]
    pub past_runs: PastRuns,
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
    /// See [`Job::past_runs`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub past_runs: PastRuns,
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

/// What a job remembers of the runs of the tasks that are over.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PastRuns {
    /// The highest number of a run, less one.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) reruns: u32,
    /// The tasks that have run more than once, with their restarts.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) restarts: BTreeMap<TaskId, u32>,
}

impl PastRuns {
    /// Notes a task that is over, with the number of its last run and of the runs that were returned.
    pub(crate) fn note(&mut self, task: TaskId, last: u32, returns: u32) {
        self.reruns = self.reruns.max(last.saturating_sub(1));
        self.restarts
            .extend(Some((task, last.saturating_sub(returns + 1))).filter(|(_, restarts)| *restarts > 0));
    }
}
