//! The value of `--jobs`.

use std::collections::BTreeMap;

use plan::{JobId, Ranges};
use queue::view::View;

use super::JobRow;
use crate::Failure;
use crate::slurm::JobRef;

/// The jobs that a command line names. Without any, it means all.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    /// The task numbers of each job; `None` for all.
    jobs: BTreeMap<JobId, Option<Ranges>>,
    /// The same for the words that name no step.
    whole: BTreeMap<JobId, Option<Ranges>>,
    /// The words that name a step.
    steps: Vec<JobRef>,
    /// The number of all words, with repetitions.
    pub count: usize,
}

fn add(jobs: &mut BTreeMap<JobId, Option<Ranges>>, word: &JobRef) {
    match (jobs.entry(word.job).or_insert_with(|| Some(Ranges::default())), &word.tasks) {
        (Some(known), Some(tasks)) => known.unite(tasks),
        (known, _) => *known = None,
    }
}

/// Whether some tasks of a row's job, or all, include one of the row.
fn includes(wanted: Option<&Ranges>, row: &JobRow<'_>) -> bool {
    wanted.is_none_or(|wanted| row.tasks.iter().flat_map(Ranges::iter).any(|task| wanted.contains(task)))
}

impl Selection {
    /// Reads the words of some lists. A component, such as `12+1`, stands for its job.
    pub fn words(lists: &[&str]) -> Result<Vec<JobRef>, Failure> {
        let read = |word: &str| {
            let whole = word.split_once('+').map(|(job, rest)| {
                job.to_owned() + rest.trim_start_matches(|char: char| char.is_ascii_digit())
            });
            JobRef::parse(whole.as_deref().unwrap_or(word))
                .ok_or_else(|| Failure::new(format!("Invalid job id: {word}")))
        };
        lists.iter().flat_map(|list| JobRef::split(list)).map(read).collect()
    }

    /// The own number of a task counts only if the task has not ended before `since_s`.
    pub fn new(words: &[JobRef], view: &View, since_s: i64) -> Result<Selection, Failure> {
        let mut selection = Selection { count: words.len(), ..Selection::default() };
        for word in JobRef::resolve_all(words, view, since_s)? {
            add(&mut selection.jobs, &word);
            match word.step {
                Some(_) => selection.steps.push(word),
                None => add(&mut selection.whole, &word),
            }
        }
        Ok(selection)
    }

    /// Whether it means a row with all its steps.
    pub fn names_whole(&self, row: &JobRow<'_>) -> bool {
        self.whole.get(&row.id).map_or(self.count == 0, |tasks| includes(tasks.as_ref(), row))
    }

    /// Whether a word names this step of a row.
    pub fn names_step(&self, row: &JobRow<'_>, step: &str) -> bool {
        let means = |word: &JobRef| {
            word.job == row.id && word.step.as_deref() == Some(step) && includes(word.tasks.as_ref(), row)
        };
        self.steps.iter().any(means)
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
        self.jobs.get(&row.id).map_or(self.jobs.is_empty(), |tasks| includes(tasks.as_ref(), row))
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
