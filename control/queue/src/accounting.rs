//! Finds the ends of jobs in the accounting. It reads from the newest line back, so the cost of a question about recent
//! jobs does not grow with the file.
//!
//! 1. A line that the journal and a file both have comes once (`each_line_comes_once_across_journal_and_rotation`).
//! 2. Lines are nearly in the order of their ends. The search stops after `OLD_LINES_MAX` lines in a row that are too
//!    old (`a_search_stops_where_the_lines_are_too_old`).
//! 3. A search holds one block of a file, and the caller decides which lines stay in memory
//!    (`memory_does_not_grow_with_the_accounting` in the tests of `control`).

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::ops::ControlFlow;
use std::path::Path;

use files::layout::Layout;
use files::{At, Result, disk};
use plan::accounting::Entry;
use plan::slurm::is_task_number;
use plan::{JobId, Queue, TaskId};

use crate::paths::QueuePaths;
use crate::{ledger, recover};

/// A host that was partitioned reports fewer old ends at once.
const OLD_LINES_MAX: usize = 1_000;
/// How much earlier than a job with a lower number a job may seem to be submitted, by the clocks of two hosts.
const CLOCK_MARGIN_S: i64 = 600;
const BLOCK: u64 = 256 << 10;
/// No line is this long, so a file with one is no accounting file.
pub const LINE_MAX: u64 = 16 << 20;
const COMPRESSED: [&str; 4] = ["gz", "xz", "zst", "bz2"];

/// The lines that a caller wants. An empty set selects all.
#[derive(Debug, Default)]
pub struct Wanted {
    /// The earliest end.
    pub since_s: i64,
    /// The jobs.
    pub jobs: BTreeSet<JobId>,
    /// The names of the owners.
    pub owners: BTreeSet<String>,
    /// The most lines to examine.
    pub lines_max: Option<usize>,
}

/// Decides where a search ends.
struct Horizon {
    /// No wanted line ends before this.
    bound_s: i64,
    old_lines: usize,
}

impl Horizon {
    fn at(bound_s: i64) -> Horizon {
        Horizon { bound_s, old_lines: 0 }
    }

