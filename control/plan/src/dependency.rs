//! Dependencies on the start or the outcome of other jobs, as Slurm and PBS have them.
//!
//! The module `readiness` applies them to the queue, and has their tests.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::config::{ARRAY_TASKS_MAX, DEPENDENCIES_MAX, ENTRIES_MAX};
use crate::ids::{JobId, TaskId, TaskRange};
use crate::ranges::Ranges;

/// What a job waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// All tasks of the other job have started, or are over.
    After,
    /// They are over.
    Any,
    /// They have all succeeded.
    Ok,
    /// They are over, and at least one has not succeeded.
    NotOk,
    /// For each task, the task of the same number has succeeded. Without such a task it is [`Kind::Ok`].
    Corresponding,
}

impl Kind {
    /// Every kind.
    pub const ALL: [Kind; 5] = [Kind::After, Kind::Any, Kind::Ok, Kind::NotOk, Kind::Corresponding];

    /// As in `--dependency`.
    pub fn name(self) -> &'static str {
        match self {
            Kind::After => "after",
            Kind::Any => "afterany",
            Kind::Ok => "afterok",
            Kind::NotOk => "afternotok",
            Kind::Corresponding => "aftercorr",
        }
    }

    /// Whether it matters how the other job has ended.
    pub fn needs_outcome(self) -> bool {
        !matches!(self, Kind::After | Kind::Any)
    }
}

/// One job's dependency on another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependency {
    /// What it waits for.
    pub kind: Kind,
    /// The other job.
    pub job: JobId,
    /// The only task of that job which counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<TaskId>,
    /// Set once the other job is over: the places of the waiting job's tasks for which the dependency can never be met.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub barred: Option<Ranges>,
}

impl Dependency {
    /// A dependency on a whole job.
    pub fn on(kind: Kind, job: JobId) -> Dependency {
        Dependency { kind, job, task: None, barred: None }
    }

    /// Notes the outcome of the other job, which is over. `own` is the array of the waiting job.
    pub fn settle(&mut self, outcome: &Outcome, own: Option<TaskRange>) {
        let is_ok = self.task.map_or(outcome.failed.is_empty(), |task| {
            outcome
                .array
                .and_then(|array| array.index(task))
                .is_some_and(|place| outcome.succeeded.contains(place))
        });
        let mut barred = if self.is_met_by(is_ok) { Ranges::default() } else { all_places(own) };
        if let Some((theirs, own)) = self.arrays(outcome.array, own) {
            barred.subtract(&corresponding(&outcome.succeeded, theirs, own));
        }
        self.barred = Some(barred);
    }

    /// Whether the end of the other job, or of its one task, meets it.
    pub(crate) fn is_met_by(&self, is_success: bool) -> bool {
        !self.kind.needs_outcome() || is_success != (self.kind == Kind::NotOk)
    }

    /// Both arrays, if it holds task by task.
    pub(crate) fn arrays(
        &self,
        theirs: Option<TaskRange>,
        own: Option<TaskRange>,
    ) -> Option<(TaskRange, TaskRange)> {
        theirs.zip(own).filter(|_| self.kind == Kind::Corresponding && self.task.is_none())
    }
}

impl fmt::Display for Dependency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.kind.name(), self.job)?;
        self.task.map_or(Ok(()), |task| write!(f, "_{task}"))
    }
}

/// `--dependency`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Conditions {
    /// The dependencies on single jobs.
    pub list: Vec<Dependency>,
    /// It waits for its owner's jobs of the same name that are older or run. Its own tasks run one at a time.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub singleton: bool,
    /// One of them is enough.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub any_of: bool,
    /// The master deletes a task for which they can never be met. Otherwise that task goes on waiting.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cancels: bool,
}

impl Conditions {
    /// Whether there is nothing to wait for.
    pub fn is_empty(&self) -> bool {
        self.list.is_empty() && !self.singleton
    }

    /// The jobs whose outcome is not noted yet.
    pub(crate) fn unsettled(&self) -> impl Iterator<Item = JobId> + '_ {
        self.list.iter().filter(|dependency| dependency.barred.is_none()).map(|dependency| dependency.job)
    }

    /// Describes a limit that it exceeds. The caller checks the length of the list.
    pub(crate) fn fault(&self) -> Option<String> {
        let by_task = self.list.iter().filter(|dependency| dependency.kind == Kind::Corresponding).count();
        let noted = self.list.iter().filter_map(|dependency| dependency.barred.as_ref());
        let intervals: usize = noted.map(|barred| barred.intervals().count()).sum();
        (by_task > ENTRIES_MAX || intervals > DEPENDENCIES_MAX + ARRAY_TASKS_MAX as usize)
            .then(|| format!("a job may wait for at most {ENTRIES_MAX} jobs with aftercorr"))
    }
}

/// How the tasks of a job have ended so far, by their places in its array.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outcome {
    /// `None` for a job that is no array.
    pub array: Option<TaskRange>,
    /// The tasks that have completed.
    pub succeeded: Ranges,
    /// The tasks that have ended in any other way.
    pub failed: Ranges,
}

/// The state of a job's conditions, by the places of its tasks. A task in neither set has to wait.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Standing {
    /// The tasks that may start.
    pub met: Ranges,
    /// The tasks that never may.
    pub barred: Ranges,
}

/// The places of all tasks of a job.
pub(crate) fn all_places(array: Option<TaskRange>) -> Ranges {
    Ranges::from(vec![(0, array.map_or(0, |array| array.count() - 1))])
}

/// The places in `own` of the tasks that have the numbers of some places in `theirs`.
pub(crate) fn corresponding(places: &Ranges, theirs: TaskRange, own: TaskRange) -> Ranges {
    if !own.step.is_multiple_of(theirs.step) || !own.first.abs_diff(theirs.first).is_multiple_of(theirs.step)
    {
        return places.iter().filter_map(|place| own.index(theirs.task(place))).collect();
    }
    let spans =
        places.intervals().filter_map(|(first, last)| own.places(theirs.task(first).0, theirs.task(last).0));
    Ranges::from(spans.collect::<Vec<_>>())
}
