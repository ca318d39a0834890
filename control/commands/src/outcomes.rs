//! Gives a job the outcomes of the jobs that it depends on, if those are over already.
//!
//! The queue passes on the outcome of a job that ends later. It remembers only the last ones that have ended, so a command
//! looks for the others in the accounting.
//!
//! 1. An outcome is known only if every task has its last line (`an_outcome_needs_the_last_line_of_every_task`).

use std::collections::{BTreeMap, BTreeSet};

use files::version;
use plan::accounting::Entry;
use plan::admission::{Rejection, Subject};
use plan::dependency::Outcome;
use plan::slurm::State;
use plan::{JobId, NewJob, Ranges, TaskRange};
use queue::claims;
use queue::view::View;

use crate::{Failure, accounting};

/// The outcome in the accounting lines of one job that is over.
fn of_entries(entries: &[Entry]) -> Option<Outcome> {
    let (last, mut outcome) = (entries.last()?, Outcome::default());
    let Some(task_count) = last.slurm.as_ref().map(|details| details.task_count) else {
        // A task of `qsub` that is deleted while it waits leaves no line, so an array cannot prove its success.
        let side = if last.state == State::Completed { &mut outcome.succeeded } else { &mut outcome.failed };
        side.insert(0);
        return last.tasks.is_none().then_some(outcome);
    };
    for entry in entries.iter().filter(|entry| entry.is_final) {
        let side = if entry.state == State::Completed { &mut outcome.succeeded } else { &mut outcome.failed };
        side.unite(entry.tasks.as_ref().unwrap_or(&Ranges::from_iter([0])));
    }
    // In this array the place of a task is its number.
    outcome.array = last.tasks.as_ref().and(TaskRange::new(0, plan::slurm::TASK_NUMBER_MAX, 1));
    (outcome.succeeded.len() + outcome.failed.len() == task_count).then_some(outcome)
}

/// The outcomes of those of some jobs that are over, as far as they are known.
pub(crate) fn of_jobs(view: &View, jobs: &BTreeSet<JobId>) -> Result<BTreeMap<JobId, Outcome>, Failure> {
    let remembered = view.queue.finished.iter().filter(|finished| jobs.contains(&finished.new.id));
    let mut outcomes: BTreeMap<_, _> =
        remembered.map(|finished| (finished.new.id, finished.outcome())).collect();
    let is_forgotten = |job: &JobId| {
        view.queue.accepted.contains(job.0)
            && !view.queue.jobs.contains_key(job)
            && !outcomes.contains_key(job)
    };
    let forgotten: BTreeSet<JobId> = jobs.iter().copied().filter(is_forgotten).collect();
    if !forgotten.is_empty() {
        let mut by_job: BTreeMap<JobId, Vec<Entry>> = BTreeMap::new();
        for entry in accounting::entries_of(&view.layout, &forgotten)? {
            by_job.entry(entry.job).or_default().push(entry);
        }
        outcomes.extend(by_job.iter().filter_map(|(job, entries)| Some((*job, of_entries(entries)?))));
    }
    Ok(outcomes)
}

/// Notes the outcomes in a job's dependencies. It rejects a dependency on an outcome that nobody will ever know.
pub(crate) fn note(view: &View, new: &mut NewJob) -> Result<Result<(), Rejection>, Failure> {
    let reject = |text: String| Ok(Err(Rejection { text, subject: Subject::Dependency }));
    if let Some(fault) = new.waits.fault() {
        return reject(fault);
    }
    version::require(view.layout.root(), version::SCHEDULER, "a dependency on the outcome of a job")?;
    let list = &mut new.waits.conditions.list;
    let wanted =
        list.iter().filter(|dependency| dependency.kind.needs_outcome()).map(|dependency| dependency.job);
    let outcomes = of_jobs(view, &wanted.collect())?;
    for dependency in list {
        let id = dependency.job;
        if let Some(other) = view.queue.jobs.get(&id).map(|other| &other.new) {
            let has = |task| {
                other.array.and_then(|array| array.index(task)).is_some_and(|at| !other.omitted.contains(at))
            };
            if let Some(task) = dependency.task.filter(|task| !has(*task)) {
                return reject(format!("job {id} has no task {task}"));
            }
        } else if let Some(outcome) = outcomes.get(&id) {
            dependency.settle(outcome, new.array);
        } else if !view.queue.accepted.contains(id.0) && claims::is_handed_in(&view.layout, id)? {
            // It is another user's, and the master has not accepted it yet.
        } else if dependency.kind.needs_outcome() {
            return reject(format!(
                "{dependency} cannot be honoured: there is no such job, or no record of its end"
            ));
        } else {
            dependency.settle(&Outcome::default(), new.array);
        }
    }
    Ok(Ok(()))
}

#[cfg(test)]
mod tests {
    use plan::accounting::Details;

    use super::*;

    #[test]
    fn an_outcome_needs_the_last_line_of_every_task() {
        let mut details = Details::default();
        details.task_count = 2;
        let entry = |task, state| Entry {
            tasks: Some(Ranges::from_iter([task])),
            state,
            is_final: state != State::Requeued,
            slurm: Some(details.clone()),
            ..Entry::default()
        };
        let lines = [entry(4, State::Completed), entry(7, State::Requeued), entry(7, State::Timeout)];
        assert_eq!(of_entries(&lines[..2]), None);
        let sides = of_entries(&lines).map(|outcome| (outcome.succeeded, outcome.failed));
        assert_eq!(sides, Some((Ranges::from_iter([4]), Ranges::from_iter([7]))));
        assert_eq!(of_entries(&[Entry { slurm: None, ..entry(4, State::Completed) }]), None);
        assert!(of_entries(&[Entry::default()]).is_some_and(|outcome| outcome.failed.is_empty()));
    }
}
