//! Jobs as plain data, for the dashboard. A report has only what `sacct`, `scontrol` and `seff` show to every user.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::ControlFlow;
use std::path::Path;

use files::layout::Layout;
use files::{units, users};
use plan::accounting::Entry;
use plan::config::settings::InForce;
use plan::ids::plain_number;
use plan::slurm::State;
use plan::{JobId, Ranges};
use queue::accounting::{self, Wanted};
use queue::listing;
use queue::rows::number_list;
use queue::view::View;

use super::JobRef;
use super::listing::forms::Units;
use super::listing::jobs::{JobRow, Listing, Selection, Stage};
use super::listing::steps::StepReader;
use crate::Failure;

pub use super::listing::efficiency::Efficiency;
pub use crate::grid_engine::qacct::usage::{By, Period, Used, usage};

/// The newest lines of the accounting in which [`job`] looks for ends.
pub const SEARCHED_LINES_MAX: usize = 50_000;
/// The most tasks that [`ended`] returns.
pub const ENDED_MAX: usize = 1_000;
/// The most rows of a [`JobReport`]. The efficiency of each can cost the read of a file.
pub const ROWS_MAX: usize = 100;

/// A job, or one task of an array.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobName {
    /// The job's number.
    pub job: u64,
    /// The task's number, if one task of an array is meant.
    pub task: Option<u64>,
}

impl JobName {
    /// Reads `12`, `12.3` or `12_3`.
    #[must_use]
    pub fn parse(word: &str) -> Option<JobName> {
        match word.split_once(['.', '_']) {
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
    /// The resources and limits that it has asked for, such as `h_cpu=2,h_rt=60`.
    pub resources: String,
    /// The GPUs on all its hosts.
    pub gpus: u64,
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
    /// The runs after which a task has waited again, the newest first.
    pub earlier_runs: Vec<Task>,
    /// The files that it has created and that still exist. `None` if the mount cannot tell.
    pub files: Option<Files>,
}

/// The sum of some files.
#[derive(Debug, Clone, Copy)]
pub struct Files {
    /// Their number.
    pub count: u64,
    /// Their size.
    pub bytes: u64,
}

impl Files {
    /// Asks the mount that has the control directory `root`.
    fn of(root: &Path, job: JobId, task: Option<u64>) -> Option<Files> {
        let task = task.map(|task| format!(".{task}")).unwrap_or_default();
        let mut value = [0; 64];
        let name = format!("system.brickyard.files.{job}{task}");
        let length = rustix::fs::getxattr(root.join(".."), name, &mut value[..]).ok()?;
        let (count, bytes) = str::from_utf8(&value[..length]).ok()?.split_once(' ')?;
        Some(Files { count: count.parse().ok()?, bytes: bytes.parse().ok()? })
    }
}

/// What a list of jobs is searched for. An empty field selects all.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Search {
    /// A job's number, or a part of its name or of its user's name, in any case.
    pub text: String,
    /// The user.
    pub user: String,
    /// The user's primary group.
    pub group: String,
    /// The account.
    pub account: String,
    /// The queue.
    pub queue: String,
    /// One of the hosts.
    pub host: String,
    /// The state in words.
    pub state: String,
}

fn fits(wanted: &str, found: &str) -> bool {
    wanted.is_empty() || wanted == found
}

impl Search {
    /// Whether it selects a job by its number, its name and its owner's name, group and account.
    #[must_use]
    pub fn selects(&self, job: u64, name: &str, [user, group, account]: [&str; 3]) -> bool {
        let has_text = |own: &str| own.to_lowercase().contains(&self.text.to_lowercase());
        fits(&self.user, user)
            && fits(&self.group, group)
            && fits(&self.account, account)
            && (self.text.is_empty()
                || JobName::parse(&self.text).is_some_and(|given| given.job == job)
                || has_text(name)
                || has_text(user))
    }

