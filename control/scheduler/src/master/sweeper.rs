//! Finds and removes what users leave behind: claims of job numbers, unfinished files, rejected ones, streams, and the
//! directories of deleted VMs. It also moves the submissions of jobs that last into the spool, which keeps `ids` small.
//!
//! Ages are measured from when this master first saw a name. A file's timestamps would turn a jump of the clock into
//! the loss of a submission that is just being written.
//!
//! 1. A number expires only after it has been closed for longer than `qsub` uses a claim
//!    (`a_claim_is_closed_after_half_an_hour_and_abandoned_after_an_hour`).
//! 2. A pass gives each tree a bounded time, and the next pass goes on behind the last one that it has reached.
//! 3. A pass removes nothing once the mount shows a rollback of the namespace, which brings back files that are needed
//!    (`a_pass_from_before_a_rollback_removes_nothing`).
//! 4. A pass never removes the only submission of a job in the queue. A mount can show the files of a rollback a moment
//!    before it shows the new count (`a_claim_that_returns_from_the_spool_stays`).

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use files::disk::{self, Disk, UNFINISHED};
use files::layout::{Layout, exists};
use files::{At, Result, WarnOnce, drop_box, rollback, staging, tree};
use plan::ids::plain_number;
use plan::{JobId, Ranges};
use queue::claims;
use queue::limits::ID_WINDOW;
use queue::paths::QueuePaths;
use rustix::fs::{CWD, RenameFlags};
use rustix::io::Errno;
use vm::paths::VmPaths;

use crate::config::{CLAIM_AGE_MAX_S, INTAKE_MAX, REJECTED_MAX, UNFINISHED_AGE_MAX_S};

/// How often the streams are listed. One whose job is over is removed at its second listing.
pub(super) const STREAMS_EVERY: Duration = Duration::from_secs(60);
/// The time that one pass spends on one tree, and on all of them.
const TREE_FOR: Duration = Duration::from_secs(1);
const REMOVE_FOR: Duration = Duration::from_secs(5);
/// The pause before another try at an entry that could not be removed.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// What the master knows at the start of a pass.
#[derive(Debug)]
pub(super) struct Pass {
    pub now: Instant,
    /// The count of rollbacks at the start of the term.
    pub rollbacks: u64,
    /// The job numbers that the journal has. `first-id` is its first gap.
    pub used: Ranges,
    /// The numbers in `closed/ranges`.
    pub closed: Ranges,
    /// The jobs whose claim holds their submission.
    pub unspooled: BTreeSet<JobId>,
    /// The jobs whose submission is no longer needed.
    pub dropped: Vec<JobId>,
    /// The jobs in the queue, if the streams are due.
    pub jobs: Option<BTreeSet<JobId>>,
    /// The files of VMs' runs that are over, if the directories of VMs are due.
    pub vm_leftovers: Option<Vec<PathBuf>>,
}

/// What a pass has found and done.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// The numbers that have been closed for long, and are not used.
    pub expired: Vec<JobId>,
    /// The jobs whose submission is in the spool now.
    pub spooled: Vec<JobId>,
}

#[derive(Debug)]
pub(super) struct Sweeper {
    /// Keeps the descriptor open that the paths lead through.
    layout: Layout,
    /// When each name in each directory was first seen.
    seen: BTreeMap<PathBuf, BTreeMap<OsString, Instant>>,
    /// When each unused number in `closed/ranges` was first seen.
    gaps: BTreeMap<JobId, Instant>,
    /// The files in the spool that are yet to be removed.
    dropped: BTreeSet<PathBuf>,
    /// The unfinished directories whose lock was free at the last look.
    unlocked: BTreeSet<PathBuf>,
    /// What this pass removes.
    litter: BTreeSet<PathBuf>,
    /// The last entry that a pass has worked on.
    cursor: PathBuf,
    /// When the removal of an entry has failed.
    failed: BTreeMap<PathBuf, Instant>,
    warn_once: WarnOnce,
}

/// Moves a user's directory to where the sweeper removes it.
pub(super) fn set_aside(disk: &Disk, layout: &Layout, path: &Path) -> Result<()> {
    match disk.rename(path, &layout.vm_deleted().join(disk::unique())) {
        Err(error) if error.may_be_users_fault() => {
            tracing::debug!(%error, "the directory stays");
            Ok(())
        }
        other => other,
    }
}

impl Sweeper {
    pub fn new(layout: Layout) -> Sweeper {
        let (seen, gaps, dropped, unlocked, litter, cursor, failed, warn_once) = Default::default();
        Sweeper { layout, seen, gaps, dropped, unlocked, litter, cursor, failed, warn_once }
    }

