//! Rebuilds the queue. It is that of the backup, and any of its jobs may have run since.

use std::path::Path;

use files::disk::{self, Disk};
use files::layout::{Layout, create_once};
use files::{Error, Result, message};
use plan::ids::plain_number;
use plan::{JobId, Queue, Record};
use queue::paths::QueuePaths;
use queue::{claims, submission};

use super::lost_files;
use crate::master::repair::Merge;

/// The job numbers that are skipped for each step of the count of rollbacks.
pub(super) const SKIPPED_JOB_NUMBERS: u64 = 1_000_000;
/// The message in the rebuild's directory with the first job number after it.
const FIRST_JOB: &str = "first-job";
/// The file there with the jobs that the rebuild has held, one a line.
pub(super) const HELD: &str = "held";

fn apply(queue: &mut Queue, record: Option<Record>) -> Result<()> {
    let Some(record) = record else { return Ok(()) };
    queue.apply(&record).map(drop).map_err(|why| Error::InvalidRecord { seq: 0, reason: why.0 })
}

/// Keeps every task from starting, and returns the jobs that had no user hold.
fn hold_all(queue: &mut Queue) -> Result<Vec<JobId>> {
    let runs = queue.all_runs().flat_map(|(key, _, run)| run.hosts().map(move |host| (key, host.to_owned())));
    for (key, host) in runs.collect::<Vec<_>>() {
        // Its host goes on with the run if it still has it, and else reports it as lost.
        let taken = queue.report_taken(&host, &[key]);
        apply(queue, taken)?;
    }
    let held: Vec<JobId> = queue.jobs.values().filter(|job| !job.new.hold).map(|job| job.new.id).collect();
    for job in &held {
        apply(queue, Some(Record::Held { job: *job, hold: true, tasks: None }))?;
    }
    Ok(held)
}

/// Forgets the jobs without a run whose submission is gone. They have ended since, with an unknown outcome.
fn forget_ended(layout: &Layout, queue: &mut Queue, note_progress: &dyn Fn()) -> Result<()> {
    let idle = queue.jobs.values().filter(|job| job.runs.is_empty());
    for new in idle.map(|job| job.new.clone()).collect::<Vec<_>>() {
        note_progress();
        if submission::find(layout, new.id, &new.digest)?.is_none() {
            tracing::warn!(job = %new.id, "the job has ended since the backup, and its outcome is unknown");
            queue.forget(new.id);
        }
    }
    Ok(())
}

/// The first number that the lost state has not given out. It is stored, so a repeated rebuild skips no further.
fn first_job(layout: &Layout, queue: &Queue, dir: &Path, steps: u64) -> Result<u64> {
    let stored = message::read(&dir.join(FIRST_JOB))?;
    if let Some(first) = stored.and_then(|text| plain_number(&String::from_utf8_lossy(&text))) {
        return Ok(first);
    }
    let mut used = claims::closed_ranges(layout)?;
    used.unite(&queue.accepted);
    let highest = used.intervals().last().map_or(0, |(_, last)| last);
    let first = highest + 1 + steps * SKIPPED_JOB_NUMBERS;
    message::replace(&Disk::default(), dir, FIRST_JOB, first.to_string().as_bytes())?;
    Ok(first)
}

/// Stores a queue in which nothing starts, and closes the job numbers that the lost state may have given out. `dir` is the
/// rebuild's directory. Returns the first free number.
pub(super) fn rebuild(layout: &Layout, dir: &Path, steps: u64, note_progress: &dyn Fn()) -> Result<u64> {
    let disk = Disk::default();
    // The lost state has obeyed these commands, and a second `qrls` would start its job again.
    for name in disk::names(&layout.incoming())? {
        lost_files::set_aside(layout, &Path::new("jobs/incoming").join(name), dir)?;
    }
    let mut merge = Merge::of_what_is_left(layout, note_progress)?;
    let queue = &mut merge.state.queue;
    let mut held = hold_all(queue)?;
    forget_ended(layout, queue, note_progress)?;
    held.extend(&merge.report.held);
    held.retain(|job| queue.jobs.contains_key(job));
    let list: String = held.iter().map(|job| format!("{job}\n")).collect();
    create_once(&disk, dir, HELD, &list, 0o644)?;

    let first = first_job(layout, queue, dir, steps)?;
    queue.accepted.insert_range(1, first - 1);
    merge.store(layout)?;
    claims::Closed::default().close_below(&disk, layout, first)?;
    claims::set_first_id(&disk, layout, first)?;
    Ok(first)
}