    fn selects_end(&self, entry: &Entry) -> bool {
        fits(&self.state, listing::State::Ended(entry.state).words())
            && fits(&self.queue, &entry.queue)
            && (self.host.is_empty() || entry.hosts.contains(&self.host))
            && self.selects(
                entry.job.0,
                &entry.name,
                [&entry.owner, &entry.group, entry.account.as_deref().unwrap_or_default()],
            )
    }
}

/// The states in which a task ends, in words.
pub const ENDS: [&str; 7] =
    ["completed", "failed", "cancelled", "out of time", "out of memory", "host failed", "preempted"];

fn ending_of(row: &JobRow<'_>) -> String {
    let Stage::Ended(state) = row.stage else { return String::new() };
    let (code, signal) = row.exit();
    let of = |amount: Option<String>| amount.map(|amount| format!(" of {amount}")).unwrap_or_default();
    match (state, row.entry.and_then(|entry| Some((entry, entry.ended_by.as_deref()?)))) {
        (State::Timeout, Some((_, "h_rt"))) => {
            return format!("It reached its time limit{}.", of(row.time_limit_s.map(units::duration)));
        }
        (State::OutOfMemory, _) => {
            let bytes = row.resources_of_first_host().memory_bytes;
            return format!(
                "It reached its memory limit{}.",
                of(bytes.map(|bytes| units::quantity(bytes as f64, "B")))
            );
        }
        (State::Timeout | State::Failed, Some((entry, limit))) => {
            let asked = entry.resources.split(',').find(|request| request.split('=').next() == Some(limit));
            return format!("It reached its limit {}.", asked.unwrap_or(limit));
        }
        _ => {}
    }
    let how = match state {
        State::Cancelled => match row.details().and_then(|details| details.cancelled_by) {
            Some(uid) => format!("{} cancelled it", users::label(uid)),
            None => "It was cancelled or killed".to_owned(),
        },
        State::Timeout => "It reached its time limit".to_owned(),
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
        state: row.state.words(),
        has_failed: row.state.is_failure(),
        ending: ending_of(row),
        submitted_s: row.submitted_s,
        started_s: row.started_s,
        ended_s: row.ended_s,
        waited_s: row.waited_s(),
        elapsed_s: row.elapsed_s(),
        time_limit_s: row.time_limit_s,
        resources: match row.new {
            Some(new) => row.listing.view.settings.show_requests(&new.request.hard),
            None => row.entry.map(|entry| entry.resources.clone()).unwrap_or_default(),
        },
        gpus: row.gpus,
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
    rows.sort_by_key(|row| (!row.state.is_failure(), row.ended_s.is_some()));
    let mut counts = BTreeMap::new();
    for row in &rows {
        *counts.entry(row.state.words()).or_insert(0) += count_of(row);
    }
    let mut reader = StepReader::with_live_usage(&listing);
    let mut tasks = Vec::new();
    for row in rows.iter().take(ROWS_MAX) {
        let efficiency = row.started_s.map(|_| Efficiency::of(row, &mut reader)).transpose()?;
        tasks.push(Task { efficiency, ..task_of(row) });
    }
    let files = rows.first().and_then(|row| Files::of(root, row.id, name.task));
    Ok(JobReport { counts, tasks, earlier_runs: earlier_runs(&listing, &wanted, name, &rows)?, files })
}

/// The runs of a job that none of its `rows` shows.
fn earlier_runs(
    listing: &Listing,
    wanted: &Wanted,
    name: JobName,
    rows: &[JobRow<'_>],
) -> Result<Vec<Task>, Failure> {
    let shown = BTreeMap::from_iter(
        rows.iter().filter_map(|row| Some((row.entry?.tasks.as_ref().and_then(Ranges::first), row.entry?))),
    );
    let mut runs = Vec::new();
    accounting::search(&listing.view.layout, &listing.view.lines, wanted, |_, line| {
        let Some(entry) = Entry::parse(line).filter(|_| runs.len() < ROWS_MAX) else { return };
        let task = entry.tasks.as_ref().and_then(Ranges::first);
        if name.task.is_none_or(|wanted| task == Some(wanted)) && shown.get(&task) != Some(&&entry) {
            runs.push(task_of(&JobRow::of_entry(listing, &entry, entry.tasks.clone().unwrap_or_default())));
        }
    })?;
    Ok(runs)
}

/// The last tasks that have ended and that a search selects, the newest first.
///
/// # Errors
/// The queue or the accounting cannot be read.
pub fn ended(root: &Path, search: &Search) -> Result<Vec<Task>, Failure> {
    let view = view_of(root)?;
    let mut wanted = Wanted {
        owners: Some(search.user.clone()).filter(|user| !user.is_empty()).into_iter().collect(),
        ..Wanted::default()
    };
    // The first pass finds how far back the others have to read.
    let mut found = 0;
    let mut since_s = i64::MAX;
    accounting::search_until(&view.layout, &view.lines, &wanted, |_, line| {
        if let Some(entry) = Entry::parse(line).filter(|entry| entry.is_final && search.selects_end(entry)) {
            found += 1;
            since_s = since_s.min(entry.ended_s);
        }
        if found < ENDED_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    // The queue has the jobs of `qsub` that were deleted while they waited.
    wanted.since_s = view.queue.finished.iter().map(|job| job.ended_ms / 1000).fold(since_s, i64::min);
    let selects = |row: &JobRow<'_>| match row.entry {
        Some(entry) => search.selects_end(entry),
        None => {
            fits(&search.state, row.state.words())
                && search.queue.is_empty()
                && search.host.is_empty()
                && search.selects(row.id.0, row.name, [row.owner, row.group, row.account.unwrap_or_default()])
        }
    };
    let listing = Listing::selecting(view, Some(&wanted), Units::Fitting, selects)?;
    let mut rows = listing.ended_rows(false);
    rows.retain(selects);
    rows.sort_by_key(|row| Reverse((row.ended_s, row.id)));
    Ok(rows.iter().take(ENDED_MAX).map(task_of).collect())
}
