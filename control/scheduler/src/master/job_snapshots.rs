//! Deletes the [snapshots of jobs](queue::job_snapshots) that are over.
//!
//! A search lists the snapshots of all volumes, so it needs no record, and misses nothing after a crash. It has a thread,
//! and the master never waits for it.
//!
//! 1. A snapshot of frozen directories is deleted when two searches in a row have found no [kept submission](queue::kept) for
//!    it. So a submitter has [`PAUSE_MIN`] to store one.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use files::clock::now_ms;
use files::layout::Layout;
use files::{Error, Result};
use plan::JobId;

use super::Master;
use crate::config::Provider;

/// The shortest pause between two searches.
const PAUSE_MIN: Duration = Duration::from_secs(10);
/// A pause lasts so many times as long as the search before it, which bounds the load from many volumes.
const PAUSE_FACTOR: u32 = 50;
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// The state of the searches.
#[derive(Debug)]
pub(super) struct JobSnapshots {
    due: Instant,
    /// The snapshots of frozen directories that the last search has found unused.
    unused: BTreeSet<PathBuf>,
    /// The last search. It returns its duration, and those snapshots.
    search: Option<JoinHandle<(Duration, BTreeSet<PathBuf>)>>,
}

impl JobSnapshots {
    pub fn new(now: Instant) -> JobSnapshots {
        JobSnapshots { due: now + PAUSE_MIN, unused: BTreeSet::new(), search: None }
    }

    fn is_due(&mut self, now: Instant) -> bool {
        if let Some(search) = self.search.take_if(|search| search.is_finished()) {
            let (took, unused) = search.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            self.unused = unused;
            self.due = now + (took * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
        }
        self.search.is_none() && now >= self.due
    }
}

impl Master {
    /// Starts a search if one is due. The journal must have the whole queue.
    pub(super) fn delete_job_snapshots(&mut self, now: Instant) -> Result<()> {
        let Some(provider) = self.config.provider.clone().filter(|_| self.cleanup.job_snapshots.is_due(now))
        else {
            return Ok(());
        };
        let (root, used) = (self.config.root.clone(), self.queue.accepted.clone());
        // A Slurm job can be requeued for a while after its end.
        let jobs = self.queue.with_submission(now_ms());
        let unused = std::mem::take(&mut self.cleanup.job_snapshots.unused);
        let thread = std::thread::Builder::new().name("job-snapshots".into()).spawn(move || {
            let begun = Instant::now();
            let is_over = |job: JobId| used.contains(job.0) && !jobs.contains(&job);
            let unused = search(provider.as_ref(), &root, is_over, &unused);
            (begun.elapsed(), unused)
        });
        self.cleanup.job_snapshots.search =
            Some(thread.map_err(|error| Error::Config(format!("no thread: {error}")))?);
        Ok(())
    }
}

/// A failure is left to the next search. The master itself warns of a mount that fails.
fn search(
    provider: &dyn Provider,
    root: &Path,
    is_over: impl Fn(JobId) -> bool,
    unused_before: &BTreeSet<PathBuf>,
) -> BTreeSet<PathBuf> {
    let needed = queue::kept::sweep(&Layout::new(root), &is_over, now_ms() / 1000)
        .inspect_err(|error| tracing::info!(%error, "the snapshots of frozen directories stay for now"));
    let mut unused = BTreeSet::new();
    let mut is_unused = |snapshot: &Path| {
        let name = snapshot.file_name().unwrap_or_default().to_string_lossy();
        let is_unused_now = needed.as_ref().is_ok_and(|needed| !needed.contains(&*name));
        unused.extend(is_unused_now.then(|| snapshot.to_owned()));
        is_unused_now && unused_before.contains(snapshot)
    };
    let volumes = provider.volumes_with_snapshots(root).unwrap_or_else(|error| {
        tracing::info!(error, "the snapshots of jobs stay for now, because the volumes cannot be listed");
        Vec::new()
    });
    for volume in volumes {
        if let Err(error) = queue::job_snapshots::delete_ended(&volume, &is_over, &mut is_unused) {
            tracing::info!(%error, "the snapshots of jobs in a volume stay for now");
        }
    }
    unused
}
