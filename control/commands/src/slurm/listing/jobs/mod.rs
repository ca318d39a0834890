//! The queue and the accounting as Slurm's jobs: one row for a task that runs or has ended, and one for the tasks of an
//! array that wait for the same reason.
//!
//! 1. Each task has exactly one row. The queue wins over the accounting, which is read later and may be ahead of it
//!    (`each_task_has_one_row`).
//! 2. A reason has Slurm's words. Some have blanks, so a column guards it as it does a user's text
//!    (`a_waiting_task_has_slurms_reason`).

mod ends;
mod resources;
mod row;
mod selection;
mod stage;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::LazyLock;

use files::clock::now_ms;
use files::users;
use plan::accounting::Entry;
use plan::admission::is_named;
use plan::config::queues::QueueConfig;
use plan::config::resources::LIMIT_MEMORY;
use plan::planner::{self, Groups, World};
use plan::slurm::{SlurmJob, State as End};
use plan::{Job, JobId, NewJob, Ranges, Request, Run, Share, TaskId, Verdict};
use queue::accounting::Wanted;
use queue::listing::{self, State, Task};
use queue::view::{Hosts, View};

use super::forms::Units;
use crate::Failure;
use ends::Ends;

pub(crate) use resources::Resources;
pub(crate) use row::JobRow;
pub(crate) use selection::Selection;
pub(crate) use stage::{Stage, state_codes};

/// The options of a job of `qsub`.
static NO_OPTIONS: LazyLock<SlurmJob> = LazyLock::new(SlurmJob::default);
/// The planner's priorities are fractions, and Slurm's are whole numbers.
pub(crate) const PRIORITY_SCALE: f64 = 1e6;
/// The reason of a task that nothing holds, until [`Listing::forecast`] has given the true one.
const PRIORITY: &str = "Priority";
const NO_REASON: &str = "None";

/// What the queues say to a request.
#[derive(Debug)]
struct Prospect {
    /// Several, if it waits for any of them.
    partition: String,
    time_limit_s: Option<u64>,
}

impl Prospect {
    fn of(view: &View, new: &NewJob) -> Prospect {
        let (request, queues) = (&*new.request, partitions(view, new).collect::<Vec<_>>());
        // Tools expect one partition, also for a job of `qsub` that may run in any.
        let names_none = request.queues.is_empty() && !request.hard.contains_key("qname");
        let shown = queues.iter().take(if names_none { 1 } else { usize::MAX });
        let longest = || {
            let limits = queues.iter().map(|queue| planner::duration_s(request, queue));
            limits.max_by_key(|limit| limit.unwrap_or(u64::MAX)).flatten()
        };
        Prospect {
            partition: shown.map(|queue| queue.name.as_str()).collect::<Vec<_>>().join(","),
            time_limit_s: request.amount("h_rt").filter(|limit| *limit > 0).or_else(longest),
        }
    }
}

/// What the rows are made of.
#[derive(Debug)]
pub(crate) struct Listing {
    pub view: View,
    pub now_s: i64,
    pub units: Units,
    ends: Ends,
    /// The earliest end that is shown; `None` shows no task that has ended.
    since_s: Option<i64>,
    /// The numbers of users and groups, which may each cost a request to a directory service.
    numbers: RefCell<BTreeMap<(bool, String), Option<u32>>>,
    /// By the address of a request in `view`. Most jobs of a long queue share theirs.
    prospects: RefCell<BTreeMap<*const Request, Rc<Prospect>>>,
}

impl Listing {
    /// The tasks that have not ended, and those whose ends are `wanted`.
    pub fn new(view: View, wanted: Option<&Wanted>, units: Units) -> Result<Listing, Failure> {
        Listing::selecting(view, wanted, units, |_| true)
    }

