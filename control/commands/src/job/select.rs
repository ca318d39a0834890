//! Which jobs a command means: numbers, `ID.T`, names and patterns, users.

use files::pattern;
use plan::ids::plain_number;
use plan::{Job, JobId, Queue, Ranges, TaskRange};
use queue::lists;

use crate::Failure;

/// One entry of a list of jobs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Target {
    /// A job, or tasks of it.
    Job(JobId, Option<TaskRange>),
    /// All jobs whose name matches.
    Name(String),
}

/// Reads `ID.T[-T[:S]]`.
pub(crate) fn split_job(word: &str) -> Option<(JobId, TaskRange)> {
    let (id, tasks) = word.split_once('.')?;
    plain_number(id).map(JobId).zip(lists::tasks(tasks, 0).ok())
}

/// Parses `ID`, `ID.T[-T[:S]]`, or a name or pattern.
fn parse(word: &str) -> Result<Target, Failure> {
    if let Some(id) = plain_number(word) {
        return Ok(Target::Job(JobId(id), None));
    }
    match split_job(word) {
        Some((id, tasks)) => Ok(Target::Job(id, Some(tasks))),
        None if word.bytes().all(|byte| b"0123456789.-:".contains(&byte)) => {
            Err(Failure::new(format!("{word:?} is neither a job number nor a job name")))
        }
        None => Ok(Target::Name(word.to_owned())),
    }
}

/// Splits comma-separated lists and parses each entry.
pub(crate) fn parse_list(words: &[String]) -> Result<Vec<Target>, Failure> {
    words.iter().flat_map(|w| w.split(',')).map(parse).collect()
}

/// Task numbers of a range.
pub(crate) fn numbers(range: &TaskRange) -> Ranges {
    let mut out = Ranges::default();
    if range.step == 1 {
        out.insert_range(range.first, range.last);
    } else {
        for index in 0..range.count() {
            out.insert(range.task(index).0);
        }
    }
    out
}

/// The jobs whose owner matches, in order.
pub(crate) fn of_user<'a>(queue: &'a Queue, user: &'a str) -> impl Iterator<Item = &'a Job> {
    queue.jobs.values().filter(move |job| pattern::matches(user, &job.new.owner))
}

/// The jobs whose name matches, in order.
pub(crate) fn of_name<'a>(queue: &'a Queue, name: &'a str) -> impl Iterator<Item = &'a Job> {
    queue.jobs.values().filter(move |job| job.new.name == name || pattern::matches(name, &job.new.name))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_numbers_tasks_or_names() {
        assert_eq!(parse("7").unwrap(), Target::Job(JobId(7), None));
        assert_eq!(parse("7.0-7:2").unwrap(), Target::Job(JobId(7), TaskRange::new(0, 7, 2)));
        for name in ["my.job", "5e8f0c", "1.sh"] {
            assert_eq!(parse(name).unwrap(), Target::Name(name.into()));
        }
        for bad in ["", "7.3-1", "0"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
