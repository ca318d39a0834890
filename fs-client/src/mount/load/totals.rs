//! The totals of each task of a job, which the mount keeps until the agent has read them.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use wire::meta::load::{IoCounts, JOB_TOTALS_XATTR};
use wire::status::FsError;

use crate::error::Error;

/// The most tasks. A further one replaces the task that has made no request for the longest time.
const MAX_TASKS: usize = 16_384;

/// A task of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::mount) struct Task {
    pub(super) job: u64,
    pub(super) task: u64,
}

impl Task {
    /// Reads `JOB.TASK`.
    pub(super) fn parse(text: &str) -> Option<Task> {
        let (job, task) = text.split_once('.')?;
        Some(Task { job: job.parse().ok()?, task: task.parse().ok()? })
    }
}

#[derive(Debug)]
struct Total {
    counts: IoCounts,
    updated: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Totals(BTreeMap<Task, Total>);

impl Totals {
    pub(super) fn add(&mut self, task: Task, mut counts: IoCounts) {
        if let Some(before) = self.0.remove(&task) {
            counts += before.counts;
        } else if self.0.len() >= MAX_TASKS
            && let Some((&oldest, _)) = self.0.iter().min_by_key(|(_, total)| total.updated)
        {
            self.0.remove(&oldest);
        }
        self.0.insert(task, Total { counts, updated: Instant::now() });
    }

    pub(super) fn all(&self) -> Vec<(Task, IoCounts)> {
        self.0.iter().map(|(task, total)| (*task, total.counts)).collect()
    }

    /// Reads an attribute whose name begins with [`JOB_TOTALS_XATTR`].
    pub(super) fn read_attribute(&mut self, name: &[u8]) -> Result<Bytes, Error> {
        let (task, forgets) = parse(name).ok_or(FsError::NoAttribute)?;
        if forgets {
            self.0.remove(&task);
            return Ok(Bytes::new());
        }
        let counts = self.0.get(&task).map(|total| total.counts).unwrap_or_default();
        Ok(serde_json::json!(counts).to_string().into())
    }
}

/// The task in an attribute's name, and whether the name ends in `.forget`.
pub(super) fn parse(name: &[u8]) -> Option<(Task, bool)> {
    let rest = std::str::from_utf8(name).ok()?.strip_prefix(JOB_TOTALS_XATTR)?;
    let forgotten = rest.strip_suffix(".forget");
    Some((Task::parse(forgotten.unwrap_or(rest))?, forgotten.is_some()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn read(totals: &mut Totals, rest: &str) -> Result<Bytes, Error> {
        totals.read_attribute(format!("{JOB_TOTALS_XATTR}{rest}").as_bytes())
    }

    fn writes(totals: &mut Totals, rest: &str) -> u64 {
        serde_json::from_slice::<IoCounts>(&read(totals, rest).unwrap()).unwrap().writes
    }

    #[test]
    fn totals_stay_until_they_are_forgotten_or_the_oldest() {
        let one = IoCounts { writes: 1, ..IoCounts::default() };
        let mut totals = Totals::default();
        for job in (1..=MAX_TASKS as u64).chain([1, 99_999]) {
            totals.add(Task { job, task: 1 }, one);
        }
        assert_eq!(
            ["1.1", "1.1", "1.2", "2.1", "3.1"].map(|rest| writes(&mut totals, rest)),
            [2, 2, 0, 0, 1]
        );
        assert!(read(&mut totals, "1.1.forget").unwrap().is_empty());
        assert_eq!(writes(&mut totals, "1.1"), 0);
        for invalid in ["", "1", "1.x", "1.1.1", ".forget", "-1.1"] {
            assert!(read(&mut totals, invalid).is_err(), "{invalid}");
        }
    }
}