    fn pass(&mut self, ended_s: i64) -> ControlFlow<()> {
        self.old_lines = if ended_s < self.bound_s { self.old_lines + 1 } else { 0 };
        if self.is_reached() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn is_reached(&self) -> bool {
        self.old_lines >= OLD_LINES_MAX
    }
}

/// A line's owner, job, time of submission and time of end.
fn head(line: &str) -> Option<(&str, JobId, i64, i64)> {
    let mut fields = line.split(':');
    let (owner, job) = (fields.nth(3)?, fields.nth(1)?.parse().ok()?);
    Some((owner, JobId(job), fields.nth(2)?.parse().ok()?, fields.nth(1)?.parse().ok()?))
}

/// Gives the lines of a file to `take`, the last one first. That one may lack its newline. A missing file has none.
fn read_backwards(path: &Path, mut take: impl FnMut(&str) -> ControlFlow<()>) -> Result<ControlFlow<()>> {
    let Some(mut file) = disk::optional(File::open(path).at("open", path))? else {
        return Ok(ControlFlow::Continue(()));
    };
    let (mut end, mut size) = (file.metadata().at("stat", path)?.len(), BLOCK);
    while end > 0 && size <= LINE_MAX {
        let start = end.saturating_sub(size);
        let mut block = Vec::with_capacity((end - start) as usize);
        file.seek(SeekFrom::Start(start)).at("read", path)?;
        (&file).take(end - start).read_to_end(&mut block).at("read", path)?;
        let after_break = block.iter().position(|byte| *byte == b'\n').map(|at| at + 1);
        let first = if start == 0 { Some(0) } else { after_break.filter(|first| *first < block.len()) };
        let Some(first) = first else {
            size *= 2;
            continue;
        };
        let text = String::from_utf8_lossy(&block[first..]);
        if text.split_inclusive('\n').rev().try_for_each(&mut take).is_break() {
            return Ok(ControlFlow::Break(()));
        }
        end = start + first as u64;
    }
    Ok(ControlFlow::Continue(()))
}

/// Gives the wanted lines to `found`, the newest first and each with its job. `recent` has the lines of the journal's
/// tail, which a file may lack so far. Rotated files count unless they are compressed or closed to this user.
pub fn search(
    layout: &Layout,
    recent: &[String],
    wanted: &Wanted,
    mut found: impl FnMut(JobId, &str),
) -> Result<()> {
    search_until(layout, recent, wanted, |job, line| {
        found(job, line);
        ControlFlow::Continue(())
    })
}

/// A [`search`] that `found` can end.
pub fn search_until(
    layout: &Layout,
    recent: &[String],
    wanted: &Wanted,
    mut found: impl FnMut(JobId, &str) -> ControlFlow<()>,
) -> Result<()> {
    let Wanted { since_s, jobs, owners, lines_max } = wanted;
    let mut examined = 0;
    let mut horizon = Horizon::at(*since_s);
    let mut examine = |line: &str| {
        if Some(examined) == *lines_max {
            return ControlFlow::Break(());
        }
        examined += 1;
        let Some((owner, job, submitted_s, ended_s)) = head(line) else { return ControlFlow::Continue(()) };
        if jobs.first().is_some_and(|first| job <= *first) {
            horizon.bound_s = horizon.bound_s.max(submitted_s.min(ended_s).saturating_sub(CLOCK_MARGIN_S));
        }
        if ended_s >= *since_s
            && (jobs.is_empty() || jobs.contains(&job))
            && (owners.is_empty() || owners.contains(owner))
        {
            found(job, line)?;
        }
        horizon.pass(ended_s)
    };
    if recent.iter().rev().try_for_each(|line| examine(line)).is_break() {
        return Ok(());
    }
    let recent: HashSet<&str> = recent.iter().map(String::as_str).collect();
    let mut take = |line: &str| {
        if line.ends_with('\n') && !recent.contains(line) { examine(line) } else { ControlFlow::Continue(()) }
    };
    if read_backwards(&layout.accounting(), &mut take)?.is_continue() {
        for (path, _) in ledger::rotated(layout)? {
            if path.extension().is_some_and(|ending| COMPRESSED.iter().any(|known| ending == *known)) {
                continue;
            }
            match read_backwards(&path, &mut take) {
                Ok(ControlFlow::Break(())) => break,
                Err(error) if !error.is_denied() => return Err(error),
                _ => {}
            }
        }
    }
    Ok(())
}

/// The tasks of arrays that have some short numbers: those that the queue knows, and those of the arrays with a task that
/// has ended since `since_s`. Numbers are reused, and the newest array wins. Other numbers cost no read.
pub fn find_tasks(
    layout: &Layout,
    queue: &Queue,
    recent: &[String],
    mut numbers: BTreeSet<u64>,
    since_s: i64,
) -> Result<BTreeMap<u64, (JobId, TaskId)>> {
    let mut found = BTreeMap::new();
    numbers.retain(|number| is_task_number(*number) && !queue.jobs.contains_key(&JobId(*number)));
    numbers.retain(|number| {
        let (job, task) = queue.find_raw_id(*number);
        found.extend(task.map(|task| (*number, (job, task))));
        task.is_none()
    });
    if numbers.is_empty() {
        return Ok(found);
    }
    let mut last_job = None;
    search_until(layout, recent, &Wanted { since_s, ..Wanted::default() }, |job, line| {
        // Parsing is slow, and each line of an array has all its numbers.
        let may_have_numbers = last_job.replace(job) != Some(job) && line.contains("task_numbers");
        if let Some(entry) = may_have_numbers.then(|| Entry::parse(line)).flatten() {
            numbers.retain(|number| {
                let task = entry.task_of_raw_id(*number);
                found.extend(task.map(|task| (*number, (job, task))));
                task.is_none()
            });
        }
        if numbers.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    Ok(found)
}

/// All entries of some jobs, the oldest first.
pub fn entries_of(layout: &Layout, jobs: &BTreeSet<JobId>) -> Result<Vec<Entry>> {
    let recent: Vec<String> =
        recover::view(layout)?.ledgers.into_iter().map(|(_, ledger)| ledger.line).collect();
    let wanted = Wanted { jobs: jobs.clone(), ..Wanted::default() };
    let mut entries = Vec::new();
    search(layout, &recent, &wanted, |_, line| entries.extend(Entry::parse(line)))?;
    entries.reverse();
    Ok(entries)
}

/// Finds the lines of one job in the files that the caller chooses, the newest file first.
///
/// It stops before the job's own submission, which the queue or the job's last line shows. So it finds a job wherever
/// that is, even in lines from another scheduler, whose numbers are not in the order of time.
pub struct JobSearch {
    job: JobId,
    /// `None` until the submission is known.
    horizon: Option<Horizon>,
}

impl JobSearch {
    /// Begins a search. The queue may know when the job was submitted.
    pub fn new(queue: &Queue, job: JobId) -> JobSearch {
        let finished = || queue.finished.iter().map(|finished| &finished.new).find(|new| new.id == job);
        let known = queue.jobs.get(&job).map(|live| &live.new).or_else(finished);
        JobSearch { job, horizon: known.map(|new| Horizon::at(new.submitted_ms / 1000 - CLOCK_MARGIN_S)) }
    }

    /// The job's lines in the next file that `wants` accepts, the oldest first.
    pub fn read(&mut self, path: &Path, wants: impl Fn(&str) -> bool) -> Result<Vec<String>> {
        let mut found = Vec::new();
        if self.horizon.as_ref().is_some_and(Horizon::is_reached) {
            return Ok(found);
        }
        let take = |line: &str| {
            let parsed = head(line);
            if parsed.is_none_or(|(_, job, ..)| job == self.job) && wants(line) {
                found.push(line.to_owned());
            }
            let Some((_, job, submitted_s, ended_s)) = parsed else { return ControlFlow::Continue(()) };
            if job == self.job {
                let bound_s = submitted_s.min(ended_s).saturating_sub(CLOCK_MARGIN_S);
                let horizon = self.horizon.get_or_insert(Horizon::at(bound_s));
                horizon.bound_s = horizon.bound_s.min(bound_s);
            }
            self.horizon.as_mut().map_or(ControlFlow::Continue(()), |horizon| horizon.pass(ended_s))
        };
        // The horizon keeps the reason for which the reading has ended.
        let _is_reached = read_backwards(path, take)?;
        found.reverse();
        Ok(found)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use plan::accounting::deletion_line;
    use plan::planner::testing::{Bench, new_job};
    use plan::{NewJob, TaskRange};

    use super::*;

    /// A job that was submitted, has started and has ended at `at_s`.
    fn line(job: u64, at_s: i64) -> String {
        format!("q:n:g:ann:name:{job}:sge:0:{at_s}:{at_s}:{at_s}{}\n", ":0".repeat(34))
    }

    fn jobs(dir: &Path, recent: &[String], wanted: &Wanted) -> Vec<u64> {
        let mut found = Vec::new();
        search(&Layout::new(dir), recent, wanted, |job, _| found.push(job.0)).unwrap();
        found
    }

    #[test]
    fn each_line_comes_once_across_journal_and_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let long = line(2, 9).replace("name", &"n".repeat(3 * BLOCK as usize));
        std::fs::write(dir.path().join("accounting.2.gz"), line(9, 9)).unwrap();
        std::fs::write(dir.path().join("accounting.1"), line(1, 9) + &long).unwrap();
        let torn = line(5, 9);
        let current = line(3, 9) + "damaged\n" + &line(4, 9) + torn.trim_end();
        std::fs::write(dir.path().join("accounting"), current).unwrap();
        assert_eq!(jobs(dir.path(), &[line(4, 9), line(5, 9)], &Wanted::default()), [5, 4, 3, 2, 1]);
    }

    #[test]
    fn the_accounting_knows_the_task_numbers_that_the_queue_has_forgotten() {
        let mut bench = Bench::with_hosts(&[], &[]);
        let new = NewJob { slurm: Some(Box::default()), ..new_job(7, TaskRange::new(2, 8, 3)) };
        let new = bench.queue.numbered(new);
        let number = new.raw_id(Some(TaskId(5)));
        let job = bench.submit(new);
        let ended =
            deletion_line(&bench.settings, &bench.queue.jobs[&job], (None, false), None, 9_000).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        let task = Some((job, TaskId(5)));
        let find = |queue: &Queue, number: u64| {
            find_tasks(&layout, queue, &[], [number].into(), 0).unwrap().remove(&number)
        };
        assert_eq!(find(&bench.queue, number), task);
        std::fs::write(layout.accounting(), ended + &line(8, 9)).unwrap();
        let found = |number| find(&Queue::default(), number);
        assert_eq!([found(number), found(number + 2), found(7)], [task, None, None]);
    }

    #[test]
    fn a_search_stops_where_the_lines_are_too_old() {
        let dir = tempfile::tempdir().unwrap();
        // The first line is out of order, and shows whether the search has come that far.
        let lines: String = (1..=6_000).map(|job| line(job, job as i64 * 10)).collect();
        std::fs::write(dir.path().join("accounting"), line(5_000, 70_000) + &lines + &line(7, 70)).unwrap();
        let found = |wanted: Wanted| jobs(dir.path(), &[], &wanted);
        assert_eq!(found(Wanted::default()).len(), 6_002);
        assert_eq!(found(Wanted { since_s: 59_990, ..Wanted::default() }), [6_000, 5_999]);
        assert_eq!(found(Wanted { jobs: [JobId(5_000)].into(), ..Wanted::default() }), [5_000]);
        assert_eq!(found(Wanted { jobs: [JobId(7)].into(), ..Wanted::default() }), [7, 7]);
        assert_eq!(found(Wanted { lines_max: Some(2), ..Wanted::default() }), [7, 6_000]);
        assert!(found(Wanted { owners: ["bob".to_owned()].into(), ..Wanted::default() }).is_empty());
    }
}