    /// As [`Listing::new`], but an accounting line stays in memory only if `selects` accepts its row.
    pub fn selecting(
        view: View,
        wanted: Option<&Wanted>,
        units: Units,
        selects: impl Fn(&JobRow<'_>) -> bool,
    ) -> Result<Listing, Failure> {
        let mut listing = Listing {
            view,
            now_s: now_ms() / 1000,
            units,
            ends: Ends::default(),
            since_s: wanted.map(|wanted| wanted.since_s),
            numbers: RefCell::default(),
            prospects: RefCell::default(),
        };
        if let Some(wanted) = wanted {
            listing.ends = Ends::find(&listing, wanted, selects)?;
        }
        Ok(listing)
    }

    /// The rows of some jobs, by job and task. `has_earlier_runs` adds the runs after which a task has run again.
    pub fn rows(&self, jobs: &Selection, has_earlier_runs: bool) -> Vec<JobRow<'_>> {
        let mut rows = self.ended_rows(has_earlier_runs);
        self.add_live_rows(jobs, &mut rows);
        rows.sort_by_cached_key(|row| (row.id, row.tasks.as_ref().and_then(Ranges::first)));
        jobs.apply(rows)
    }

    fn add_live_rows<'a>(&'a self, jobs: &Selection, rows: &mut Vec<JobRow<'a>>) {
        let view = &self.view;
        let ranks = planner::ranks(view.world(&Hosts::new(), &Groups::new()));
        let priority_of = |new: &NewJob| {
            ranks.get(&new.id).map_or_else(|| self.plain_priority(new.priority), |rank| scaled(rank.priority))
        };
        let now_ms = now_ms();
        rows.reserve(if jobs.count == 0 { view.queue.jobs.len() } else { 0 });
        for job in view.queue.jobs.values().filter(|job| jobs.has(job.new.id)) {
            let blank =
                JobRow { job: Some(job), priority: priority_of(&job.new), ..JobRow::of_job(self, &job.new) };
            listing::tasks_of(&view.queue, job, now_ms)
                .iter()
                .for_each(|task| blank.add_tasks(job, task, rows));
        }
    }

    /// Asks the planner why the tasks wait that nothing holds, and when they will start. That reads all hosts and takes a
    /// planning pass, so a command calls it only for a column that shows the answer.
    pub fn forecast(&self, rows: &mut [JobRow<'_>]) -> Result<(), Failure> {
        if rows.iter().any(|row| row.reason == PRIORITY) {
            let hosts = self.view.hosts()?;
            let groups = self.view.groups_of(self.view.queue.counts().keys().copied());
            forecast(self.view.world(&hosts, &groups), rows);
        }
        Ok(())
    }

    fn prospect(&self, new: &NewJob) -> Rc<Prospect> {
        let mut known = self.prospects.borrow_mut();
        let entry = known.entry(std::ptr::from_ref(&*new.request));
        Rc::clone(entry.or_insert_with(|| Rc::new(Prospect::of(&self.view, new))))
    }

    /// The rows of the tasks that have ended, the oldest first.
    pub fn ended_rows(&self, has_earlier_runs: bool) -> Vec<JobRow<'_>> {
        let Some(since_s) = self.since_s else { return Vec::new() };
        let shown = self.ends.selected.iter().rev().filter(|end| end.entry.is_final || has_earlier_runs);
        let mut rows: Vec<JobRow<'_>> =
            shown.map(|end| JobRow::of_entry(self, &end.entry, end.tasks.clone())).collect();
        // The tasks of a job of `qsub` that were deleted while they waited have no accounting line.
        for job in self.view.queue.finished.iter().filter(|job| job.new.slurm.is_none()) {
            let deleted = job.bad_ends.iter().filter(|(_, end)| end.verdict == Verdict::Deleted);
            let mut tasks: Ranges = deleted.map(|(task, _)| task.0).collect();
            self.ends.covered.get(&job.new.id).into_iter().for_each(|covered| tasks.subtract(covered));
            if !tasks.is_empty() && job.ended_ms / 1000 >= since_s {
                let row = JobRow::of_job(self, &job.new);
                rows.push(JobRow {
                    state: State::Ended(End::Cancelled),
                    stage: Stage::Ended(End::Cancelled),
                    ended_s: Some(job.ended_ms / 1000),
                    is_group: tasks.len() > 1,
                    tasks: job.new.array.map(|_| tasks),
                    ..row
                });
            }
        }
        rows
    }

    fn number(&self, is_group: bool, name: &str) -> Option<u32> {
        let look_up = || if is_group { users::number_of_group(name) } else { users::number_of(name) };
        *self.numbers.borrow_mut().entry((is_group, name.to_owned())).or_insert_with(look_up)
    }

    /// The priority of a job before any tickets.
    fn plain_priority(&self, priority: i32) -> u32 {
        scaled(self.view.settings.policy.weight_priority * (f64::from(priority) + 1024.0) / 2048.0)
    }
}

