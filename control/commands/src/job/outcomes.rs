//! Gives a job the outcomes of the jobs that it depends on, if those are over already.
//!
//! The queue passes on the outcome of a job that ends later. It remembers only the last ones that have ended, so a command
//! looks for the others in the accounting.

use std::collections::{BTreeMap, BTreeSet};

use plan::JobId;
use plan::admission::{Rejection, Subject};
use plan::dependency::{Dependency, Outcome};
use plan::record::Editable;
use plan::slurm::TASK_NUMBERS;
use queue::view::View;
use queue::{accounting, claims};

use crate::Failure;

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
        outcomes.extend(queue::outcomes::by_job(accounting::entries_of(&view.layout, &forgotten)?));
    }
    Ok(outcomes)
}

/// Replaces the own number of an array's task by its job and task.
fn resolve_task_numbers(view: &View, list: &mut [Dependency]) -> Result<(), Failure> {
    let is_number =
        |dependency: &Dependency| dependency.task.is_none() && TASK_NUMBERS.contains(&dependency.job.0);
    let numbers: BTreeSet<u64> = list.iter().filter(|one| is_number(one)).map(|one| one.job.0).collect();
    if numbers.is_empty() {
        return Ok(());
    }
    let found = accounting::find_tasks(&view.layout, &view.queue, &view.lines, numbers, 0)?;
    for dependency in list.iter_mut().filter(|one| is_number(one)) {
        if let Some((job, task)) = found.get(&dependency.job.0) {
            dependency.job = *job;
            dependency.task = Some(*task);
        }
    }
    Ok(())
}

/// Notes the outcomes in a job's dependencies. It rejects a dependency on an outcome that nobody will ever know.
pub(crate) fn note(view: &View, new: Editable<'_>) -> Result<Result<(), Rejection>, Failure> {
    let reject = |text: String| Ok(Err(Rejection { text, subject: Subject::Dependency }));
    if let Some(fault) = new.waits.fault() {
        return reject(fault);
    }
    let list = &mut new.waits.conditions.list;
    resolve_task_numbers(view, list)?;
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
