//! Clean-up of what users leave behind: claims of job numbers, unfinished files, rejected ones and streams.
//!
//! Ages are measured from when this master first saw a name. A file's timestamps would turn a jump of the clock into
//! the loss of a submission that is just being written.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use files::disk::{self, Disk, UNFINISHED};
use files::layout::{Layout, exists};
use files::{At, Error, Result};
use plan::JobId;
use plan::ids::plain_number;
use queue::claims;
use queue::limits::ID_WINDOW;
use queue::message::JOB_PREFIX;
use queue::paths::QueuePaths;

use super::Master;
use crate::config::{CLAIM_AGE_MAX_S, REJECTED_MAX, UNFINISHED_AGE_MAX_S};

/// How often the streams are listed. One whose job is over is removed at its second listing.
const STREAMS_EVERY: Duration = Duration::from_secs(60);

/// The state of the clean-up.
#[derive(Debug)]
pub(super) struct Cleanup {
    first_id: u64,
    claims: Ages,
    incoming: Ages,
    streams: Ages,
    streams_due: Instant,
    /// Removes old files. It has a thread because a user decides how large a directory tree is.
    sweeper: Option<JoinHandle<()>>,
    /// What the next sweeper removes.
    to_sweep: Vec<PathBuf>,
}

/// When each name in a directory was first seen.
#[derive(Debug, Default)]
struct Ages(BTreeMap<OsString, Instant>);

impl Ages {
    /// The names that are there now, with their ages.
    fn list(&mut self, dir: &Path, now: Instant) -> Result<Vec<(OsString, Duration)>> {
        let before = std::mem::take(&mut self.0);
        for entry in std::fs::read_dir(dir).at("list", dir)? {
            let name = entry.at("list", dir)?.file_name();
            self.0.insert(name.clone(), before.get(&name).copied().unwrap_or(now));
        }
        Ok(self.0.iter().map(|(name, since)| (name.clone(), now.duration_since(*since))).collect())
    }
}

impl Cleanup {
    pub fn new(layout: &Layout) -> Result<Cleanup> {
        let (claims, incoming, streams) = Default::default();
        Ok(Cleanup {
            first_id: claims::first_id(layout)?,
            claims,
            incoming,
            streams,
            streams_due: Instant::now(),
            sweeper: None,
            to_sweep: Vec::new(),
        })
    }

    fn is_sweeping(&self) -> bool {
        self.sweeper.as_ref().is_some_and(|sweeper| !sweeper.is_finished())
    }
}

/// Removes files and trees that no decision depends on.
fn sweep(paths: Vec<PathBuf>) {
    let disk = Disk::default();
    for path in paths {
        if let Err(error) = disk.remove(&path).or_else(|_| disk.remove_tree(&path)) {
            tracing::debug!(%error, "left for the next clean-up");
        }
    }
}

impl Master {
    /// Removes a file that a user may have replaced by something else.
    pub(super) fn discard(&self, path: &Path) -> Result<()> {
        self.disk.discard(path, &self.layout.rejected())
    }

    pub(super) fn clean_up(&mut self, now: Instant) -> Result<()> {
        if self.cleanup.is_sweeping() {
            return Ok(());
        }
        self.clean_up_claims(now)?;
        self.clean_up_streams(now)?;
        let leftovers = self.vm_leftovers(now)?;
        self.cleanup.to_sweep.extend(leftovers);
        let dir = self.layout.incoming();
        for (name, age) in self.cleanup.incoming.list(&dir, now)? {
            let is_litter = name.to_str().is_none_or(|name| name.starts_with(UNFINISHED));
            if is_litter && age.as_secs() > UNFINISHED_AGE_MAX_S {
                self.cleanup.to_sweep.push(dir.join(name));
            }
        }
        // Their names begin with the time.
        let rejected = disk::names(&self.layout.rejected())?.into_iter().rev().skip(REJECTED_MAX);
        self.cleanup.to_sweep.extend(rejected.map(|name| self.layout.rejected().join(name)));
        if !self.cleanup.to_sweep.is_empty() {
            // The clone keeps the descriptor open that the paths lead through.
            let (paths, layout) = (std::mem::take(&mut self.cleanup.to_sweep), self.layout.clone());
            let sweeper = std::thread::Builder::new().name("sweeper".into()).spawn(move || {
                sweep(paths);
                drop(layout);
            });
            self.cleanup.sweeper =
                Some(sweeper.map_err(|error| Error::Config(format!("no thread: {error}")))?);
        }
        Ok(())
    }

    /// Has the streams removed whose two ends were killed.
    fn clean_up_streams(&mut self, now: Instant) -> Result<()> {
        if now < self.cleanup.streams_due {
            return Ok(());
        }
        self.cleanup.streams_due = now + STREAMS_EVERY;
        let dir = self.layout.streams();
        for (name, age) in disk::optional(self.cleanup.streams.list(&dir, now))?.unwrap_or_default() {
            let job = name.to_str().and_then(queue::streams::job_of);
            if age >= STREAMS_EVERY && !job.is_some_and(|job| self.queue.jobs.contains_key(&job)) {
                self.cleanup.to_sweep.push(dir.join(name));
            }
        }
        Ok(())
    }

    /// Advances `first-id`, schedules the claims below it for removal, and abandons expired claims.
    fn clean_up_claims(&mut self, now: Instant) -> Result<()> {
        // `first-id` may only say what the journal has.
        self.commit()?;
        let (dir, first) = (self.layout.ids(), self.queue.accepted.first_gap(1));
        if first > self.cleanup.first_id {
            claims::set_first_id(&self.disk, &self.layout, first)?;
            self.cleanup.first_id = first;
        }
        for (name, age) in self.cleanup.claims.list(&dir, now)? {
            let window = first..first.saturating_add(ID_WINDOW);
            let Some(id) = name.to_str().and_then(plain_number).filter(|id| window.contains(id)) else {
                self.cleanup.to_sweep.push(dir.join(name));
                continue;
            };
            if age.as_secs() > CLAIM_AGE_MAX_S
                && let Some(record) = self.queue.abandon(JobId(id))
                && !exists(&self.layout.incoming().join(format!("{JOB_PREFIX}{id}")))?
            {
                tracing::info!(job = id, "the claim of a job number has expired without a submission");
                self.decide(record)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::testing::cluster;

    #[test]
    fn a_claim_is_given_up_an_hour_after_the_master_first_saw_it() {
        let (_dir, layout) = cluster();
        let id = claims::claim(&layout).unwrap();
        let mut master = Master::for_test(&layout, Disk::default()).unwrap();
        let start = Instant::now();
        for (seconds, given_up) in [(0, false), (CLAIM_AGE_MAX_S, false), (CLAIM_AGE_MAX_S + 1, true)] {
            master.clean_up(start + Duration::from_secs(seconds)).unwrap();
            assert_eq!(master.queue.accepted.contains(id.0), given_up, "after {seconds} s");
        }
    }
}
