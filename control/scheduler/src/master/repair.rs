//! `brickyard master recover`: makes a queue out of a journal that no longer replays.
//!
//! If two masters have been active at once, each has written its own history. This applies the records of all
//! histories in file order and drops those that contradict the queue so far. A job that either master has started
//! therefore counts as started, and one that either has seen end counts as ended.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use files::clock::now_ms;
use files::disk::{self, Disk};
use files::layout::Layout;
use files::{At, Error, Result, drop_box, shown};
use ha::attributes::Reach;
use ha::held::{HeldLock, Terms};
use plan::ids::plain_number;
use plan::{JobId, Ledger, NewJob, Record};
use queue::journal::{self, Journal, Part};
use queue::ledger::LedgerFile;
use queue::limits::SUBMISSION_MAX;
use queue::paths::QueuePaths;
use queue::recover::{Follower, Recovered};
use queue::snapshot::{self, Snapshot};
use queue::{claims, recover, submission};
use serde::Serialize;

use super::process::{LOCK_POLL, contender};

/// How long the lock is waited for. A master that fails at its start holds it for a moment.
const LOCK_WITHIN: Duration = Duration::from_secs(10);

/// What a recovery has done, or would do.
#[derive(Debug, Default, Serialize)]
pub struct Recovery {
    /// Why the queue could not be read. `None`: it could, and nothing was changed.
    pub problem: Option<String>,
    /// One line for each record, or gap, that was left out.
    pub dropped: Vec<String>,
    /// Jobs that were accepted but are in no record. They are queued again with a hold, because they may have run.
    pub held: Vec<JobId>,
    /// Jobs in the queue afterwards.
    pub jobs: usize,
    /// Where the old files are kept.
    pub backup: Option<PathBuf>,
}

/// The queue being rebuilt.
pub(super) struct Merge {
    pub state: Snapshot,
    ledgers: Vec<Ledger>,
    pub report: Recovery,
}

/// Recovers the queue if it cannot be read. With `dry_run` it only says what it would do.
///
/// # Errors
/// A master is active, the files are of a newer release, or they cannot be read or written.
pub fn recover(root: &Path, dry_run: bool) -> Result<Recovery> {
    let layout = Layout::pinned(root)?;
    let _held = if dry_run || problem(&layout)?.is_none() { None } else { Some(lock(&layout)?) };
    let Some(problem) = problem(&layout)? else { return Ok(Recovery::default()) };
    let mut merge = Merge::from_snapshot(&layout, problem)?;
    let parts = journal::parts(&layout.journal())?;
    merge.apply_parts(&layout, &parts)?;
    merge.adopt_spooled(&layout, &|| {})?;
    merge.report.jobs = merge.state.queue.jobs.len();
    if !dry_run {
        merge.report.backup = Some(back_up(&layout, &parts)?);
        merge.store(&layout)?;
    }
    Ok(merge.report)
}

fn problem(layout: &Layout) -> Result<Option<String>> {
    match recover::view(layout) {
        Ok(_) => Ok(None),
        Err(error @ (Error::InvalidRecord { .. } | Error::Format { .. })) => {
            Ok(error.to_string().split("; see `").next().map(str::to_owned))
        }
        Err(error) => Err(error),
    }
}

fn lock(layout: &Layout) -> Result<HeldLock> {
    let (mut contender, begun) = (contender(layout)?, Instant::now());
    while begun.elapsed() < LOCK_WITHIN {
        if let Some(held) = contender.try_take(Terms::with_heartbeat(Reach::Process, LOCK_WITHIN))? {
            return Ok(held);
        }
        std::thread::sleep(LOCK_POLL);
    }
    Err(Error::Config("a master is active: stop all masters first".into()))
}

/// Links the journal and the snapshot into a new directory.
fn back_up(layout: &Layout, parts: &[Part]) -> Result<PathBuf> {
    let (disk, dir) = (Disk::default(), layout.jobs().join(format!("before-recovery.{}", now_ms())));
    disk.make_dir(&dir, 0o755)?;
    let parts = parts.iter().map(|part| (layout.journal(), part.name()));
    for (from, name) in parts.chain([(layout.jobs(), snapshot::NAME.to_owned())]) {
        disk::optional(std::fs::hard_link(from.join(&name), dir.join(&name)).at("keep", &from.join(&name)))?;
    }
    disk.sync_dir(&dir)?;
    Ok(shown(&dir))
}

