//! Carries out the effects of records. Each is idempotent, because a crash may repeat it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use files::clock::now_ms;
use files::{Result, disk};
use ha::contender;
use plan::config::queues::QueueConfig;
use plan::hardware::Hardware;
use plan::{Effect, Job, JobId, Run, RunKey};
use queue::grant::Grant;
use queue::mailbox;
use queue::message::{Assignment, LOCK_SUFFIX, QueueView};
use queue::paths::{QueuePaths, SERIES_SUFFIX};

use super::Master;

fn run_named(lock: &str, suffix: &str) -> Option<RunKey> {
    lock.strip_suffix(suffix)?.parse().ok()
}

impl Master {
    /// The mailboxes come last. So each is replaced once, and a run is fenced before its task's next run is offered.
    pub(super) fn carry_out(&mut self, effects: Vec<Effect>) -> Result<()> {
        let mut mailboxes = BTreeSet::new();
        let mut fenced: BTreeMap<String, Vec<RunKey>> = BTreeMap::new();
        for effect in effects {
            match effect {
                Effect::Fence(key, host) => fenced.entry(host).or_default().push(key),
                Effect::Drop(job) => self.cleanup.ended.push(job),
                Effect::Assign(_, host)
                | Effect::Order(_, host, _)
                | Effect::Withdraw(_, host)
                | Effect::Refresh(host) => _ = mailboxes.insert(host),
            }
        }
        fenced.iter().try_for_each(|(host, keys)| self.fence(host, keys))?;
        self.publish_mailboxes(mailboxes)
    }

    /// What a host needs for its part of a run.
    pub(super) fn assignment(&self, key: RunKey, job: &Job, run: &Run, host: &str) -> Assignment {
        // The queue may have been removed since the run was planned.
        let removed = QueueConfig { name: run.allocation.queue().to_owned(), ..QueueConfig::default() };
        let on_host =
            self.settings.queue_index(&removed.name).map(|index| self.settings.queue_on(index, host));
        let queue = on_host.as_deref().unwrap_or(&removed);
        let unknown = Hardware::default();
        let hardware = self.hosts.status(host).map_or(&unknown, |status| &status.hardware);
        let grant = Grant {
            returns: run.returns,
            owner: job.new.owner.clone(),

            task_number: job.new.task_numbers().and_then(|numbers| numbers.of(key.task)),
            ..Grant::new(&self.settings, queue, &job.new, &run.allocation, host, hardware)
        };
        Assignment {
            key,
            uid: job.new.uid,
            digest: job.new.digest.clone(),
            queue: QueueView::from(queue),
            rerun: run.allocation.rerun,
            grant,
        }
    }

    /// Returns when some runs can no longer start on a host, and their processes can no longer change the filesystem.
    ///
    /// The shepherd takes its lock and then reads the mailbox. This removes the runs from the mailbox and then looks for
    /// the locks, so at least one of the two sees the other.
    fn fence(&self, host: &str, keys: &[RunKey]) -> Result<()> {
        self.prune_mailbox(host)?;
        // The series first, because one that closes gives its lock the name of its last run.
        self.fence_ended_series(host)?;
        keys.iter().try_for_each(|key| self.break_lock(&self.layout.run_lock(host, *key)))
    }

    /// Fences all series of a host that is down, and otherwise those of the jobs that have no run there any more.
    fn fence_ended_series(&self, host: &str) -> Result<()> {
        let names = disk::optional(disk::names(&self.layout.assign(host)))?.unwrap_or_default();
        for first in names.iter().filter_map(|name| run_named(name, SERIES_SUFFIX)) {
            let job = self.queue.jobs.get(&first.job);
            if self.queue.down.contains(host)
                || job.is_none_or(|job| !job.runs.values().any(|run| run.is_on(host)))
            {
                self.break_lock(&self.layout.series_lock(host, first))?;
            }
        }
        Ok(())
    }

    fn break_lock(&self, lock: &Path) -> Result<()> {
        contender::fence(lock)?;
        self.disk.remove(lock)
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
                } else if run_named(&name, LOCK_SUFFIX).or(run_named(&name, SERIES_SUFFIX)).is_none() {
                    self.handled.push(dir.join(name));
                }
            }
            self.fence_ended_series(&host)?;
            for key in disk::names(&dir)?.iter().filter_map(|name| run_named(name, LOCK_SUFFIX)) {
                if self.queue.live(key).is_none_or(|(_, run)| !run.is_on(&host)) {
                    self.break_lock(&self.layout.run_lock(&host, key))?;
                }
            }
        }
        self.clean_up_spool().map(|()| with_mailbox)
    }

    /// The spool has what is accepted and nothing else, before anything is assigned again: an agent reads a submission as soon as it
    /// sees an assignment. `every_job_ends_once_whatever_crashes_where`
    fn clean_up_spool(&mut self) -> Result<()> {
        let needed = self.queue.with_submission(now_ms());
        let mut spooled = BTreeSet::new();
        for name in disk::names(&self.layout.spool())? {
            match name.parse().map(JobId) {
                Ok(job) if needed.contains(&job) => _ = spooled.insert(job),
                _ => self.discard(&self.layout.spool().join(name))?,
            }
        }
        self.cleanup.unspooled.extend(needed.difference(&spooled));
        self.cleanup.ended.extend(needed.iter().filter(|job| !self.queue.jobs.contains_key(job)));
        Ok(())
    }
}
