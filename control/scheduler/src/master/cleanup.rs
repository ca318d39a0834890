//! The master's side of the clean-up: it advances `first-id`, and starts the passes of the [`Sweeper`].
//!
//! A user decides how long a pass takes, so each has a thread and the master never waits for it.

use std::collections::BTreeSet;
use std::path::Path;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use files::clock::now_ms;
use files::layout::Layout;
use files::{Error, Result};
use plan::JobId;
use queue::claims;
use queue::paths::QueuePaths;
use queue::submission::Keys;

use super::Master;
use super::job_snapshots::JobSnapshots;
use super::sweeper::{Outcome, Pass, STREAMS_EVERY, Sweeper};

/// How often the directories of VMs and images are swept.
const MACHINES_EVERY: Duration = Duration::from_secs(5);
/// How often the records of steps are swept.
const STEPS_EVERY: Duration = Duration::from_secs(3600);
/// The first such sweep of a term keeps out of the way of the takeover.
const FIRST_STEPS_AFTER: Duration = Duration::from_secs(60);

/// The state of the clean-up.
#[derive(Debug)]
pub(super) struct Cleanup {
    first_id: u64,
    streams_due: Instant,
    machines_due: Instant,
    steps_due: Instant,
    /// The last sweep of the records of steps. It can take long, so it is no part of a pass.
    steps: Option<JoinHandle<()>>,
    /// The jobs in the queue whose submission may still be in their claim.
    pub unspooled: BTreeSet<JobId>,
    /// The jobs that have ended, and whose submission no pass has been told to remove.
    pub ended: Vec<JobId>,
    pub job_snapshots: JobSnapshots,
    /// The last pass.
    pass: Option<JoinHandle<(Sweeper, Outcome)>>,
}

impl Cleanup {
    pub fn new(layout: &Layout) -> Result<Cleanup> {
        let now = Instant::now();
        Ok(Cleanup {
            first_id: claims::first_id(layout)?,
            streams_due: now,
            machines_due: now,
            steps_due: now + FIRST_STEPS_AFTER,
            steps: None,
            unspooled: BTreeSet::new(),
            ended: Vec::new(),
            job_snapshots: JobSnapshots::new(now),
            pass: None,
        })
    }

    pub fn is_sweeping(&self) -> bool {
        self.pass.as_ref().is_some_and(|pass| !pass.is_finished())
    }

    fn is_sweeping_steps(&self) -> bool {
        self.steps.as_ref().is_some_and(|sweep| !sweep.is_finished())
    }
}

/// Whether a periodic task is due. If so, it sets the next time.
fn is_due(due: &mut Instant, every: Duration, now: Instant) -> bool {
    let is_due = now >= *due;
    if is_due {
        *due = now + every;
    }
    is_due
}

impl Master {
    /// Removes a file that a user may have replaced by something else.
    pub(super) fn discard(&mut self, path: &Path) -> Result<()> {
        let discarded = self.disk.discard(path, &self.layout.rejected());
        self.go_on_after(discarded, "a file cannot be removed")
    }

    pub(super) fn clean_up(&mut self, now: Instant) -> Result<()> {
        let sweeper = if self.cleanup.is_sweeping() { None } else { Some(self.end_pass()?) };
        // `first-id` may only say what the journal has.
        self.commit()?;
        let first = self.queue.accepted.first_gap(1);
        if first > self.cleanup.first_id {
            self.closed.close_below(&self.disk, &self.layout, first)?;
            claims::set_first_id(&self.disk, &self.layout, first)?;
            self.cleanup.first_id = first;
        }
        self.delete_job_snapshots(now)?;
        self.sweep_steps(now)?;
        sweeper.map_or(Ok(()), |sweeper| self.begin_pass(sweeper, now))
    }

    /// Begins to remove the old records of steps, if that is due.
    fn sweep_steps(&mut self, now: Instant) -> Result<()> {
        if self.cleanup.is_sweeping_steps() || !is_due(&mut self.cleanup.steps_due, STEPS_EVERY, now) {
            return Ok(());
        }
        let layout = self.layout.clone();
        let jobs: BTreeSet<JobId> = self.queue.jobs.keys().copied().collect();
        let thread = std::thread::Builder::new().name("steps".into()).spawn(move || {
            if let Err(error) = queue::steps::remove_old(&layout, |job| jobs.contains(&job), now_ms()) {
                tracing::warn!(%error, "old records of steps stay until the next clean-up");
            }
        });
        self.cleanup.steps = Some(thread.map_err(|error| Error::Config(format!("no thread: {error}")))?);
        Ok(())
    }

    /// Abandons the numbers that the last pass has found expired.
    fn end_pass(&mut self) -> Result<Sweeper> {
        let Some(pass) = self.cleanup.pass.take() else { return Ok(Sweeper::new(self.layout.clone())) };
        let (sweeper, outcome) = pass.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        outcome.spooled.iter().for_each(|job| _ = self.cleanup.unspooled.remove(job));
        for id in outcome.expired {
            // A flood may have kept the master from a complete submission.
            let taken = self.take_claim(id, &mut Keys::default());
            self.go_on_after(taken, "an expired claim cannot be read")?;
            if let Some(record) = self.queue.abandon(id) {
                tracing::info!(job = id.0, "the claim of a job number has expired without a submission");
                self.decide(record)?;
            }
        }
        Ok(sweeper)
    }

    /// Removes the variables of the jobs that are over, and unfinished files.
    fn sweep_variables(&mut self) -> Result<()> {
        let mut names = files::disk::names(&self.layout.variables())?;
        let needed = self.queue.with_submission(now_ms());
        names.retain(|name| !name.parse().is_ok_and(|job| needed.contains(&JobId(job))));
        names.iter().try_for_each(|name| self.discard(&self.layout.variables().join(name)))
    }

