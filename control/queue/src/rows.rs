//! What `qstat` shows of the jobs: one row for a running task, and one for a group of waiting tasks.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use files::clock::now_ms;
use plan::planner::{self, Groups, Rank};
use plan::{Job, NewJob, Phase, Ranges, Run, Share, Suspension, TaskId, TaskRange};

use crate::lists;
use crate::view::{Hosts, View};

/// A run on its way to its host is shown as waiting for this long. Parsl takes the state `t` for a failure.
const TRANSFER_SHOWN_AFTER_MS: i64 = 5_000;

/// What kind of state a row shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A task that has a run.
    Running,
    /// Tasks that wait, are held or are in error state.
    Pending,
    /// A job that is over.
    Finished,
}

/// One line of `qstat`.
#[derive(Debug, Clone)]
pub struct Row<'a> {
    /// Running, pending or finished.
    pub kind: Kind,
    /// The job.
    pub new: &'a NewJob,
    /// The run of a running task.
    pub run: Option<&'a Run>,
    /// The job's priority and tickets.
    pub rank: Rank,
    /// The state's letters, such as `hqw`.
    pub state: String,
    /// The time of submission, start or end, in milliseconds since 1970.
    pub at_ms: i64,
    /// `queue@host` of a running task.
    pub place: String,
    /// The slots of one task, or its slots on one host.
    pub slots: u32,
    /// Whether the place is the job's first host.
    pub is_master: bool,
    /// Task numbers such as `1-19:2,23`. Empty unless the job is an array.
    pub tasks: String,
}

impl<'a> Row<'a> {
    /// A row without a run, a rank or a place.
    pub fn new(kind: Kind, new: &'a NewJob, state: &str, tasks: String) -> Row<'a> {
        let (state, slots) = (state.to_owned(), new.request.slots().0);
        let (run, rank, place) = Default::default();
        Row { kind, new, run, rank, state, at_ms: new.submitted_ms, place, slots, is_master: true, tasks }
    }

    /// A row for each of its hosts.
    pub fn each_host(self, view: &View) -> Vec<Row<'a>> {
        let Some(run) = self.run else { return vec![self] };
        let on = |share: &Share| Row {
            place: place(view, share),
            slots: share.slots,
            is_master: share.host == run.host,
            ..self.clone()
        };
        run.allocation.shares.iter().map(on).collect()
    }

    fn task_ranges(&self) -> impl Iterator<Item = TaskRange> {
        self.tasks.split(',').filter_map(|range| lists::tasks(range, 0).ok())
    }

    /// The number of its tasks; 1 unless the job is an array.
    pub fn task_count(&self) -> u64 {
        self.task_ranges().map(|range| range.count()).sum::<u64>().max(1)
    }

    /// A row for each of its tasks.
    pub fn each_task(self) -> Vec<Row<'a>> {
        if self.tasks.is_empty() {
            return vec![self];
        }
        let tasks =
            self.task_ranges().flat_map(|range| (0..range.count()).map(move |index| range.task(index)));
        tasks.map(|task| Row { tasks: task.to_string(), ..self.clone() }).collect()
    }
}

fn place(view: &View, share: &Share) -> String {
    format!("{}@{}", view.settings.queue_name(&share.queue), share.host)
}

/// Numbers such as `1,5,9-12`.
pub fn number_list(numbers: &Ranges) -> String {
    let span = |(first, last): (u64, u64)| {
        if first == last { first.to_string() } else { format!("{first}-{last}") }
    };
    numbers.intervals().map(span).collect::<Vec<_>>().join(",")
}

/// Writes task numbers as `1-19:2,23`: as few ranges of the array's own step as possible.
pub fn task_list(range: &TaskRange, intervals: impl Iterator<Item = (u64, u64)>) -> String {
    let parts: Vec<String> = intervals
        .map(|(first, last)| {
            let (a, b) = (range.task(first), range.task(last));
            if first == last { a.to_string() } else { format!("{a}-{b}:{}", range.step) }
        })
        .collect();
    parts.join(",")
}

fn of_run<'a>(view: &View, new: &'a NewJob, task: TaskId, run: &'a Run) -> Row<'a> {
    let tasks = new.array.map(|_| task.to_string()).unwrap_or_default();
    let letter = match (run.suspension, run.phase) {
        _ if run.hosts().any(|host| view.queue.down.contains(host)) => 'u',
        _ if run.suspension_asked => 's',
        (Some(Suspension::Queue), _) => 'S',
        (Some(Suspension::Threshold), _) => 'T',
        (_, Phase::Running) => 'r',
        (_, Phase::Transferring)
            if run.deleting || now_ms().abs_diff(run.since_ms) > TRANSFER_SHOWN_AFTER_MS as u64 =>
        {
            't'
        }
        (_, Phase::Transferring) => {
            return Row::new(Kind::Pending, new, if run.restarts() > 0 { "Rq" } else { "qw" }, tasks);
        }
    };
    let state = format!(
        "{}{}{letter}",
        if run.deleting { "d" } else { "" },
        if run.restarts() > 0 { "R" } else { "" }
    );
    Row {
        run: Some(run),
        at_ms: run.since_ms,
        place: run.allocation.shares.first().map(|share| place(view, share)).unwrap_or_default(),
        slots: run.allocation.slots(),
        ..Row::new(Kind::Running, new, &state, tasks)
    }
}