fn forecast(world: World<'_>, rows: &mut [JobRow<'_>]) {
    let ids: BTreeSet<JobId> = rows.iter().filter(|row| row.reason == PRIORITY).map(|row| row.id).collect();
    let answers = planner::why_waiting(world, ids);
    for row in rows.iter_mut().filter(|row| row.reason == PRIORITY) {
        if let Some(waiting) = answers.get(&row.id) {
            row.reason = waiting.reason;
            row.planned_start_s = waiting.start_ms.map(|start_ms| start_ms / 1000);
            row.planned_hosts.clone_from(&waiting.hosts);
        }
    }
}

/// Only a held job has the priority 0.
fn scaled(priority: f64) -> u32 {
    ((priority * PRIORITY_SCALE) as u32).max(1)
}

/// The numbers of the tasks that are not over.
fn tasks_left(job: &Job) -> Ranges {
    let mut tasks = job.new.tasks().numbers(&job.waiting);
    tasks.unite(&job.runs.keys().chain(job.errors.keys()).map(|task| task.0).collect());
    tasks
}

/// The queues that a job has named. That is all of them if it has named none.
fn partitions<'a>(view: &'a View, new: &'a NewJob) -> impl Iterator<Item = &'a QueueConfig> {
    view.settings.queues.iter().filter(move |queue| is_named(&view.settings, &new.request, queue))
}

