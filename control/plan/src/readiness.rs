//! Which waiting tasks have no dependency left.

use crate::ids::{JobId, TaskRange};
use crate::queue::Queue;
use crate::ranges::Ranges;
use crate::record::Job;

impl Queue {
    /// The jobs of `-hold_jid` that are not over. An earlier job that the master has not accepted yet counts too.
    pub(crate) fn predecessors<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = JobId> + 'a {
        job.new
            .waits
            .jobs
            .iter()
            .copied()
            .filter(|id| self.jobs.contains_key(id) || self.is_on_its_way(*id, job))
    }

    fn is_on_its_way(&self, id: JobId, before: &Job) -> bool {
        id < before.new.id && !self.accepted.contains(id.0)
    }

    /// The waiting tasks that have no hold of their own and that no other job holds, by their place in the array.
    pub fn unblocked(&self, job: &Job) -> Ranges {
        let arrays = &job.new.waits.arrays;
        if self.predecessors(job).next().is_some() || arrays.iter().any(|id| self.is_on_its_way(*id, job)) {
            return Ranges::default();
        }
        let (mut free, own) = (job.waiting.clone(), job.new.tasks());
        job.held.intervals().for_each(|(first, last)| free.remove_range(first, last));
        for other in arrays.iter().filter_map(|id| self.jobs.get(id)) {
            let theirs = other.new.tasks();
            let waiting =
                other.waiting.intervals().map(|(first, last)| (theirs.task(first).0, theirs.task(last).0));
            for (first, last) in
                waiting.chain(other.runs.keys().chain(other.errors.keys()).map(|task| (task.0, task.0)))
            {
                // A task stands for all numbers up to the next task, so arrays with different steps line up.
                block(&mut free, own, first, last + theirs.step - 1);
            }
        }
        free
    }
}

/// Removes the tasks that stand for any of the numbers `first..=last`.
fn block(free: &mut Ranges, range: TaskRange, first: u64, last: u64) {
    if let Some(last) = last.checked_sub(range.first) {
        free.remove_range(first.saturating_sub(range.first) / range.step, last / range.step);
    }
}
