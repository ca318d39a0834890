//! Jobs as plain data, for the dashboard. A report has only what `sacct`, `scontrol` and `seff` show to every user.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use files::layout::Layout;
use files::users;
use plan::config::settings::InForce;
use plan::ids::plain_number;
use plan::slurm::State;
use plan::{JobId, Ranges};
use queue::accounting::Wanted;
use queue::rows::number_list;
use queue::view::View;

use super::JobRef;
use super::listing::forms::Units;
use super::listing::jobs::{JobRow, Listing, Selection, Stage};
use super::listing::steps::StepReader;
use crate::Failure;

pub use super::listing::efficiency::Efficiency;

/// The newest lines of the accounting in which [`job`] looks for ends.
pub const SEARCHED_LINES_MAX: usize = 50_000;
/// The newest lines of the accounting that [`ended`] reads.
pub const RECENT_LINES_MAX: usize = 1_000;
/// The most rows of a [`JobReport`]. The efficiency of each can cost the read of a file.
pub const ROWS_MAX: usize = 100;

/// A job, or one task of an array.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobName {
    job: u64,
    task: Option<u64>,
}

impl JobName {
    /// Reads `12` or `12.3`.
    #[must_use]
    pub fn parse(word: &str) -> Option<JobName> {
        match word.split_once('.') {
            Some((job, task)) => Some(JobName { job: plain_number(job)?, task: Some(task.parse().ok()?) }),
            None => Some(JobName { job: plain_number(word)?, task: None }),
        }
    }
}

impl fmt::Display for JobName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.job)?;
        self.task.map_or(Ok(()), |task| write!(f, ".{task}"))
    }
}

/// A job that is no array, one task, or several tasks in the same state.
#[derive(Debug, Clone)]
pub struct Task {
    /// The job's number.
    pub job: u64,
    /// Task numbers such as `1,5-9`. Empty unless the job is an array.
    pub tasks: String,
    /// The number of those tasks, or 1.
    pub count: u64,
    /// The job's name.
    pub name: String,
    /// Its owner.
    pub user: String,
    /// The owner's primary group.
    pub group: String,
    /// Its queue, or those that it waits for.
    pub queue: String,
    /// Where it runs or has run.
    pub hosts: Vec<String>,
    /// The slots on all hosts.
    pub slots: u32,
    /// Its state in words.
    pub state: &'static str,
    /// Whether that state is a failure.
    pub has_failed: bool,
    /// How it has ended, in words. Empty until then.
    pub ending: String,
    /// Seconds since 1970.
    pub submitted_s: i64,
    /// Seconds since 1970.
    pub started_s: Option<i64>,
    /// Seconds since 1970.
    pub ended_s: Option<i64>,
    /// From its submission until its start.
    pub waited_s: u64,
    /// Its run time.
    pub elapsed_s: u64,
    /// Its limit of run time.
    pub time_limit_s: Option<u64>,
    /// The path of its standard output. Empty for a job of `qsub`.
    pub output: String,
    /// Set by [`job`] for a task that has started.
    pub efficiency: Option<Efficiency>,
}

/// The tasks of one job.
#[derive(Debug, Clone)]
pub struct JobReport {
    /// The number of tasks in each state.
    pub counts: BTreeMap<&'static str, u64>,
    /// The failed tasks first, and then those that have not ended. Empty if the job was not found.
    pub tasks: Vec<Task>,
}