impl<'a> JobRow<'a> {
    /// A job as it was submitted, without its tasks.
    fn of_job(listing: &'a Listing, new: &'a NewJob) -> JobRow<'a> {
        let (request, options) = (&*new.request, new.slurm.as_deref().unwrap_or(&NO_OPTIONS));
        let prospect = listing.prospect(new);
        JobRow {
            listing,
            id: new.id,
            tasks: None,
            is_group: false,
            state: State::Waiting,
            stage: Stage::Pending,
            reason: NO_REASON,
            name: new.full_name(),
            owner: &new.owner,
            group: &new.group,
            account: new.slurm_account(),
            partition: prospect.partition.clone(),
            hosts: Vec::new(),
            cpus: 0,
            nodes: 0,
            gpus: 0,
            memory: None,
            time_limit_s: prospect.time_limit_s,
            priority: listing.plain_priority(new.priority),
            nice: -new.priority,
            restarts: 0,
            task_limit: new.task_limit,
            submitted_s: new.submitted_ms / 1000,
            started_s: None,
            ended_s: None,
            planned_start_s: None,
            planned_hosts: Vec::new(),
            options,
            new: Some(new),
            job: None,
            run: None,
            entry: None,
            request: None,
            shares: &[],
            component: None,
        }
        .asking(request)
    }

    /// The same job with some of its tasks. A task that has run before gets a row of its own.
    fn add_tasks(&self, job: &Job, task: &Task<'a>, rows: &mut Vec<JobRow<'a>>) {
        let numbered = |places: &Ranges| JobRow {
            tasks: job.new.array.map(|array| array.numbers(places)),
            state: task.state,
            ..self.clone()
        };
        let is_incoming = self.listing.view.incoming.contains(&job.new.id);
        let waiting = |places: &Ranges, restarts: u32| JobRow {
            is_group: restarts == 0,
            reason: match task.state {
                State::Blocked(blocker) => blocker.reason(),
                _ if is_incoming => NO_REASON,
                _ => PRIORITY,
            },
            restarts,
            priority: if task.state.is_held() { 0 } else { self.priority },
            ..numbered(places)
        };
        match task.run {
            Some(run) => rows.push(numbered(&task.places).running(run)),
            None if !task.is_restarted => rows.push(waiting(&task.places, 0)),
            None => rows.extend(task.places.iter().map(|place| {
                let count = |counts: &BTreeMap<TaskId, u32>| {
                    counts.get(&job.new.tasks().task(place)).copied().unwrap_or(0)
                };
                waiting(&Ranges::from_iter([place]), count(&job.attempts).saturating_sub(count(&job.returns)))
            })),
        }
    }

    fn running(self, run: &'a Run) -> JobRow<'a> {
        JobRow {
            stage: match self.state {
                State::Suspended => Stage::Suspended,
                State::Ending => Stage::Completing,
                State::HostDown if run.deleting => Stage::Completing,
                _ => Stage::Running,
            },
            partition: self.listing.view.settings.queue_name(run.allocation.queue()).to_owned(),
            time_limit_s: run.allocation.duration_s,
            restarts: run.restarts(),
            started_s: Some(run.since_ms / 1000),
            run: Some(run),
            ..self.with_shares(&run.allocation.shares)
        }
    }

    fn with_shares(&self, shares: &'a [Share]) -> JobRow<'a> {
        JobRow {
            hosts: shares.iter().map(|share| share.host.as_str()).collect(),
            cpus: shares.iter().map(Share::cpu_count).sum(),
            nodes: shares.len() as u32,
            gpus: shares.iter().map(Share::gpu_count).sum(),
            shares,
            ..self.clone()
        }
    }

    /// The same with what a request asks for.
    fn asking(self, request: &'a Request) -> JobRow<'a> {
        let nodes = self.options.nodes.unwrap_or_else(|| request.least_hosts()).max(1);
        let memory = LIMIT_MEMORY.into_iter().find_map(|name| Some((request.amount(name)?, name)));
        JobRow {
            cpus: request.slots().0,
            nodes,
            gpus: request.least_gpus().max(request.least_gpus_per_host().saturating_mul(nodes.into())),
            memory: memory.map(|(bytes, name)| (bytes, request.per_host.contains(name))),
            request: Some(request),
            ..self
        }
    }

    /// A row for each component of a heterogeneous job.
    pub fn each_component(self) -> Vec<JobRow<'a>> {
        if self.options.components.is_empty() {
            return vec![self];
        }
        let granted = self
            .run
            .map(|run| &run.allocation.components)
            .or(self.details().map(|details| &details.components));
        let component = |(number, options): (usize, &'a SlurmJob)| {
            let mut row = JobRow { component: Some(number), options, ..self.clone() };
            if number > 0 {
                row.name = &options.name;
                row.memory = None;
            }
            if let Some(request) = self.request.and_then(|request| request.each_component().nth(number)) {
                row = row.asking(request);
            }
            match granted.and_then(|all| all.get(number)) {
                Some(shares) => row.with_shares(shares),
                None => row,
            }
        };
        self.options.each_component().enumerate().map(component).collect()
    }

    pub fn of_entry(listing: &'a Listing, entry: &'a Entry, tasks: Ranges) -> JobRow<'a> {
        let details = entry.slurm.as_ref();
        let options = details.map_or(&*NO_OPTIONS, |details| &details.job);
        let reason = match entry.state {
            End::Failed if entry.signal != 0 || entry.started_s.is_none() => "JobLaunchFailure",
            End::Failed => "NonZeroExitCode",
            End::Timeout => "TimeLimit",
            End::OutOfMemory => "OutOfMemory",
            End::NodeFail => "NodeDown",
            End::Completed | End::Cancelled | End::Requeued | End::Preempted => NO_REASON,
        };
        JobRow {
            listing,
            id: entry.job,
            is_group: tasks.len() > 1,
            tasks: entry.tasks.as_ref().map(|_| tasks),
            state: State::Ended(entry.state),
            stage: Stage::Ended(entry.state),
            reason,
            name: &entry.name,
            owner: &entry.owner,
            group: &entry.group,
            account: entry.account.as_deref(),
            partition: entry.queue.clone(),
            hosts: entry.hosts.iter().map(String::as_str).collect(),
            cpus: entry.slots,
            nodes: if entry.hosts.is_empty() { options.nodes.unwrap_or(1) } else { entry.hosts.len() as u32 },
            gpus: entry.gpus,
            memory: match details {
                Some(details) => details.memory_bytes.map(|bytes| (bytes, details.is_memory_per_host)),
                None => LIMIT_MEMORY.into_iter().find_map(|name| Some((entry.requested(name)?, false))),
            },
            time_limit_s: details.map_or_else(
                || entry.requested("h_rt").filter(|limit| *limit > 0),
                |details| details.time_limit_s,
            ),
            priority: listing.plain_priority(entry.priority),
            nice: entry.priority.saturating_neg(),
            restarts: details.map_or(0, |details| details.restarts),
            task_limit: details.map_or(0, |details| details.task_limit),
            submitted_s: entry.submitted_s,
            started_s: entry.started_s,
            ended_s: Some(entry.ended_s),
            planned_start_s: None,
            planned_hosts: Vec::new(),
            options,
            new: None,
            job: None,
            run: None,
            entry: Some(entry),
            request: None,
            shares: &[],
            component: None,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use files::layout::Layout;
    use plan::planner::testing::{Bench, new_job};
    use plan::{Command, Exit, TaskRange};

    use super::*;

    /// The view of a queue, with the accounting lines of its journal.
    fn view_of(dir: &std::path::Path, bench: Bench, lines: Vec<String>) -> View {
        View {
            layout: Layout::new(dir),
            settings: bench.settings,
            queue: bench.queue,
            incoming: Default::default(),
            vms: Default::default(),
            lines,
        }
    }

    fn rows(bench: Bench, lines: Vec<String>, has_earlier_runs: bool) -> Vec<String> {
        let dir = tempfile::tempdir().unwrap();
        let hosts = bench.hosts.clone();
        let view = view_of(dir.path(), bench, lines);
        let listing = Listing::new(view, Some(&Wanted::default()), Units::default()).unwrap();
        let show = |row: &JobRow<'_>| format!("{} {} {}", row.id_text(), row.stage.code(), row.reason);
        let listed = |jobs: &Selection| {
            let mut rows = listing.rows(jobs, has_earlier_runs);
            forecast(listing.view.world(&hosts, &Groups::new()), &mut rows);
            rows.iter().map(show).collect::<Vec<_>>()
        };
        let all = listed(&Selection::default());
        // A job has the same rows when it is the only one that is asked for.
        let only =
            |job: u32| Selection::new(&Selection::words(&[&job.to_string()]).unwrap(), &listing.view, 0);
        let each = (1..10).flat_map(|job| listed(&only(job).unwrap()));
        assert_eq!(each.collect::<Vec<_>>(), all);
        all
    }

    #[test]
    fn each_task_has_one_row() {
        let listed = |has_earlier_runs| {
            let mut bench = Bench::with_hosts(&[], &[("n", 3)]);
            let new = NewJob { slurm: Some(Box::default()), ..new_job(7, TaskRange::new(0, 5, 1)) };
            bench.submit(new.clone());
            let keys = bench.dispatch();
            let line = |place: usize, exit_status: i32, verdict: Verdict| {
                let exit = Exit { started_ms: Some(5_000), ended_ms: 6_000, exit_status, ..Exit::default() };
                let run = (keys[place].task, bench.queue.live(keys[place]).unwrap().1);
                plan::accounting::line(&bench.settings, &new, run, &exit, &verdict).unwrap()
            };
            // The end of task 2 is in the accounting, and not yet in this queue.
            let lines = [
                (0, 0, Verdict::Requeued),
                (0, 0, Verdict::Done),
                (1, 3, Verdict::Done),
                (2, 0, Verdict::Done),
            ];
            let lines = lines.map(|(place, status, verdict)| line(place, status, verdict));
            bench.end(keys[0], 0);
            bench.end(keys[1], 3);
            bench.dispatch();
            let job = bench.submit(new_job(8, None));
            bench.command(1000, &Command::Delete { job, tasks: None, force: false }).unwrap();
            rows(bench, lines.into(), has_earlier_runs)
        };
        let all = [
            "7_0 RQ None",
            "7_0 CD None",
            "7_1 F NonZeroExitCode",
            "7_2 R None",
            "7_3 R None",
            "7_4 R None",
            "7_[5] PD Resources",
            "8 CA None",
        ];
        assert_eq!(listed(true), all);
        assert_eq!(listed(false), all[1..]);
    }

    #[test]
    fn unselected_line_replaces_an_earlier_one() {
        let line =
            |job: u64, status: i32| format!("q:n:g:ann:a:{job}:sge:0:5:5:6:0:{status}{}\n", ":0".repeat(32));
        let dir = tempfile::tempdir().unwrap();
        let lines = vec![line(1, 3), line(2, 3), line(3, 0), line(1, 0)];
        let view = view_of(dir.path(), Bench::with_hosts(&[], &[("n", 1)]), lines);
        let has_failed = |row: &JobRow<'_>| row.stage == Stage::Ended(End::Failed);
        let listing =
            Listing::selecting(view, Some(&Wanted::default()), Units::default(), has_failed).unwrap();
        let rows = listing.rows(&Selection::default(), false);
        assert_eq!(Vec::from_iter(rows.iter().map(|row| row.id)), [JobId(2)]);
        assert!(!listing.ends.covered.contains_key(&JobId(3)));
    }

    #[test]
    fn a_waiting_task_has_slurms_reason() {
        let mut bench = Bench::with_hosts(&[], &[("n", 2)]);
        bench.submit(NewJob { task_limit: 1, ..new_job(1, TaskRange::new(1, 9, 2)) });
        bench.submit(new_job(2, None));
        let keys = bench.dispatch();
        bench.end(keys[1], 100);
        bench.submit(new_job(8, None));
        bench.dispatch();
        bench
            .command(
                1000,
                &Command::Hold {
                    job: JobId(1),
                    hold: true,
                    system: false,
                    tasks: Some([9].into_iter().collect()),
                },
            )
            .unwrap();
        let mut jobs = [3, 4, 5, 6, 7].map(|id| new_job(id, None));
        jobs[0].waits.jobs.push(JobId(1));
        jobs[1].waits.until_ms = Some(i64::MAX);
        jobs[2].system_hold = true;
        jobs[4].priority = 1;
        jobs.into_iter().for_each(|new| _ = bench.submit(new));
        let expected = [
            "1_1 R None",
            "1_[3,5,7%1] PD JobArrayTaskLimit",
            "1_[9%1] PD JobHeldUser",
            "2 PD ErrorState",
            "3 PD Dependency",
            "4 PD BeginTime",
            "5 PD JobHeldAdmin",
            "6 PD Priority",
            "7 PD Resources",
            "8 R None",
        ];
        assert_eq!(rows(bench, Vec::new(), false), expected);
    }
}