    fn begin_pass(&mut self, mut sweeper: Sweeper, now: Instant) -> Result<()> {
        let has_streams = is_due(&mut self.cleanup.streams_due, STREAMS_EVERY, now);
        let has_machines = is_due(&mut self.cleanup.machines_due, MACHINES_EVERY, now);
        if has_streams {
            self.sweep_variables()?;
            self.separate_quotas();
        }
        let revivable = self.queue.revivable(now_ms());
        self.cleanup.ended.retain(|job| !self.queue.jobs.contains_key(job));
        let dropped: Vec<JobId> = self.cleanup.ended.extract_if(.., |job| !revivable.contains(job)).collect();
        dropped.iter().for_each(|job| _ = self.cleanup.unspooled.remove(job));
        let pass = Pass {
            now,
            rollbacks: self.rollbacks,
            used: self.queue.accepted.clone(),
            closed: self.closed.ranges(),
            unspooled: self.cleanup.unspooled.clone(),
            dropped,
            jobs: has_streams.then(|| self.queue.jobs.keys().copied().collect()),
            vm_leftovers: has_machines.then(|| self.vm_leftovers()).transpose()?,
        };
        let thread = std::thread::Builder::new().name("sweeper".into()).spawn(move || {
            let outcome = sweeper.run(pass);
            (sweeper, outcome)
        });
        self.cleanup.pass = Some(thread.map_err(|error| Error::Config(format!("no thread: {error}")))?);
        Ok(())
    }
}

#[cfg(test)]
impl Master {
    /// Runs one whole pass of the sweeper at the time `now`.
    pub(super) fn sweep(&mut self, now: Instant) -> Result<()> {
        self.cleanup.wait();
        self.clean_up(now)?;
        self.cleanup.wait();
        Ok(())
    }
}

#[cfg(test)]
impl Cleanup {
    pub fn wait(&self) {
        while self.is_sweeping() || self.is_sweeping_steps() {
            std::thread::sleep(Duration::from_micros(200));
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::testing::{cluster, submit};

    #[test]
    fn old_records_of_steps_are_removed_unless_their_job_lives() {
        let (_dir, layout) = cluster();
        let mut master = Master::for_test(&layout, files::disk::Disk::default()).unwrap();
        submit(&layout);
        master.scan().unwrap();
        let dir = layout.steps().join(rustix::process::geteuid().as_raw().to_string());
        files::layout::make(&master.disk, &dir, 0o755, false).unwrap();
        for run in ["1.1.1", "2.1.1"] {
            std::fs::File::create(dir.join(run)).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        master.sweep(Instant::now() + STEPS_EVERY).unwrap();
        assert_eq!(files::disk::names(&dir).unwrap(), ["1.1.1"]);
    }

    #[test]
    fn the_variables_of_a_job_are_removed_after_its_end() {
        let (_dir, layout) = cluster();
        let mut master = Master::for_test(&layout, files::disk::Disk::default()).unwrap();
        submit(&layout);
        master.scan().unwrap();
        for job in ["1", "2"] {
            std::fs::write(layout.variables().join(job), "").unwrap();
        }
        master.sweep(Instant::now() + STREAMS_EVERY).unwrap();
        assert_eq!(files::disk::names(&layout.variables()).unwrap(), ["1"]);
    }

    #[test]
    fn a_pass_from_before_a_rollback_removes_nothing() {
        for (count, is_kept) in [("0", false), ("1", true)] {
            let (_dir, layout) = cluster();
            let mut master = Master::for_test(&layout, files::disk::Disk::default()).unwrap();
            let job = JobId(7);
            std::fs::write(layout.spooled(job), "submission").unwrap();
            master.cleanup.ended.push(job);
            let flags = rustix::fs::XattrFlags::empty();
            rustix::fs::setxattr(layout.root(), files::rollback::COUNT, count.as_bytes(), flags).unwrap();
            master.sweep(Instant::now()).unwrap();
            assert_eq!(layout.spooled(job).exists(), is_kept);
        }
    }

    #[test]
    fn a_claim_that_returns_from_the_spool_stays() {
        let (_dir, layout) = cluster();
        let mut master = Master::for_test(&layout, files::disk::Disk::default()).unwrap();
        submit(&layout);
        master.scan().unwrap();
        let claim = layout.claim(JobId(1));
        let spooled = layout.spooled(JobId(1));
        let mut now = Instant::now();
        let mut sweep_after = |pause: Duration| {
            now += pause;
            master.sweep(now).unwrap();
        };
        sweep_after(Duration::from_secs(1));
        sweep_after(Duration::from_secs(1));
        std::fs::rename(&spooled, &claim).unwrap();
        for pause in [Duration::from_secs(1), STREAMS_EVERY] {
            sweep_after(pause);
            assert!(claim.exists());
        }
        std::fs::copy(&claim, &spooled).unwrap();
        sweep_after(Duration::from_secs(1));
        assert!(!claim.exists(), "the spool has the submission");
    }

    #[test]
    fn first_id_advances_while_a_pass_is_under_way() {
        let (_dir, layout) = cluster();
        let mut master = Master::for_test(&layout, files::disk::Disk::default()).unwrap();
        let (_keeps_the_pass_going, end) = std::sync::mpsc::channel::<()>();
        let sweeper = Sweeper::new(layout.clone());
        master.cleanup.pass = Some(std::thread::spawn(move || {
            end.recv().unwrap_err();
            (sweeper, Outcome::default())
        }));
        submit(&layout);
        master.scan().unwrap();
        assert_eq!(claims::first_id(&layout).unwrap(), 2);
    }
}
