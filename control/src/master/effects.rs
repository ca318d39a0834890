//! Carries out the effects of records. Each is idempotent, because a crash may repeat it.

use std::collections::BTreeSet;
use std::io::ErrorKind::{NotFound, PermissionDenied, ResourceBusy, StaleNetworkFileHandle};
use std::path::Path;

use files::sealed::{self, MESSAGE_MAX};
use files::{Error, Result, disk};
use ha::contender;
use plan::config::queues::QueueConfig;
use plan::{Effect, JobId, Order, RunKey};
use queue::grant::Grant;
use queue::message::{ASSIGNMENT, Assignment, LOCK_SUFFIX, QueueView, order_name, parse_assigned};
use queue::paths::QueuePaths;

use super::Master;

impl Master {
    pub(super) fn carry_out(&mut self, effects: Vec<Effect>) -> Result<()> {
        for effect in effects {
            match effect {
                Effect::Accept(job) => self.accept(job)?,
                Effect::Assign(key, host) => self.assign(key, &host)?,
                Effect::Order(key, host, order) => self.order(key, host, order)?,
                Effect::Fence(key, host) => self.fence(key, &host)?,
                Effect::Withdraw(key, host) => self.withdraw(key, &host)?,
                Effect::Drop(job) => self.discard(&self.layout.spool().join(job.to_string()))?,
            }
        }
        Ok(())
    }

    /// Moves an accepted submission into the spool.
    pub(super) fn accept(&self, job: JobId) -> Result<()> {
        match self.disk.rename(&self.layout.submitted(job), &self.layout.spool().join(job.to_string())) {
            // Its owner has removed it, replaced it or mounted over it. The agent reports that it is missing.
            Err(Error::Io { why, .. })
                if matches!(
                    why.kind(),
                    NotFound | PermissionDenied | ResourceBusy | StaleNetworkFileHandle
                ) =>
            {
                tracing::warn!(%job, %why, "the submission has changed between reading and accepting it");
                Ok(())
            }
            other => other,
        }
    }

    fn assign(&self, key: RunKey, host: &str) -> Result<()> {
        // A run that ended or was forced out in the same round needs no assignment any more.
        let Some((job, run)) = self.queue.live(key).filter(|(_, run)| run.is_on(host)) else { return Ok(()) };
        // The queue may have been removed since the run was planned.
        let removed = QueueConfig { name: run.allocation.queue().to_owned(), ..QueueConfig::default() };
        let on_host =
            self.settings.queue_index(&removed.name).map(|index| self.settings.queue_on(index, host));
        let queue = on_host.as_deref().unwrap_or(&removed);
        let dir = self.layout.assign(host);
        let name = key.to_string();
        let assignment = Assignment {
            key,
            uid: job.new.uid,
            digest: job.new.digest.clone(),
            queue: QueueView::from(queue),
            rerun: run.allocation.rerun,
            grant: Grant::new(&self.settings, queue, &job.new, &run.allocation, host),
        };
        let bytes = sealed::seal_json(ASSIGNMENT, &assignment)?;
        // After a crash it may be there, whole or not: it isn't synced when it is written. (The agent syncs the directory before it
        // acts on a name in it, and then keeps its own copy.)
        let there = self.recovering
            && disk::read_bounded(&dir.join(&name), MESSAGE_MAX).is_ok_and(|found| found.bytes == bytes);
        if there { Ok(()) } else { self.publish_if_dir(&dir, &name, &bytes) }
    }

    fn order(&mut self, key: RunKey, host: String, order: Order) -> Result<()> {
        let (dir, name) = (self.layout.assign(&host), order_name(key, order));
        if self.queue.live(key).is_some_and(|(_, run)| run.is_on(&host) && run.has_order(order, &host)) {
            self.ordered.insert((key, host, order));
            return self.publish_if_dir(&dir, &name, b"");
        }
        if self.ordered.remove(&(key, host, order)) { self.disk.remove(&dir.join(name)) } else { Ok(()) }
    }

    /// A host's directories may have been removed by the administrator, as he does with a dead machine.
    fn publish_if_dir(&self, dir: &Path, name: &str, bytes: &[u8]) -> Result<()> {
        match self.disk.publish_unsynced(dir, name, bytes, 0o644) {
            Err(e) if e.is_not_found() => {
                tracing::warn!(dir = %dir.display(), name, "the host's directory is missing, so the file is not sent");
                Ok(())
            }
            other => other,
        }
    }

    /// Returns when the run can no longer start, and its processes can no longer change the filesystem.
    ///
    /// The shepherd takes its lock and then looks for its assignment. This removes the assignment and then looks for
    /// the lock, so at least one of the two sees the other.
    fn fence(&mut self, key: RunKey, host: &str) -> Result<()> {
        self.withdraw(key, host)?;
        let lock = self.layout.run_lock(host, key);
        contender::fence(&lock)?;
        self.disk.remove(&lock)
    }

    /// The agent keeps what it knows of a run for as long as the assignment is there.
    fn withdraw(&mut self, key: RunKey, host: &str) -> Result<()> {
        let assign = self.layout.assign(host);
        self.disk.remove(&assign.join(key.to_string()))?;
        Order::ALL.into_iter().try_for_each(|order| self.order(key, host.to_owned(), order))
    }

    /// Removes what a crash kept from being removed: a master before us decided it and could not carry it out.
    pub(super) fn clean_up_after_crash(&mut self) -> Result<()> {
        for dir in [self.layout.jobs(), self.layout.master()] {
            disk::sweep_unfinished(&self.disk, &dir)?;
        }
        for host in disk::names(&self.layout.hosts())? {
            let dir = self.layout.assign(&host);
            if disk::optional(disk::sweep_unfinished(&self.disk, &dir))?.is_none() {
                continue;
            }
            for name in disk::names(&dir)? {
                let Some((key, order)) = parse_assigned(name.strip_suffix(LOCK_SUFFIX).unwrap_or(&name))
                else {
                    self.discard(&dir.join(name))?;
                    continue;
                };
                match self.queue.live(key).filter(|(_, run)| run.is_on(&host)) {
                    Some((_, run)) if order.is_none_or(|order| run.has_order(order, &host)) => continue,
                    Some(_) => {}
                    None => self.fence(key, &host)?,
                }
                self.disk.remove(&dir.join(name))?;
            }
        }
        self.clean_up_spool()
    }

    /// The spool has what is accepted and nothing else, before anything is assigned again: an agent reads a submission as soon as it
    /// sees an assignment. `every_job_ends_once_whatever_crashes_where`
    fn clean_up_spool(&mut self) -> Result<()> {
        let mut spooled = BTreeSet::new();
        for name in disk::names(&self.layout.spool())? {
            match name.parse().map(JobId) {
                Ok(job) if self.queue.jobs.contains_key(&job) => _ = spooled.insert(job),
                _ => self.discard(&self.layout.spool().join(name))?,
            }
        }
        let waiting: Vec<JobId> =
            self.queue.jobs.keys().filter(|job| !spooled.contains(job)).copied().collect();
        waiting.into_iter().try_for_each(|job| self.taken_before(job))
    }
}