fn describe(record: &Record) -> String {
    match record {
        Record::Submitted(new) => format!("job {} was accepted", new.id),
        Record::Abandoned { job } => format!("the number {job} was abandoned"),
        Record::Dispatched { key, host, .. } => format!("run {key} was sent to {host}"),
        Record::Started { key, .. } => format!("run {key} started"),
        Record::Ended { key, exit, .. } => format!("run {key} ended with status {}", exit.exit_status),
        Record::Deleted { job, by, .. } => format!("job {job} was deleted by {by}"),
        Record::Altered(NewJob { id: job, .. })
        | Record::Reserved { job }
        | Record::Held { job, .. }
        | Record::Cleared { job, .. }
        | Record::OwnerNamed { job, .. } => format!("job {job} was modified"),
        Record::Revived { job, .. } => format!("job {job} was queued again"),
        Record::EndedOn { key, host, .. } => format!("run {key} ended on {host}"),
        Record::SuspensionAsked { .. } | Record::Suspended { .. } => "a run was suspended or resumed".into(),
        Record::Taken { host, .. } => format!("{host} took runs"),
        Record::Promoted { .. } | Record::Recalled { .. } => "the offer of a run changed".into(),
        Record::TimeLimited { .. } => "the time limit of a run changed".into(),
        Record::Signalled { .. } => "a run got a signal".into(),
        Record::Evicted { .. } => "a run was rescheduled".into(),
        Record::Preempted { by, .. } => format!("runs were preempted for job {by}"),
        Record::Switched { queue, .. } => format!("the queue {queue} changed its state"),
        Record::HostState { host, .. } => format!("the host {host} changed its state"),
    }
}

impl Merge {
    /// The queue of a directory that may lack any of its files. Submissions that no record has accepted are held.
    pub fn of_what_is_left(layout: &Layout, note_progress: &dyn Fn()) -> Result<Merge> {
        let mut merge = match Follower::default().take_over(&Disk::default(), layout) {
            Ok(Recovered { queue, seq, term, ledgers, .. }) => Merge {
                state: Snapshot { term, seq, queue },
                ledgers: ledgers.into_iter().map(|(_, ledger)| ledger).collect(),
                report: Recovery::default(),
            },
            Err(error @ (Error::InvalidRecord { .. } | Error::Format { .. })) => {
                let mut merge = Merge::from_snapshot(layout, error.to_string())?;
                merge.apply_parts(layout, &journal::parts(&layout.journal())?)?;
                merge
            }
            Err(error) => return Err(error),
        };
        merge.adopt_spooled(layout, note_progress)?;
        Ok(merge)
    }

    fn from_snapshot(layout: &Layout, problem: String) -> Result<Merge> {
        let mut report = Recovery { problem: Some(problem), ..Recovery::default() };
        let state = match snapshot::load(layout) {
            Err(error @ Error::Format { .. }) => {
                report.dropped.push(format!("the snapshot: {error}"));
                Snapshot::default()
            }
            other => other?,
        };
        Ok(Merge { state, ledgers: Vec::new(), report })
    }

    fn apply_parts(&mut self, layout: &Layout, parts: &[Part]) -> Result<()> {
        let (snapshot_term, snapshot_seq) = (self.state.term, self.state.seq);
        for part in parts {
            let name = part.name();
            self.state.term = self.state.term.max(part.term);
            for line in journal::salvage(&layout.journal(), *part)? {
                let Some((seq, record)) = line else {
                    self.report.dropped.push(format!("{name}: a damaged line"));
                    continue;
                };
                if part.term == snapshot_term && seq <= snapshot_seq {
                    continue;
                }
                if seq > self.state.seq + 1 {
                    let (first, last) = (self.state.seq + 1, seq - 1);
                    self.report.dropped.push(format!("{name}: records {first} to {last} are missing"));
                }
                self.state.seq = self.state.seq.max(seq);
                match self.state.queue.apply(&record) {
                    Err(why) => self.report.dropped.push(format!(
                        "{name} record {seq}: {} ({})",
                        describe(&record),
                        why.0
                    )),
                    Ok(_) => self.ledgers.extend(record.ledger().map(|(_, ledger)| ledger.clone())),
                }
            }
        }
        Ok(())
    }

    /// Queues the submissions in the spool and in the claims that no record has accepted.
    fn adopt_spooled(&mut self, layout: &Layout, note_progress: &dyn Fn()) -> Result<()> {
        let (queue, mut keys, mut files) =
            (&mut self.state.queue, submission::Keys::default(), BTreeSet::new());
        for (is_claim, dir) in [(false, layout.spool()), (true, layout.ids())] {
            files.extend(disk::names(&dir)?.iter().filter_map(|name| Some((plain_number(name)?, is_claim))));
        }
        for (id, is_claim) in files {
            note_progress();
            let path = if is_claim { layout.claim(JobId(id)) } else { layout.spooled(JobId(id)) };
            let job = disk::read_bounded(&path, SUBMISSION_MAX).and_then(|found| {
                let job = submission::describe(&found, &path)?;
                let is_proven = match keys.authenticate(layout, &found, &path) {
                    Ok(()) => job.id.0 == id,
                    Err(Error::Format { .. }) if !is_claim => drop_box::is_private(&found),
                    Err(error) => return Err(error),
                };
                Ok((job, is_proven))
            });
            let record = match job {
                Ok((job, true)) => queue.submit(NewJob { id: JobId(id), hold: true, ..job }),
                // The proof is gone, and the submitter may have swapped the file for another user's.
                Ok((_, false)) => {
                    let line = format!("the submission of job {id}: other users had access to its file");
                    self.report.dropped.extend((!queue.accepted.contains(id)).then_some(line));
                    None
                }
                Err(Error::Format { .. }) => None,
                Err(error) if is_claim && !error.is_outage() => None,
                Err(error) => return Err(error),
            };
            if record.is_some_and(|record| queue.apply(&record).is_ok()) {
                self.report.held.push(JobId(id));
            }
        }
        // Those numbers were given out, whether or not a record of them is left.
        let first_free = claims::first_id(layout)?;
        if first_free > 1 {
            queue.accepted.insert_range(1, first_free - 1);
        }
        Ok(())
    }

