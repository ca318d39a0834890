//! The ends that a listing takes from the accounting.
//!
//! A task's last final line replaces the earlier ones, even if the listing does not select it. So one search finds the
//! jobs that have a selected line, and a second one follows the tasks of only those jobs. The memory then grows with the
//! rows, and not with the file.
//!
//! 1. A line that is left out still replaces an earlier one (`unselected_line_replaces_an_earlier_one`).

use std::collections::{BTreeMap, BTreeSet};

use plan::accounting::Entry;
use plan::{JobId, Ranges};
use queue::accounting::{self, Wanted};

use super::{JobRow, Listing, tasks_left};
use crate::Failure;

/// An entry that has a row.
#[derive(Debug)]
pub(super) struct End {
    pub entry: Entry,
    /// Those of its tasks that neither the queue nor a later line has.
    pub tasks: Ranges,
}

#[derive(Debug, Default)]
pub(super) struct Ends {
    /// The newest first.
    pub selected: Vec<End>,
    /// The tasks that have a final line or are not over. It has the selected jobs and the queue's finished ones.
    pub covered: BTreeMap<JobId, Ranges>,
}

fn tasks_of(entry: &Entry) -> Ranges {
    entry.tasks.clone().unwrap_or_else(|| Ranges::from_iter([1]))
}

impl Ends {
    /// Finds the wanted ends whose rows `selects` accepts.
    pub fn find(
        listing: &Listing,
        wanted: &Wanted,
        selects: impl Fn(&JobRow<'_>) -> bool,
    ) -> Result<Ends, Failure> {
        let view = &listing.view;
        let is_selected = |entry: &Entry, tasks: Ranges| selects(&JobRow::of_entry(listing, entry, tasks));
        let mut jobs: BTreeSet<JobId> = wanted.jobs.clone();
        if jobs.is_empty() {
            jobs.extend(view.queue.finished.iter().map(|job| job.new.id));
            accounting::search(&view.layout, &view.lines, wanted, |job, line| {
                if !jobs.contains(&job)
                    && Entry::parse(line).is_some_and(|entry| is_selected(&entry, tasks_of(&entry)))
                {
                    jobs.insert(job);
                }
            })?;
        }
        let mut ends = Ends::default();
        accounting::search(&view.layout, &view.lines, wanted, |job, line| {
            if !jobs.contains(&job) {
                return;
            }
            let Some(mut entry) = Entry::parse(line) else { return };
            let mut tasks = tasks_of(&entry);
            if entry.is_final {
                let live = || view.queue.jobs.get(&job).map(tasks_left).unwrap_or_default();
                let covered = ends.covered.entry(job).or_insert_with(live);
                tasks.subtract(covered);
                covered.unite(&tasks);
                // A task that was queued again after this end has had an earlier run.
                let runs = || view.queue.jobs.get(&job).into_iter().flat_map(|job| &job.runs);
                let is_live = |number: u32| {
                    runs().any(|(task, run)| run.run == number && tasks_of(&entry).contains(task.0))
                };
                if tasks.is_empty()
                    && entry.slurm.as_ref().is_some_and(|details| details.run > 0 && !is_live(details.run))
                {
                    entry.is_final = false;
                    tasks = tasks_of(&entry);
                }
            }
            if !tasks.is_empty() && is_selected(&entry, tasks.clone()) {
                ends.selected.push(End { entry, tasks });
            }
        })?;
        Ok(ends)
    }
}