fn state_of(row: &JobRow<'_>) -> &'static str {
    let down = &row.listing.view.queue.down;
    match row.stage {
        _ if row.run.is_some_and(|run| run.hosts().any(|host| down.contains(host))) => "host is down",
        Stage::Pending if row.reason == "ErrorState" => "in error state",
        Stage::Pending if row.reason == "Dependency" => "waiting for another job",
        Stage::Pending if row.reason.starts_with("JobHeld") || row.reason.starts_with("Dependency") => "held",
        Stage::Pending => "waiting",
        Stage::Running => "running",
        Stage::Suspended => "suspended",
        Stage::Completing => "ending",
        Stage::Ended(State::Completed) => "completed",
        Stage::Ended(State::Failed) => "failed",
        Stage::Ended(State::Cancelled) => "cancelled",
        Stage::Ended(State::Timeout) => "out of time",
        Stage::Ended(State::OutOfMemory) => "out of memory",
        Stage::Ended(State::NodeFail) => "host failed",
        Stage::Ended(State::Requeued) => "requeued",
        Stage::Ended(State::Preempted) => "preempted",
    }
}

fn has_failed(row: &JobRow<'_>) -> bool {
    let is_bad_end = matches!(
        row.stage,
        Stage::Ended(State::Failed | State::Timeout | State::OutOfMemory | State::NodeFail)
    );
    is_bad_end || row.reason == "ErrorState"
}

fn ending_of(row: &JobRow<'_>) -> String {
    let Stage::Ended(state) = row.stage else { return String::new() };
    let (code, signal) = row.exit();
    let how = match state {
        State::Cancelled => match row.details().and_then(|details| details.cancelled_by) {
            Some(uid) => format!("{} cancelled it", users::label(uid)),
            None => "It was cancelled or killed".to_owned(),
        },
        State::Timeout => "It reached its time limit".to_owned(),
        State::OutOfMemory => "It reached its memory limit".to_owned(),
        State::NodeFail => "Its host was lost or shut down".to_owned(),
        State::Requeued | State::Preempted => "The scheduler ended it early".to_owned(),
        _ if row.started_s.is_none() => "It could not start".to_owned(),
        _ if signal != 0 => format!("Signal {signal} ended it"),
        _ => format!("It exited with status {code}"),
    };
    match row.remark() {
        "" => format!("{how}."),
        remark => format!("{how}: {remark}."),
    }
}

fn count_of(row: &JobRow<'_>) -> u64 {
    row.tasks.as_ref().map_or(1, Ranges::len)
}

fn task_of(row: &JobRow<'_>) -> Task {
    let [_, output, _] = row.paths();
    Task {
        job: row.id.0,
        tasks: row.tasks.as_ref().map(number_list).unwrap_or_default(),
        count: count_of(row),
        name: row.name.to_owned(),
        user: row.owner.to_owned(),
        group: row.group.to_owned(),
        queue: row.partition.clone(),
        hosts: row.hosts.iter().map(|host| (*host).to_owned()).collect(),
        slots: row.cpus,
        state: state_of(row),
        has_failed: has_failed(row),
        ending: ending_of(row),
        submitted_s: row.submitted_s,
        started_s: row.started_s,
        ended_s: row.ended_s,
        waited_s: row.waited_s(),
        elapsed_s: row.elapsed_s(),
        time_limit_s: row.time_limit_s,
        output,
        efficiency: None,
    }
}

fn view_of(root: &Path) -> Result<View, Failure> {
    let layout = Layout::new(root);
    layout.cluster_id()?;
    let settings = InForce::for_command(&layout)?.settings;
    Ok(View::with(layout, settings)?)
}

/// Reads one job from the control directory.
///
/// # Errors
/// The queue or the accounting cannot be read.
pub fn job(root: &Path, name: JobName) -> Result<JobReport, Failure> {
    let view = view_of(root)?;
    let tasks = name.task.map(|task| Ranges::from_iter([task]));
    // With this horizon, the search for a task's own number ends after a few lines.
    let jobs = Selection::new(&[JobRef { job: JobId(name.job), tasks, step: None }], &view, i64::MAX)?;
    let wanted =
        Wanted { jobs: jobs.ids().collect(), lines_max: Some(SEARCHED_LINES_MAX), ..Wanted::default() };
    let listing = Listing::new(view, Some(&wanted), Units::Fitting)?;
    let mut rows = listing.rows(&jobs, false);
    rows.sort_by_key(|row| (!has_failed(row), row.ended_s.is_some()));
    let mut counts = BTreeMap::new();
    for row in &rows {
        *counts.entry(state_of(row)).or_insert(0) += count_of(row);
    }
    let mut reader = StepReader::with_live_usage(&listing);
    let mut tasks = Vec::new();
    for row in rows.iter().take(ROWS_MAX) {
        let efficiency = row.started_s.map(|_| Efficiency::of(row, &mut reader)).transpose()?;
        tasks.push(Task { efficiency, ..task_of(row) });
    }
    Ok(JobReport { counts, tasks })
}

/// The tasks that have ended lately, the newest first.
///
/// # Errors
/// The queue or the accounting cannot be read.
pub fn ended(root: &Path) -> Result<Vec<Task>, Failure> {
    let wanted = Wanted { lines_max: Some(RECENT_LINES_MAX), ..Wanted::default() };
    let listing = Listing::new(view_of(root)?, Some(&wanted), Units::Fitting)?;
    let mut rows = listing.ended_rows(false);
    rows.sort_by_key(|row| Reverse((row.ended_s, row.id)));
    Ok(rows.iter().take(RECENT_LINES_MAX).map(task_of).collect())
}
