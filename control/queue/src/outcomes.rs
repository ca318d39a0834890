//! Finds in the accounting how a job has ended.
//!
//! 1. An outcome is known only if every task has its last line (`an_outcome_needs_the_last_line_of_every_task`).

use std::collections::BTreeMap;

use plan::accounting::Entry;
use plan::dependency::Outcome;
use plan::slurm::State;
use plan::{JobId, Ranges, TaskRange};

/// The outcomes that the entries of some finished jobs show. The oldest entry comes first.
pub fn by_job(entries: impl IntoIterator<Item = Entry>) -> BTreeMap<JobId, Outcome> {
    let mut jobs: BTreeMap<JobId, Vec<Entry>> = BTreeMap::new();
    for entry in entries {
        jobs.entry(entry.job).or_default().push(entry);
    }
    jobs.iter().filter_map(|(job, entries)| Some((*job, of_entries(entries)?))).collect()
}

/// The outcome in the accounting lines of one job that is over.
fn of_entries(entries: &[Entry]) -> Option<Outcome> {
    let last = entries.last()?;
    let mut outcome = Outcome::default();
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
