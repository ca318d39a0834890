//! Selects the rows that the options of `qstat` ask for.

use std::collections::BTreeSet;

use files::pattern;
use plan::admission::{any_selects, is_listed, is_named};
use plan::planner::Rank;
use plan::{NewJob, Share, Verdict, slurm};
use queue::listing::State;
use queue::rows::{Kind, Row, of_jobs};
use queue::view::View;

use crate::Failure;
use crate::grid_engine::places::Places;
use crate::grid_engine::qstat::Args;

/// The rows that the options ask for.
pub(super) fn select<'a>(view: &'a View, asked: &Args) -> Vec<Row<'a>> {
    let (states, mut holds) = split_states(asked.states.as_deref().unwrap_or("a"));
    if states.contains('h') {
        holds.push('a');
    }
    let is_meant = |new: &NewJob| {
        let requests =
            |name: &String| new.request.parallel.as_ref().is_some_and(|pe| pattern::matches(name, &pe.name));
        is_listed(&asked.users, &new.owner)
            && (asked.environments.is_empty() || asked.environments.iter().any(requests))
    };
    let mut rows = of_jobs(view, view.queue.jobs.values().filter(|job| is_meant(&job.new)));
    for finished in
        view.queue.finished.iter().filter(|finished| states.contains('z') && is_meant(&finished.new))
    {
        let tasks = finished.new.array.map(|array| array.to_string()).unwrap_or_default();
        let is_lost = finished.bad_ends.values().any(|end| end.verdict == Verdict::Lost);
        let (end, letters) =
            if is_lost { (slurm::State::NodeFail, "lost") } else { (slurm::State::Completed, "z") };
        let row = Row::new(Kind::Finished, &finished.new, State::Ended(end), letters, tasks);
        let rank = Rank { priority: f64::from(finished.new.priority + 1024) / 2048.0, ..Rank::default() };
        rows.push(Row { at_ms: finished.ended_ms, rank, ..row });
    }
    rows.retain(|row| {
        (has_state(row, &states) || holds.chars().any(|kind| has_hold(view, row, kind)))
            && is_in(view, row, &asked.places.queues)
    });
    if asked.each_task {
        rows = rows.into_iter().flat_map(Row::each_task).collect();
    }
    rows.iter_mut().for_each(respell);
    if asked.each_host || asked.full {
        rows = rows.into_iter().flat_map(|row| row.each_host(view)).collect();
    }
    rows
}

/// Keeps the jobs that run in the instances that `-l`, `-U` and `-qs` select, or that wait and may use their queues.
pub(super) fn keep_in_places(view: &View, places: &Places, rows: &mut Vec<Row<'_>>) -> Result<(), Failure> {
    if !places.need_hosts() {
        return Ok(());
    }
    let (settings, instances) = (&view.settings, places.in_any_state(view, &view.hosts()?)?);
    let queues: BTreeSet<usize> =
        instances.iter().filter_map(|instance| settings.queue_index(&instance.queue)).collect();
    let in_state = instances.iter().filter(|instance| places.has_state(instance));
    let in_state: BTreeSet<(&str, &str)> =
        in_state.map(|instance| (&*instance.queue, &*instance.host)).collect();
    rows.retain(|row| match row.run {
        Some(run) => run
            .allocation
            .shares
            .iter()
            .any(|share| in_state.contains(&(settings.queue_name(&share.queue), &*share.host))),
        None => queues.iter().any(|queue| is_named(settings, &row.new.request, &settings.queues[*queue])),
    });
    Ok(())
}

/// Separates the value of `-s` into the states, and the letters that follow an `h` as a kind of hold.
fn split_states(given: &str) -> (String, String) {
    let (mut states, mut holds, mut letters) = (String::new(), String::new(), given.chars().peekable());
    while let Some(letter) = letters.next() {
        match letters.next_if(|kind| letter == 'h' && "uosjda".contains(*kind)) {
            Some(kind) => holds.push(kind),
            None => states.push(letter),
        }
    }
    (states, holds)
}

pub(super) fn are_states(given: &str) -> bool {
    !given.is_empty() && split_states(given).0.chars().all(|letter| "prshza".contains(letter))
}

fn has_hold(view: &View, row: &Row<'_>, kind: char) -> bool {
    let new = row.new;
    let is_held = row.letters.contains('h');
    let any_exists = |jobs: &[plan::JobId]| jobs.iter().any(|id| view.queue.jobs.contains_key(id));
    row.kind == Kind::Pending
        && match kind {
            'u' => {
                is_held && (new.hold || view.queue.jobs.get(&new.id).is_some_and(|job| !job.held.is_empty()))
            }
            'j' => any_exists(&new.waits.jobs),
            'd' => is_held && any_exists(&new.waits.arrays),
            'a' => new.waits.until_ms.is_some_and(|until_ms| until_ms > files::clock::now_ms()),
            _ => new.system_hold,
        }
}

/// Grid Engine shows the hold of a running job, and writes a range of two tasks as a list.
fn respell(row: &mut Row<'_>) {
    if row.kind == Kind::Running && row.new.is_held() {
        row.letters.insert(usize::from(row.letters.starts_with('d')), 'h');
    }
    if row.tasks.contains('-') {
        let respelled = row.tasks.split(',').map(|part| match queue::lists::tasks(part, 0) {
            Ok(range) if range.count() == 2 => format!("{},{}", range.first, range.last),
            _ => part.to_owned(),
        });
        row.tasks = respelled.collect::<Vec<_>>().join(",");
    }
}

fn has_state(row: &Row<'_>, states: &str) -> bool {
    match row.kind {
        Kind::Finished => states.contains('z'),
        Kind::Running => {
            states.contains(['r', 'a']) || (states.contains('s') && row.letters.contains(['s', 'S', 'T']))
        }
        Kind::Pending => states.contains(['p', 'a']) || (states.contains('h') && row.letters.contains('h')),
    }
}

/// Whether a job runs in one of the queues, or has not ruled all of them out.
fn is_in(view: &View, row: &Row<'_>, entries: &[String]) -> bool {
    let settings = &view.settings;
    let runs_in =
        |share: &Share| any_selects(settings, entries, settings.queue_name(&share.queue), Some(&share.host));
    let mut queues = settings.queues.iter().filter(|queue| any_selects(settings, entries, &queue.name, None));
    entries.is_empty()
        || match row.run {
            Some(run) => run.allocation.shares.iter().any(runs_in),
            None => queues.any(|queue| is_named(settings, &row.new.request, queue)),
        }
}