    /// One pass.
    pub fn run(
        &mut self,
        Pass { now, rollbacks, used, closed, unspooled, dropped, jobs, vm_leftovers }: Pass,
    ) -> Outcome {
        let mut outcome = Outcome { expired: self.find_gaps(closed, &used, now), spooled: Vec::new() };
        self.dropped.extend(dropped.into_iter().map(|job| self.layout.spooled(job)));
        self.litter.extend(self.dropped.iter().cloned());
        let searches = [
            self.find_claims(&used, &unspooled, jobs.as_ref(), now, &mut outcome),
            self.find_unfinished_requests(&self.layout.incoming(), now),
            self.find_rejected(),
            jobs.map_or(Ok(()), |jobs| self.find_streams(&jobs, now)),
            vm_leftovers.map_or(Ok(()), |leftovers| self.find_machines(leftovers, now)),
        ];
        if let Some(error) = searches.into_iter().find_map(Result::err) {
            self.warn_once.warn("the clean-up is incomplete", &error);
        }
        if let Err(error) = self.remove_litter(now, rollbacks) {
            self.warn_once.warn("the clean-up is incomplete", &error);
        }
        outcome
    }

    /// The names in a directory, with their ages.
    fn list(&mut self, dir: &Path, now: Instant) -> Result<Vec<(OsString, Duration)>> {
        let seen = self.seen.entry(dir.to_owned()).or_default();
        let mut present = BTreeMap::new();
        for entry in std::fs::read_dir(dir).at("list", dir)? {
            let name = entry.at("list", dir)?.file_name();
            let since = seen.get(&name).copied().unwrap_or(now);
            present.insert(name, since);
        }
        *seen = present;
        Ok(seen.iter().map(|(name, since)| (name.clone(), now.duration_since(*since))).collect())
    }

    /// The unused numbers among a directory's entries, each with its age in seconds. Names outside the window are litter.
    fn unused_numbers(
        &mut self,
        dir: &Path,
        entries: Vec<(OsString, Duration)>,
        used: &Ranges,
    ) -> BTreeMap<JobId, u64> {
        let first = used.first_gap(1);
        let (window, mut unused) = (first..first.saturating_add(ID_WINDOW), BTreeMap::new());
        for (name, age) in entries {
            match name.to_str().and_then(plain_number).filter(|id| window.contains(id)) {
                Some(id) => unused.extend((!used.contains(id)).then_some((JobId(id), age.as_secs()))),
                None => _ = self.litter.insert(dir.join(name)),
            }
        }
        unused
    }

    /// The unused numbers that have been in `closed/ranges` for long.
    fn find_gaps(&mut self, mut closed: Ranges, used: &Ranges, now: Instant) -> Vec<JobId> {
        used.intervals().for_each(|(first, last)| closed.remove_range(first, last));
        let since = |id: JobId| (id, self.gaps.get(&id).copied().unwrap_or(now));
        self.gaps = closed.iter().take(INTAKE_MAX).map(JobId).map(since).collect();
        let is_old = |since: &Instant| now.duration_since(*since).as_secs() > CLAIM_AGE_MAX_S / 2;
        self.gaps.iter().filter(|(_, since)| is_old(since)).map(|(id, _)| *id).collect()
    }

    /// Moves submissions into the spool, closes the numbers of old claims, and finds those that have been closed for long.
    fn find_claims(
        &mut self,
        used: &Ranges,
        unspooled: &BTreeSet<JobId>,
        queued: Option<&BTreeSet<JobId>>,
        now: Instant,
        outcome: &mut Outcome,
    ) -> Result<()> {
        let (ids, closed_ids, begun) = (self.layout.ids(), self.layout.closed_ids(), Instant::now());
        let mut others = Vec::new();
        for (name, age) in self.list(&ids, now)? {
            match name.to_str().and_then(plain_number).map(JobId) {
                Some(job) if unspooled.contains(&job) => {
                    // A job that ends before the next pass needs no move.
                    if job.0 < used.first_gap(1) && !age.is_zero() && begun.elapsed() < REMOVE_FOR {
                        outcome.spooled.extend(self.spool(job)?.then_some(job));
                    }
                }
                Some(job) if job.0 < used.first_gap(1) && self.may_need_claim(job, queued)? => {}
                _ => others.push((name, age)),
            }
        }
        let claimed = self.unused_numbers(&ids, others, used);
        let mut entries = self.list(&closed_ids, now)?;
        entries.retain(|(name, _)| {
            name != claims::RANGES && !name.as_bytes().starts_with(UNFINISHED.as_bytes())
        });
        let closed = self.unused_numbers(&closed_ids, entries, used);
        let if_old = |(id, age_s): (&JobId, &u64)| (*age_s > CLAIM_AGE_MAX_S / 2).then_some(*id);
        for id in claimed.iter().filter_map(if_old).filter(|id| !closed.contains_key(id)).take(INTAKE_MAX) {
            claims::close(&Disk::default(), &self.layout, id)?;
        }
        outcome.expired.extend(closed.iter().filter_map(if_old).take(INTAKE_MAX));
        Ok(())
    }

