//! Carries out the effects of records. Each is idempotent, because a crash may repeat it.

use std::collections::BTreeSet;
use std::io::ErrorKind::{NotFound, PermissionDenied, ResourceBusy, StaleNetworkFileHandle};
use std::path::Path;

use files::sealed::{self, MESSAGE_MAX};
use files::{Error, Result, disk, version};
use ha::contender;
use plan::config::queues::QueueConfig;
use plan::{Delivery, Effect, Job, JobId, Order, Run, RunKey, Share};
use queue::grant::Grant;
use queue::mailbox;
use queue::message::{ASSIGNMENT, Assignment, LOCK_SUFFIX, QueueView, order_name, parse_assigned};
use queue::paths::QueuePaths;

use super::Master;

impl Master {
    /// The mailboxes come last. So each is replaced once, and a run is fenced before its task's next run is offered.
    pub(super) fn carry_out(&mut self, effects: Vec<Effect>) -> Result<()> {
        let mut mailboxes = BTreeSet::new();
        for effect in effects {
            let has_file = |key, host: &String| self.assigned.contains(&(key, host.clone()));
            let is_offered =
                |key| self.queue.live(key).is_some_and(|(_, run)| run.delivery != Delivery::Assigned);
            match effect {
                Effect::Accept(job) if self.cleanup.unspooled.contains(&job) => {}
                Effect::Accept(job) => self.accept(job)?,
                Effect::Fence(key, host) => self.fence(key, &host)?,
                Effect::Drop(job) => self.cleanup.drop_job(job),
                Effect::Assign(key, host) if !is_offered(key) => self.assign(key, &host)?,
                Effect::Order(key, host, order) if has_file(key, &host) => self.order(key, host, order)?,
                Effect::Withdraw(key, host) if has_file(key, &host) => self.withdraw(key, &host)?,
                Effect::Assign(_, host)
                | Effect::Order(_, host, _)
                | Effect::Withdraw(_, host)
                | Effect::Refresh(host) => _ = mailboxes.insert(host),
            }
        }
        if self.hosts.cluster_version >= version::SCHEDULER {
            self.publish_mailboxes(mailboxes)
        } else {
            Ok(())
        }
    }

    /// Moves an accepted submission from `incoming` into the spool.
    pub(super) fn accept(&self, job: JobId) -> Result<()> {
        match self.disk.rename(&self.layout.submitted(job), &self.layout.spooled(job)) {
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

    /// What a host needs for its part of a run.
    pub(super) fn assignment(&self, key: RunKey, job: &Job, run: &Run, host: &str) -> Assignment {
        // The queue may have been removed since the run was planned.
        let removed = QueueConfig { name: run.allocation.queue().to_owned(), ..QueueConfig::default() };
        let on_host =
            self.settings.queue_index(&removed.name).map(|index| self.settings.queue_on(index, host));
        let queue = on_host.as_deref().unwrap_or(&removed);
        let all_slots = |share: &Share| {
            let fixed = self.settings.host(&share.host).and_then(|host| host.slots);
            fixed.or(self.hosts.planned.get(&share.host).map(|host| host.slots)).unwrap_or(0).max(share.slots)
        };
        let has_whole_hosts = job.new.slurm.is_some() && job.new.request.is_exclusive();
        Assignment {
            key,
            uid: job.new.uid,
            digest: job.new.digest.clone(),
            queue: QueueView::from(queue),
            rerun: run.allocation.rerun,
            grant: Grant {
                returns: run.returns,
                whole_hosts: run
                    .allocation
                    .shares
                    .iter()
                    .filter(|_| has_whole_hosts)
                    .map(all_slots)
                    .collect(),
                ..Grant::new(&self.settings, queue, &job.new, &run.allocation, host)
            },
        }
    }

    /// Gives a host a run as a file of its own, which release 0.2.0 reads. The run's orders are then files too.
    fn assign(&mut self, key: RunKey, host: &str) -> Result<()> {
        // A run that ended or was forced out in the same round needs no assignment any more.
        let Some((job, run)) = self.queue.live(key).filter(|(_, run)| run.is_on(host)) else { return Ok(()) };
        let (dir, name) = (self.layout.assign(host), key.to_string());
        let bytes = sealed::seal_json(ASSIGNMENT, &self.assignment(key, job, run, host))?;
        self.assigned.insert((key, host.to_owned()));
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
        self.disk.remove(&self.layout.assign(host).join(key.to_string()))?;
        self.prune_mailbox(host)?;
        let lock = self.layout.run_lock(host, key);
        contender::fence(&lock)?;
        self.disk.remove(&lock)
    }

    /// The agent keeps what it knows of a run for as long as the assignment is there.
    fn withdraw(&mut self, key: RunKey, host: &str) -> Result<()> {
        let assign = self.layout.assign(host);
        self.assigned.remove(&(key, host.to_owned()));
        self.disk.remove(&assign.join(key.to_string()))?;
        Order::ALL.into_iter().try_for_each(|order| self.order(key, host.to_owned(), order))
    }

    /// Removes what a crash kept from being removed: a master before us decided it and could not carry it out.
    /// Returns the hosts that have a mailbox.
    pub(super) fn clean_up_after_crash(&mut self) -> Result<Vec<String>> {
        let mut with_mailbox = Vec::new();
        for dir in [self.layout.jobs(), self.layout.closed_ids(), self.layout.master()] {
            disk::sweep_unfinished(&self.disk, &dir)?;
        }
        for host in disk::names(&self.layout.hosts())? {
            let dir = self.layout.assign(&host);
            if disk::optional(disk::sweep_unfinished(&self.disk, &dir))?.is_none() {
                continue;
            }
            // Before the listing, which must find the lock of each run that could still begin.
            self.prune_mailbox(&host)?;
            for name in disk::names(&dir)? {
                if name == mailbox::NAME {
                    with_mailbox.push(host.clone());
                    continue;
                }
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
        self.clean_up_spool().map(|()| with_mailbox)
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
        for job in waiting {
            self.taken_before(job)?;
            self.cleanup.unspooled.insert(job);
        }
        Ok(())
    }
}
