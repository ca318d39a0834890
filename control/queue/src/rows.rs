//! What `qstat` shows of the jobs: one row for a running task, and one for a group of waiting tasks.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use files::clock::now_ms;
use plan::planner::{self, Groups, Rank};
use plan::{Blocker, Job, NewJob, Phase, Ranges, Run, Share, Suspension, TaskRange};

use crate::listing::{self, State, Task};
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
    /// Its state. Tasks that share their letters share a row, which has the state of the first.
    pub state: State,
    /// The state's letters, such as `hqw`.
    pub letters: String,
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
    pub fn new(kind: Kind, new: &'a NewJob, state: State, letters: &str, tasks: String) -> Row<'a> {
        let letters = letters.to_owned();
        let slots = new.request.slots().0;
        let (run, rank, place) = Default::default();
        Row {
            kind,
            new,
            run,
            rank,
            state,
            letters,
            at_ms: new.submitted_ms,
            place,
            slots,
            is_master: true,
            tasks,
        }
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

/// The letters of a run. `None` while it is shown as waiting.
fn letters_of_run(task: &Task<'_>, run: &Run, now_ms: i64) -> Option<String> {
    let letter = match (run.suspension, run.phase) {
        _ if task.state == State::HostDown => 'u',
        _ if run.suspension_asked => 's',
        (Some(Suspension::Queue), _) => 'S',
        (Some(Suspension::Threshold), _) => 'T',
        (_, Phase::Running) => 'r',
        (_, Phase::Transferring) => {
            (run.deleting || now_ms.abs_diff(run.since_ms) > TRANSFER_SHOWN_AFTER_MS as u64).then_some('t')?
        }
    };
    Some(format!(
        "{}{}{letter}",
        if run.deleting { "d" } else { "" },
        if task.is_restarted { "R" } else { "" }
    ))
}

fn letters_of_waiting(task: &Task<'_>, new: &NewJob) -> &'static str {
    match (task.state.is_kept(), task.is_restarted) {
        _ if task.state == State::Blocked(Blocker::Error) => {
            if new.is_held() {
                "Ehqw"
            } else {
                "Eqw"
            }
        }
        (false, false) => "qw",
        (false, true) => "Rq",
        (true, false) => "hqw",
        (true, true) => "hRwq",
    }
}

/// The rows of one job that isn't over.
fn of_job<'a>(view: &View, job: &'a Job, now_ms: i64, rows: &mut Vec<Row<'a>>) {
    let new = &job.new;
    let numbers =
        |places: &Ranges| new.array.map(|array| task_list(&array, places.intervals())).unwrap_or_default();
    let mut waiting: Vec<(&str, Task<'_>)> = Vec::new();
    for task in listing::tasks_of(&view.queue, job, now_ms) {
        let letters = letters_of_waiting(&task, new);
        let Some(run) = task.run else {
            match waiting.iter_mut().find(|(known, _)| *known == letters) {
                Some((_, first)) => first.places.unite(&task.places),
                None => waiting.push((letters, task)),
            }
            continue;
        };
        rows.push(match letters_of_run(&task, run, now_ms) {
            None => Row::new(Kind::Pending, new, State::Waiting, letters, numbers(&task.places)),
            Some(letters) => Row {
                run: Some(run),
                at_ms: run.since_ms,
                place: run.allocation.shares.first().map(|share| place(view, share)).unwrap_or_default(),
                slots: run.allocation.slots(),
                ..Row::new(Kind::Running, new, task.state, &letters, numbers(&task.places))
            },
        });
    }
    rows.extend(
        waiting
            .into_iter()
            .map(|(letters, task)| Row::new(Kind::Pending, new, task.state, letters, numbers(&task.places))),
    );
}

/// The rows of some jobs: the running ones, and then the pending ones in the order of their turns.
pub fn of_jobs<'a>(view: &'a View, jobs: impl Iterator<Item = &'a Job>) -> Vec<Row<'a>> {
    let mut rows = Vec::with_capacity(jobs.size_hint().1.unwrap_or(0));
    let now_ms = now_ms();
    jobs.for_each(|job| of_job(view, job, now_ms, &mut rows));
    let ranks: BTreeMap<_, _> = if rows.is_empty() {
        BTreeMap::new()
    } else {
        planner::ranks(view.world(&Hosts::new(), &Groups::new()))
    };
    for row in
        rows.iter_mut().filter(|row| !row.state.is_kept() && row.state != State::Blocked(Blocker::Error))
    {
        row.rank = ranks.get(&row.new.id).copied().unwrap_or_default();
    }
    // A row that takes no turn stays before the next job's.
    let mut turn = 0;
    let with_turn = |row: Row<'a>| {
        let takes_turn = row.kind == Kind::Pending && view.settings.policy.has_tickets();
        if takes_turn && row.rank.priority > 0.0 {
            turn = row.rank.priority.to_bits();
        }
        (takes_turn.then_some(turn), row)
    };
    let mut rows: Vec<_> = rows.into_iter().rev().map(with_turn).collect();
    rows.reverse();
    rows.sort_by_cached_key(|(turn, row)| (row.kind, Reverse(*turn), Reverse(row.new.priority), row.new.id));
    rows.into_iter().map(|(_, row)| row).collect()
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
            .map(|row| format!("{} {}", row.letters, row.tasks))
            .collect();
        assert_eq!(shown, ["r 1", "t 7", "qw 9-19:2", "Rq 3", "Eqw 5"]);
    }
}
