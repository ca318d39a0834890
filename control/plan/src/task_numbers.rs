//! The numbers that the tasks of Slurm's arrays have as jobs. They fit a signed integer of 32 bits.
//!
//! 1. No two tasks in the queue have the same number, also after the numbers have wrapped (`numbers_wrap_around_live_arrays`).

use serde::{Deserialize, Serialize};

use crate::ids::{JobId, TaskId, TaskRange};
use crate::queue::Queue;
use crate::record::NewJob;
use crate::slurm::{TASK_NUMBERS, raw_id, split_raw_id};

/// The numbers of one array.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskNumbers {
    /// The number of its first task.
    pub first: u64,
    /// Its tasks.
    pub array: TaskRange,
}

impl TaskNumbers {
    /// The number of a task.
    pub fn of(&self, task: TaskId) -> Option<u64> {
        self.first.checked_add(self.checked()?.index(task)?)
    }

    /// The task that has a number.
    pub fn task(&self, number: u64) -> Option<TaskId> {
        let array = self.checked()?;
        number.checked_sub(self.first).filter(|place| *place < array.count()).map(|place| array.task(place))
    }

    /// The array, unless it comes from a damaged line of the accounting file.
    fn checked(&self) -> Option<TaskRange> {
        TaskRange::new(self.array.first, self.array.last, self.array.step)
            .filter(|array| array.last < u64::MAX)
    }

    /// The first number after them.
    pub(crate) fn end(&self) -> u64 {
        self.first + self.array.count()
    }
}

impl NewJob {
    /// The numbers of its tasks, if the master has given it some.
    pub fn task_numbers(&self) -> Option<TaskNumbers> {
        Some(TaskNumbers { first: self.first_task_number?, array: self.array? })
    }

    /// The number that Slurm's commands and `SLURM_JOB_ID` have for the job, or for a task of its array.
    pub fn raw_id(&self, task: Option<TaskId>) -> u64 {
        let task = task.filter(|_| self.array.is_some());
        task.and_then(|task| self.task_numbers()?.of(task)).unwrap_or_else(|| raw_id(self.id, task))
    }
}

impl Queue {
    /// Gives a Slurm array the numbers of its tasks. The master calls it before [`Queue::submit`].
    ///
    /// An array keeps the numbers of [`raw_id`] if no range is free, or if job numbers come near the range.
    pub fn numbered(&self, new: NewJob) -> NewJob {
        let array = new.array.filter(|_| new.slurm.is_some() && new.id.0 < TASK_NUMBERS.start / 2);
        let first_task_number = array.and_then(|array| {
            let next = self.next_task_number.max(TASK_NUMBERS.start);
            self.free_numbers(next, array.count())
                .or_else(|| self.free_numbers(TASK_NUMBERS.start, array.count()))
        });
        NewJob { first_task_number, ..new }
    }

    fn free_numbers(&self, mut first: u64, count: u64) -> Option<u64> {
        while first + count <= TASK_NUMBERS.end {
            match self.last_numbered(first + count - 1).and_then(NewJob::task_numbers) {
                Some(taken) if taken.end() > first => first = taken.end(),
                _ => return Some(first),
            }
        }
        None
    }

    /// The reverse of [`NewJob::raw_id`], for the jobs that the queue has or remembers. Any other number is read as by
    /// [`split_raw_id`].
    pub fn find_raw_id(&self, id: u64) -> (JobId, Option<TaskId>) {
        if !TASK_NUMBERS.contains(&id) || self.jobs.contains_key(&JobId(id)) {
            return split_raw_id(id);
        }
        let finished = self.finished.iter().rev().map(|finished| &finished.new);
        let mut jobs = self.last_numbered(id).into_iter().chain(finished);
        jobs.find_map(|new| Some((new.id, Some(new.task_numbers()?.task(id)?)))).unwrap_or((JobId(id), None))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::planner::testing::Bench;

    fn submit(bench: &mut Bench, array: Option<TaskRange>) -> NewJob {
        let new = bench.queue.numbered(NewJob { array, slurm: Some(Box::default()), ..bench.job(0, "") });
        bench.submit(new.clone());
        new
    }

    #[test]
    fn numbers_wrap_around_live_arrays() {
        let mut bench = Bench::with_hosts(&[], &[]);
        let first = submit(&mut bench, TaskRange::new(0, 8, 2));
        bench.queue.next_task_number = TASK_NUMBERS.end - 4;
        let last = submit(&mut bench, TaskRange::new(1, 3, 1));
        let wrapped = submit(&mut bench, TaskRange::new(1, 3, 1));
        let starts = [&first, &last, &wrapped].map(|new| new.first_task_number);
        assert_eq!(starts, [TASK_NUMBERS.start, TASK_NUMBERS.end - 4, TASK_NUMBERS.start + 5].map(Some));
        let task = Some(TaskId(2));
        for new in [&first, &last, &wrapped] {
            assert_eq!(bench.queue.find_raw_id(new.raw_id(task)), (new.id, task));
            assert_eq!(bench.queue.find_raw_id(raw_id(new.id, task)), (new.id, task));
        }
        assert_eq!(bench.queue.find_raw_id(TASK_NUMBERS.start + 8).1, None);
        assert_eq!(submit(&mut bench, None).raw_id(Some(TaskId(1))), 4);
    }
}
