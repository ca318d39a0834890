//! The reader of the accounting, with its rotated files. It reads from the newest line back, so the cost of a question about recent
//! jobs does not grow with the file.
//!
//! 1. A line that the journal and a file both have comes once (`each_line_comes_once_across_journal_and_rotation`), and
//!    so does one of two files (`line_of_two_files_comes_once`).
//! 2. Lines are nearly in the order of their ends. The search stops after `OLD_LINES_MAX` lines in a row that are too
//!    old (`a_search_stops_where_the_lines_are_too_old`).
//! 3. A search holds one block of a file, and the caller decides which lines stay in memory
//!    (`memory_does_not_grow_with_the_accounting` in the tests of `control`).

mod file;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Seek, Write};
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use files::layout::Layout;
use files::{At, Error, Result};
use plan::accounting::{Entry, Head, Line};
use plan::slurm::is_task_number;
use plan::{JobId, Queue, TaskId};

use crate::paths::QueuePaths;
use crate::{ledger, recover};
use file::{BLOCK, Sequence};
pub use file::{lines, open};

/// A host that was partitioned reports fewer old ends at once.
const OLD_LINES_MAX: usize = 1_000;
/// How much earlier than a job with a lower number a job may seem to be submitted, by the clocks of two hosts.
const CLOCK_MARGIN_S: i64 = 600;

/// The lines that a caller wants. An empty set selects all.
#[derive(Debug, Default)]
pub struct Wanted {
    /// The earliest end.
    pub since_s: i64,
    /// The jobs.
    pub jobs: BTreeSet<JobId>,
    /// The names of the owners.
    pub owners: BTreeSet<String>,
    /// The most lines to examine. Such a search leaves out compressed files, which take long to open.
    pub lines_max: Option<usize>,
    /// Each file that was written since `since_s` is read whole. That also finds lines which are far out of order, such as
    /// those of another scheduler.
    pub is_exhaustive: bool,
}

/// Decides where a search ends.
struct Horizon {
    /// No wanted line ends before this.
    bound_s: i64,
    old_lines: usize,
    /// A line of the first wanted job has given the bound.
    is_exact: bool,
}

