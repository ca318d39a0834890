//! The value of `--jobs`.

use std::collections::BTreeMap;

use plan::{JobId, Ranges};

use super::JobRow;
use crate::Failure;
use crate::slurm::JobRef;

/// The jobs that a command line names. Without any, it means all.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    /// The task numbers of each job; `None` for all.
    jobs: BTreeMap<JobId, Option<Ranges>>,
    /// The words that named them, with repetitions.
    pub count: usize,
    /// The steps that they name.
    pub steps: Vec<String>,
}

impl Selection {
    pub fn parse(lists: &[&str]) -> Result<Selection, Failure> {
        let mut selection = Selection::default();
        for word in lists.iter().flat_map(|list| JobRef::split(list)) {
            let JobRef { job, tasks, step } =
                JobRef::parse(word).ok_or_else(|| Failure::new(format!("Invalid job id: {word}")))?;
            match (selection.jobs.entry(job).or_insert_with(|| Some(Ranges::default())), tasks) {
                (Some(known), Some(tasks)) => known.unite(&tasks),
                (known, _) => *known = None,
            }
            selection.count += 1;
            selection.steps.extend(step);
        }
        Ok(selection)
    }

    pub fn ids(&self) -> impl Iterator<Item = JobId> {
        self.jobs.keys().copied()
    }

    /// Whether it means some task of a job.
    pub(super) fn has(&self, job: JobId) -> bool {
        self.jobs.is_empty() || self.jobs.contains_key(&job)
    }

    /// Whether it means some task of a row.
    pub fn touches(&self, row: &JobRow<'_>) -> bool {
        match (self.jobs.get(&row.id), &row.tasks) {
            (Some(None), _) => true,
            (Some(Some(wanted)), Some(tasks)) => tasks.iter().any(|task| wanted.contains(task)),
            _ => self.jobs.is_empty(),
        }
    }

    /// Keeps the rows that are meant. A task that is named gets a row of its own.
    pub(super) fn apply<'a>(&self, rows: Vec<JobRow<'a>>) -> Vec<JobRow<'a>> {
        if self.jobs.is_empty() {
            return rows;
        }
        let mut kept = Vec::new();
        for mut row in rows {
            match (self.jobs.get(&row.id), &mut row.tasks) {
                (Some(None), _) => kept.push(row),
                (Some(Some(wanted)), Some(tasks)) => {
                    tasks.intersect(wanted);
                    kept.extend(row.each_task());
                }
                _ => {}
            }
        }
        kept
    }
}