    /// Whether a job may be in the queue without a submission in the spool. Only some passes know the `queued` jobs.
    fn may_need_claim(&self, job: JobId, queued: Option<&BTreeSet<JobId>>) -> Result<bool> {
        let spooled = self.layout.spooled(job);
        let has_ended = self.dropped.contains(&spooled) || queued.is_some_and(|jobs| !jobs.contains(&job));
        Ok(!has_ended && !exists(&spooled)?)
    }

    /// Moves a claim into the spool. It replaces nothing, because any user can take the name of a claim that has moved.
    fn spool(&self, job: JobId) -> Result<bool> {
        let (claim, spooled) = (self.layout.claim(job), self.layout.spooled(job));
        match rustix::fs::renameat_with(CWD, &claim, CWD, &spooled, RenameFlags::NOREPLACE) {
            Ok(()) | Err(Errno::EXIST) => Ok(true),
            Err(errno) => match Err(errno).at("rename", &claim) {
                Err(error) if error.may_be_users_fault() => Ok(false),
                failed => failed,
            },
        }
    }

    fn find_unfinished_requests(&mut self, dir: &Path, now: Instant) -> Result<()> {
        let entries = self.list(dir, now)?;
        let is_old = |age: &Duration| age.as_secs() > UNFINISHED_AGE_MAX_S;
        if entries.iter().any(|(_, age)| is_old(age)) {
            let litter = drop_box::litter(&Vec::from_iter(entries.iter().map(|(name, _)| name.as_os_str())));
            let old = entries.iter().filter(|(name, age)| is_old(age) && litter.contains(name.as_os_str()));
            self.litter.extend(old.map(|(name, _)| dir.join(name)));
        }
        Ok(())
    }

    fn find_rejected(&mut self) -> Result<()> {
        let dir = self.layout.rejected();
        // Their names begin with the time.
        self.litter
            .extend(disk::names(&dir)?.into_iter().rev().skip(REJECTED_MAX).map(|name| dir.join(name)));
        Ok(())
    }

    /// Finds the streams whose two ends were killed.
    fn find_streams(&mut self, jobs: &BTreeSet<JobId>, now: Instant) -> Result<()> {
        let dir = self.layout.streams();
        for (name, age) in disk::optional(self.list(&dir, now))?.unwrap_or_default() {
            let job = name.to_str().and_then(queue::streams::job_of);
            if age >= STREAMS_EVERY && !job.is_some_and(|job| jobs.contains(&job)) {
                self.litter.insert(dir.join(name));
            }
        }
        Ok(())
    }

    /// Finds deleted and abandoned directories. An unfinished one is abandoned if it is unlocked twice in a row.
    fn find_machines(&mut self, leftovers: Vec<PathBuf>, now: Instant) -> Result<()> {
        self.litter.extend(leftovers);
        self.find_unfinished_requests(&self.layout.vm_requests(), now)?;
        let (layout, before) = (&self.layout, std::mem::take(&mut self.unlocked));
        for parent in [layout.images(), layout.vms(), layout.clusters()] {
            for path in disk::paths(&parent)? {
                let name = path.file_name().unwrap_or_default();
                if name.as_bytes().starts_with(UNFINISHED.as_bytes()) && !staging::is_in_use(&path)? {
                    // The rename keeps its maker from publishing a directory that is half removed.
                    match before.contains(&path) {
                        true => set_aside(&Disk::default(), layout, &path)?,
                        false => _ = self.unlocked.insert(path),
                    }
                }
            }
        }
        self.litter.extend(disk::paths(&layout.vm_deleted())?);
        Ok(())
    }

    fn remove_litter(&mut self, now: Instant, rollbacks: u64) -> Result<()> {
        self.failed.retain(|_, since| now.duration_since(*since) < RETRY_AFTER);
        let (mut paths, begun) = (Vec::from_iter(std::mem::take(&mut self.litter)), Instant::now());
        paths.retain(|path| !self.failed.contains_key(path));
        let done_before = paths.partition_point(|path| *path <= self.cursor);
        paths.rotate_left(done_before);
        for path in paths {
            if rollback::count(self.layout.root())? > Some(rollbacks) {
                break;
            }
            match tree::remove_litter(&path, Instant::now() + TREE_FOR) {
                Ok(true) => _ = self.dropped.remove(&path),
                Ok(false) => {}
                Err(error) => {
                    tracing::debug!(%error, "left for a later clean-up");
                    self.failed.insert(path.clone(), now);
                }
            }
            self.cursor = path;
            if begun.elapsed() >= REMOVE_FOR {
                break;
            }
        }
        Ok(())
    }
}