impl Horizon {
    fn pass(&mut self, head: &Head<'_>, first: Option<JobId>) -> ControlFlow<()> {
        let submitted_s = head.submitted_s.min(head.ended_s).saturating_sub(CLOCK_MARGIN_S);
        if !self.is_exact && first.is_some_and(|first| head.job <= first) {
            self.is_exact = first == Some(head.job);
            self.bound_s = if self.is_exact { submitted_s } else { self.bound_s.max(submitted_s) };
        }
        self.old_lines = if head.ended_s < self.bound_s { self.old_lines + 1 } else { 0 };
        if self.old_lines >= OLD_LINES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

/// Gives the wanted lines to `found`, the newest first and each with its job. `recent` has the lines of the journal's
/// tail, which a file may lack so far. Rotated files count unless they are closed to this user.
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
    let Wanted { since_s, jobs, owners, lines_max, is_exhaustive } = wanted;
    let mut examined = 0;
    let mut horizon = Horizon { bound_s: *since_s, old_lines: 0, is_exact: false };
    let mut examine = |line: &str| {
        if Some(examined) == *lines_max {
            return ControlFlow::Break(());
        }
        examined += 1;
        let Some(head) = Head::parse(line) else { return ControlFlow::Continue(()) };
        if head.ended_s >= *since_s
            && (jobs.is_empty() || jobs.contains(&head.job))
            && (owners.is_empty() || owners.contains(head.owner))
        {
            found(head.job, line)?;
        }
        if *is_exhaustive { ControlFlow::Continue(()) } else { horizon.pass(&head, jobs.first().copied()) }
    };
    if recent.iter().rev().try_for_each(|line| examine(line)).is_break() {
        return Ok(());
    }
    let recent: BTreeSet<&str> = recent.iter().map(String::as_str).collect();
    // The master may still be writing a line that lacks its newline.
    let is_new = |line: &str| match line.ends_with('\n') {
        true => !recent.contains(line),
        false => Line::parse(line).is_some() && !recent.iter().any(|whole| whole.starts_with(line)),
    };
    let mut take = |line: &str| if is_new(line) { examine(line) } else { ControlFlow::Continue(()) };
    let mut sequence = Sequence::default();
    let mut read =
        |path: &Path| match open(path).and_then(|file| sequence.read(file, &mut take)).at("read", path) {
            Err(error) if error.is_not_found() => Ok(ControlFlow::Continue(())),
            other => other,
        };
    // The rotated files are listed later, so a rotation meanwhile hides no line.
    if read(&layout.accounting())?.is_break() {
        return Ok(());
    }
    for (path, meta) in ledger::rotated(layout)? {
        if meta.mtime() < since_s.saturating_sub(CLOCK_MARGIN_S)
            || (lines_max.is_some() && file::decompressor(&path).is_some())
        {
            continue;
        }
        match read(&path) {
            Ok(ControlFlow::Break(())) => break,
            Err(error) if !error.is_denied() => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Gives `take` the wanted lines that `selects` accepts, the oldest first. A long result waits in a temporary file.
/// Returns whether there was any.
pub fn in_order<E: From<Error>>(
    layout: &Layout,
    recent: &[String],
    wanted: &Wanted,
    selects: impl Fn(&Line<'_>) -> bool,
    mut take: impl FnMut(&Line<'_>) -> std::result::Result<(), E>,
) -> std::result::Result<bool, E> {
    let temporary = std::env::temp_dir();
    let mut found = std::io::BufWriter::new(tempfile::spooled_tempfile(BLOCK as usize));
    let mut written = Ok(());
    search_until(layout, recent, wanted, |_, text| {
        if Line::parse(text).is_some_and(|line| selects(&line)) {
            written = writeln!(found, "{}", text.trim_end_matches('\n'));
        }
        if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    let mut end = written
        .and_then(|()| found.flush())
        .and_then(|()| found.stream_position())
        .at("write to", &temporary)?;
    let has_any = end > 0;
    let mut taken = Ok(());
    let _taken_says_why = file::read_backwards(found.get_mut(), &mut end, |text| {
        taken = Line::parse(text).iter().try_for_each(&mut take);
        if taken.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })
    .at("read in", &temporary)?;
    taken.map(|()| has_any)
}

/// The lines of the journal's tail.
pub fn recent(layout: &Layout) -> Result<Vec<String>> {
    Ok(recover::view(layout)?.ledgers.into_iter().map(|(_, ledger)| ledger.line).collect())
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
    let wanted = Wanted { jobs: jobs.clone(), ..Wanted::default() };
    let mut entries = Vec::new();
    search(layout, &recent(layout)?, &wanted, |_, line| entries.extend(Entry::parse(line)))?;
    entries.reverse();
    Ok(entries)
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
        std::fs::write(dir.path().join("accounting.2"), line(9, 9)).unwrap();
        assert!(
            std::process::Command::new("gzip")
                .arg(dir.path().join("accounting.2"))
                .status()
                .unwrap()
                .success()
        );
        let earlier = std::time::SystemTime::now() - std::time::Duration::from_secs(60);
        std::fs::File::open(dir.path().join("accounting.2.gz")).unwrap().set_modified(earlier).unwrap();
        std::fs::write(dir.path().join("accounting.1"), line(1, 9) + &long).unwrap();
        let torn = line(5, 9);
        let current = line(3, 9) + "damaged\n" + &line(4, 9) + torn.trim_end();
        std::fs::write(dir.path().join("accounting"), current).unwrap();
        assert_eq!(jobs(dir.path(), &[line(4, 9), line(5, 9)], &Wanted::default()), [5, 4, 3, 2, 1, 9]);
    }

    fn ended_in_turn(jobs: std::ops::RangeInclusive<u64>) -> String {
        jobs.map(|job| line(job, job as i64 * 60)).collect()
    }

    #[test]
    fn line_of_two_files_comes_once() {
        // The present file continues the rotated one, is its original, or repeats its last lines.
        for first in [5_001, 1, 4_995] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join("accounting.1"), ended_in_turn(1..=5_000)).unwrap();
            std::fs::write(dir.path().join("accounting"), ended_in_turn(first..=5_009)).unwrap();
            assert_eq!(jobs(dir.path(), &[], &Wanted::default()), Vec::from_iter((1..=5_009).rev()));
        }
    }

    #[test]
    fn a_rotation_during_a_search_hides_no_line() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        std::fs::write(layout.accounting(), ended_in_turn(1..=9_000)).unwrap();
        let mut found = Vec::new();
        search(&layout, &[], &Wanted::default(), |job, _| {
            if found.is_empty() {
                std::fs::copy(layout.accounting(), dir.path().join("accounting.1")).unwrap();
                std::fs::write(layout.accounting(), "").unwrap();
            }
            found.push(job.0);
        })
        .unwrap();
        assert_eq!(found, Vec::from_iter((1..=9_000).rev()));
    }

    #[test]
    fn the_runs_of_a_job_come_in_order_across_files() {
        // The runs of job 9,000 are far apart, and the last one has no newline.
        let run = |at_s: i64| line(9_000, at_s).replacen(&at_s.to_string(), "6000", 1);
        let dir = tempfile::tempdir().unwrap();
        let rotated = ended_in_turn(1..=100) + &run(6_001) + &ended_in_turn(101..=1_300);
        let present = run(78_001) + "damaged\n" + &ended_in_turn(1_301..=2_500) + run(150_001).trim_end();
        std::fs::write(dir.path().join("accounting.1"), rotated).unwrap();
        std::fs::write(dir.path().join("accounting"), present).unwrap();
        for (job, expected) in
            [(9_000, vec![6_001, 78_001, 150_001]), (2_500, vec![150_000]), (1, vec![60]), (7_777, vec![])]
        {
            let wanted = Wanted { jobs: [JobId(job)].into(), ..Wanted::default() };
            let mut ends = Vec::new();
            let take = |line: &Line<'_>| {
                ends.push(line.number(11) as u64);
                Ok::<_, Error>(())
            };
            assert_eq!(
                in_order(&Layout::new(dir.path()), &[], &wanted, |_| true, take).unwrap(),
                job != 7_777
            );
            assert_eq!(ends, expected);
        }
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
