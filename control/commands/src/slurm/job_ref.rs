//! How Slurm's commands name a job, some of its tasks, or a step.

use std::collections::BTreeSet;

use plan::config::resources::whole;
use plan::ids::plain_number;
use plan::slurm::{TASK_NUMBER_MAX, split_raw_id};
use plan::{JobId, Queue, Ranges, TaskId};
use queue::view::View;
use queue::{accounting, lists};

use crate::Failure;

/// A job on a command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct JobRef {
    pub job: JobId,
    /// Task numbers; `None` means all.
    pub tasks: Option<Ranges>,
    /// What follows the dot: a number, `batch` or `extern`.
    pub step: Option<String>,
}

/// `1-3,7,10-20:5%2`.
fn task_list(list: &str) -> Option<Ranges> {
    let (mut numbers, mut budget) = (Ranges::default(), TASK_NUMBER_MAX + 1);
    for entry in list.split_once('%').map_or(list, |(list, _)| list).split(',') {
        let range = lists::tasks(entry, 0).ok()?;
        budget = budget.checked_sub(range.count())?;
        numbers.unite(&crate::job::select::numbers(&range));
    }
    Some(numbers)
}

impl JobRef {
    /// Reads `12`, `12_3`, `12_[1-3,7]`, `12_*` or the own number of a task, each with or without `.STEP`. An own number
    /// below 2^31 stays in `job` until the reference is resolved.
    pub fn parse(word: &str) -> Option<JobRef> {
        let (word, step) = word.split_once('.').map_or((word, None), |(word, step)| (word, Some(step)));
        if step.is_some_and(|step| step.parse::<u32>().is_err() && !["batch", "extern"].contains(&step)) {
            return None;
        }
        let (id, tasks) = word.split_once('_').unwrap_or((word, "*"));
        let (job, own) = split_raw_id(plain_number(id)?);
        let tasks = match (own, tasks.strip_prefix('[')) {
            _ if tasks == "*" => own.map(|task| Ranges::from_iter([task.0])),
            (Some(_), _) => return None,
            (None, Some(list)) => Some(task_list(list.strip_suffix(']')?)?),
            (None, None) => Some(Ranges::from_iter([whole(tasks)?])),
        };
        Some(JobRef { job, tasks, step: step.map(str::to_owned) })
    }

    fn with_task(self, found: Option<(JobId, TaskId)>) -> JobRef {
        match found.filter(|_| self.tasks.is_none()) {
            Some((job, task)) => JobRef { job, tasks: Some(Ranges::from_iter([task.0])), ..self },
            None => self,
        }
    }

    /// Replaces the own number of a task by its job and task, if the queue remembers the job.
    pub fn resolve_live(self, queue: &Queue) -> JobRef {
        let (job, task) = queue.find_raw_id(self.job.0);
        self.with_task(task.map(|task| (job, task)))
    }

    /// As [`JobRef::resolve_live`], but it also searches the accounting for the tasks that have ended since `since_s`.
    pub fn resolve_all(all: &[JobRef], view: &View, since_s: i64) -> Result<Vec<JobRef>, Failure> {
        let numbers: BTreeSet<u64> = all.iter().map(|one| one.job.0).collect();
        let found = accounting::find_tasks(&view.layout, &view.queue, &view.lines, numbers, since_s)?;
        Ok(all.iter().map(|one| one.clone().with_task(found.get(&one.job.0).copied())).collect())
    }

    /// Refuses a component such as `12+1` in a command that changes jobs.
    pub fn check_whole(word: &str) -> Result<(), Failure> {
        match word.split_once('+').filter(|(job, _)| plain_number(job).is_some()) {
            Some((job, _)) => Err(Failure::new(format!(
                "{word} is a component, which starts and ends with its job: name {job}"
            ))),
            None => Ok(()),
        }
    }

    /// The entries of a list. Blanks separate them, and so do commas outside brackets.
    pub fn split(list: &str) -> Vec<&str> {
        let mut is_inside = false;
        let separates = |char: char| {
            is_inside = char == '[' || (is_inside && char != ']');
            char.is_whitespace() || (char == ',' && !is_inside)
        };
        list.split(separates).filter(|entry| !entry.is_empty()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_names_a_job_its_tasks_or_a_step() {
        let read = |word| {
            let JobRef { job, tasks, step } = JobRef::parse(word)?;
            Some(format!(
                "{job} {:?} {}",
                tasks.map(|tasks| Vec::from_iter(tasks.iter())),
                step.unwrap_or_default()
            ))
        };
        let all: Vec<_> =
            JobRef::split("12,12_* 12_[0,4-8:2%2],12_3.batch,100001200003.0").into_iter().map(read).collect();
        let expected =
            ["12 None ", "12 None ", "12 Some([0, 4, 6, 8]) ", "12 Some([3]) batch", "12 Some([3]) 0"];
        assert_eq!(all, expected.map(|text| Some(text.to_owned())));
        for bad in
            ["", "x", "0", "12_", "12_x", "12_[3", "12_[5-1]", "12.x", "100001200003_1", "1_[0-99999999999]"]
        {
            assert_eq!(read(bad), None, "{bad}");
        }
    }
}