    /// A crash at any step leaves files on which the recovery can be repeated.
    pub fn store(&self, layout: &Layout) -> Result<()> {
        let (disk, Snapshot { term, seq, queue }) = (Disk::default(), &self.state);
        LedgerFile::open(&disk, layout)?.redo(layout, self.ledgers.iter())?;
        let part = Part { term: term + 1, part: 1 };
        Journal::create(&disk, &layout.journal(), part, seq + 1)?;
        snapshot::publish(&disk, layout, part.term, *seq, queue)?;
        journal::remove_before(&disk, &layout.journal(), part)?;
        disk.sync_dir(&layout.journal())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use plan::planner::testing::new_job;
    use plan::{Exit, RunKey, TaskId, Verdict};

    use super::*;
    use crate::master::Master;
    use crate::testing::cluster;

    fn key(job: u64) -> RunKey {
        RunKey { job: JobId(job), task: TaskId(1), run: 1 }
    }

    fn sent(job: u64) -> Record {
        Record::Dispatched {
            key: key(job),
            host: "n".into(),
            allocation: Default::default(),
            at_ms: 0,
            delivery: plan::Delivery::Offered,
        }
    }

    fn write(layout: &Layout, term: u64, first: u64, records: &[Record]) {
        Journal::create(&Disk::default(), &layout.journal(), Part { term, part: 1 }, first)
            .unwrap()
            .append(records)
            .unwrap();
    }

    /// The master of term 1 went on after the master of term 2 had read its first two records.
    #[test]
    fn the_histories_of_two_masters_are_merged_and_no_job_is_queued_twice() {
        let (_dir, layout) = cluster();
        let submitted = |job| Record::Submitted(new_job(job, None));
        let ended = Record::Ended {
            key: key(2),
            exit: Exit::default(),
            verdict: Verdict::Done,
            ledger: None,
            half_life_s: 0,
        };
        write(&layout, 1, 1, &[submitted(1), submitted(2), sent(1)]);
        write(&layout, 2, 3, &[sent(2), sent(1), ended, submitted(3)]);
        let advice = recover::view(&layout).unwrap_err().to_string();
        assert!(
            advice.contains("record 4 doesn't follow") && advice.contains("brickyard master recover"),
            "{advice}"
        );

        let planned = recover(layout.root(), true).unwrap();
        assert!(planned.backup.is_none() && recover::view(&layout).is_err());
        let done = recover(layout.root(), false).unwrap();
        assert_eq!(
            done.dropped,
            ["0000000002.000001 record 4: run 1.1.1 was sent to n (task 1.1 doesn't wait)"]
        );
        assert_eq!(done.dropped, planned.dropped);
        assert_eq!(disk::names(&done.backup.unwrap()).unwrap().len(), 2);
        let queue = Master::for_test(&layout, Disk::default()).unwrap().queue;
        assert!(queue.live(key(1)).is_some() && queue.finished[0].new.id == JobId(2));
        assert_eq!(queue.jobs.keys().collect::<Vec<_>>(), [&JobId(1), &JobId(3)]);
        assert!(recover(layout.root(), false).unwrap().problem.is_none());
    }

    #[test]
    fn a_job_whose_record_is_damaged_is_queued_with_a_hold() {
        let (_dir, layout) = cluster();
        write(&layout, 1, 1, &[Record::Submitted(new_job(1, None)), Record::Submitted(new_job(2, None))]);
        for (id, mode) in [(1, 0o600), (3, 0o660)] {
            let bytes = crate::testing::unsigned(id);
            files::publish(&layout.spool().join(id.to_string()), &bytes, mode).unwrap();
        }
        let part = layout.journal().join("0000000001.000001");
        std::fs::write(&part, std::fs::read_to_string(&part).unwrap().replace("\"seq\":1,", "\"seq\":7,"))
            .unwrap();
        let done = recover(layout.root(), false).unwrap();
        assert_eq!((done.held, done.jobs, done.dropped.len()), (vec![JobId(1)], 2, 3));
        assert!(done.dropped[2].starts_with("the submission of job 3"));
        assert!(recover::view(&layout).unwrap().queue.jobs[&JobId(1)].new.hold);
    }
}