/// The rows of one job that isn't over.
fn of_job<'a>(view: &View, job: &'a Job, rows: &mut Vec<Row<'a>>) {
    let (new, range) = (&job.new, job.new.tasks());
    rows.extend(job.runs.iter().map(|(task, run)| of_run(view, new, *task, run)));
    let free = if new.is_held() { Ranges::default() } else { view.queue.unblocked(job) };
    let mut held = if free == job.waiting { Ranges::default() } else { job.waiting.clone() };
    free.intervals().for_each(|(first, last)| held.remove_range(first, last));
    let mut add = |state: &str, places: &Ranges| {
        if !places.is_empty() {
            let tasks = new.array.map(|_| task_list(&range, places.intervals())).unwrap_or_default();
            rows.push(Row::new(Kind::Pending, new, state, tasks));
        }
    };
    for (mut first_time, state, state_again) in [(free, "qw", "Rq"), (held, "hqw", "hRwq")] {
        // Tasks that ran before are shown on their own.
        let mut again = Ranges::default();
        for place in job.restarted().filter_map(|task| range.index(task)) {
            if first_time.remove(place) {
                again.insert(place);
            }
        }
        add(state, &first_time);
        add(state_again, &again);
    }
    let errors = job.errors.keys().filter_map(|task| range.index(*task)).map(|place| (place, place));
    add(if new.is_held() { "Ehqw" } else { "Eqw" }, &Ranges::from(errors.collect::<Vec<_>>()));
}

/// The rows of some jobs: the running ones, and then the pending ones in the order of their turns.
pub fn of_jobs<'a>(view: &'a View, jobs: impl Iterator<Item = &'a Job>) -> Vec<Row<'a>> {
    let mut rows = Vec::with_capacity(jobs.size_hint().1.unwrap_or(0));
    jobs.for_each(|job| of_job(view, job, &mut rows));
    let ranks: BTreeMap<_, _> = if rows.is_empty() {
        BTreeMap::new()
    } else {
        planner::ranks(view.world(&Hosts::new(), &Groups::new()))
    };
    for row in rows.iter_mut().filter(|row| !row.state.contains(['h', 'E'])) {
        row.rank = ranks.get(&row.new.id).copied().unwrap_or_default();
    }
    rows.sort_by_cached_key(|row| {
        let turn = (row.kind == Kind::Pending && view.settings.policy.has_tickets())
            .then_some(row.rank.priority.to_bits());
        (row.kind, Reverse(turn), Reverse(row.new.priority), row.new.id)
    });
    rows
}

/// The rows of all jobs that are not over.
pub fn all_rows(view: &View) -> Vec<Row<'_>> {
    of_jobs(view, view.queue.jobs.values())
}

/// A row for each host of each running task.
pub fn running_rows(view: &View) -> Vec<Row<'_>> {
    let rows = of_jobs(view, view.queue.running()).into_iter().filter(|row| row.kind == Kind::Running);
    rows.flat_map(|row| row.each_host(view)).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use files::layout::Layout;
    use plan::planner::testing::{Bench, new_job};

    use super::*;

    #[test]
    fn an_array_is_shown_by_state_with_grid_engines_ranges() {
        let mut bench = Bench::with_hosts(&[], &[("n", 4)]);
        bench.submit(new_job(7, TaskRange::new(1, 19, 2)));
        let keys = bench.dispatch();
        bench.apply(bench.queue.report_started(keys[0], 1).unwrap());
        bench.end(keys[1], 99);
        bench.end(keys[2], 100);
        let view = View {
            vms: Default::default(),
            layout: Layout::new("/".as_ref()),
            settings: bench.settings,
            queue: bench.queue,
            incoming: Default::default(),
            lines: Vec::new(),
        };
        let shown: Vec<String> = of_jobs(&view, view.queue.jobs.values())
            .iter()
            .map(|row| format!("{} {}", row.state, row.tasks))
            .collect();
        assert_eq!(shown, ["r 1", "t 7", "qw 9-19:2", "Rq 3", "Eqw 5"]);
    }
}
