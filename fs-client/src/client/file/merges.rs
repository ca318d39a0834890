//! The worker that gives one [layer](wire::layer) the blocks of another. The leader assigns such jobs to any client that
//! may write all files. The bricks do the work, and no data passes through the client.
//!
//! The destination can become writable again once the job is reported. A request of the job would then overwrite newer data.
//!
//! 1. The worker reports a job only when the bricks have committed it, and no abandoned request of it is left.
//! 2. It sends requests only in the session that has the job. The leader fences that session before it assigns the job
//!    again.
//! 3. It runs a job once, however often the leader repeats it (`repeated_job_starts_once`).
//! 4. It drops its jobs at a rollback of the namespace, which may not know them (`rollback_ends_a_merge`).

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, Semaphore};
use tokio::time::{Instant, sleep};
use wire::brick::{Merge, WriteOp};
use wire::chunk::ChunkKey;
use wire::id::SessionId;
use wire::layer::MergeJob;
use wire::meta::{FsRequest, LeaseRequest};
use wire::version::Added;

use super::Files;
use crate::client::rpc::{Change, ChunkListing, Existing, Stack};
use crate::error::Error;
use crate::locked;

/// The most jobs that run at the same time.
const MAX_JOBS: usize = 8;
/// The chunks that one commit covers.
const BATCH: usize = 32;
/// The pause after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// How long the worker remembers a job that has ended. The long poll that repeats a job lasts much less.
const REMEMBERED_FOR: Duration = Duration::from_secs(300);

/// A job's id, with the session that has it.
type JobKey = (SessionId, u64);

/// The jobs that must not start again.
#[derive(Debug, Default)]
struct Known {
    started: HashSet<JobKey>,
    /// Those that have ended, oldest first.
    ended: VecDeque<(Instant, JobKey)>,
}

/// The state of the worker.
#[derive(Debug)]
pub(crate) struct Merges {
    known: Mutex<Known>,
    slots: Semaphore,
    /// Each step of a job shares it.
    steps: Arc<RwLock<()>>,
}

impl Default for Merges {
    fn default() -> Self {
        Merges { known: Mutex::default(), slots: Semaphore::new(MAX_JOBS), steps: Arc::default() }
    }
}

impl Merges {
    /// Waits for the steps in progress, and starts no other while the guard lives. A successor process starts the
    /// unfinished jobs again. Its higher request numbers make the bricks reject what is left of this one's.
    pub(crate) async fn pause(&self) -> OwnedRwLockWriteGuard<()> {
        self.steps.clone().write_owned().await
    }

    /// Rule 3. Returns whether the job is new.
    fn begin(&self, job: JobKey, now: Instant) -> bool {
        let Known { started, ended } = &mut *locked(&self.known);
        let forgotten = ended.partition_point(|(at, _)| *at + REMEMBERED_FOR <= now);
        for (_, old) in ended.drain(..forgotten) {
            started.remove(&old);
        }
        started.insert(job)
    }

    fn end(&self, job: JobKey, now: Instant) {
        locked(&self.known).ended.push_back((now, job));
    }
}

/// A job in progress.
struct Worker {
    files: Arc<Files>,
    session: SessionId,
    job: MergeJob,
    /// The chunks before this index are merged.
    next: u64,
    listing: Option<ChunkListing>,
}

impl Files {
    /// Runs a job of a session in the background, unless it has started before.
    pub(super) fn start_merge(self: &Arc<Self>, session: SessionId, job: MergeJob) {
        if !self.merges.begin((session, job.id), Instant::now()) {
            return;
        }
        let files = self.clone();
        self.rpc.runtime.spawn(async move {
            let worker = Worker { files: files.clone(), session, job, next: 0, listing: None };
            tokio::select! {
                () = worker.run() => {}
                () = files.rpc.stopped() => {}
            }
            files.merges.end((session, job.id), Instant::now());
        });
    }
}

impl Worker {
    /// Returns when the job is reported, or is no longer this worker's.
    async fn run(mut self) {
        let files = self.files.clone();
        let _slot = files.merges.slots.acquire().await;
        while self.is_assigned() {
            let step = files.merges.steps.read().await;
            match self.merge_batch().await {
                Ok(true) => {}
                // A successor must not start a job that may be reported already.
                Ok(false) => return self.report().await,
                Err(error) => {
                    drop(step);
                    self.pause_after(&error).await;
                }
            }
        }
    }

    /// Rules 2 and 4.
    fn is_assigned(&self) -> bool {
        self.files.rpc.session.id() == self.session && !self.files.is_rolled_back_since(self.job.map)
    }

    async fn pause_after(&self, error: &Error) {
        let (upper, lower) = (self.job.upper.data, self.job.lower.data);
        if self.is_assigned() {
            tracing::warn!(%upper, %lower, %error, "could not merge two layers; trying again");
            sleep(RETRY_AFTER).await;
        }
    }

    /// Merges the next chunks durably. Returns false if none was left.
    async fn merge_batch(&mut self) -> Result<bool, Error> {
        let (rpc, MergeJob { layout, upper, lower, map, .. }) = (&self.files.rpc, self.job);
        rpc.reach_map(map).await?;
        let mut listing = match self.listing.take() {
            Some(listing) => listing,
            None => ChunkListing::begin(rpc, Stack::plain(upper.data, layout), self.next..u64::MAX).await?,
        };
        let chunks = listing.next_batch(BATCH).await?;
        let Some(last) = chunks.last() else { return Ok(false) };
        let changes = chunks.iter().map(|chunk| merge_of(&self.job, chunk)).collect();
        let target = || {
            self.is_assigned()
                .then(|| (self.session, Stack::plain(lower.data, layout)))
                .ok_or(Error::SessionOver)
        };
        self.files.share_blocks(target, changes, &mut BTreeMap::new()).await?;
        (self.next, self.listing) = (last.index + 1, Some(listing));
        Ok(true)
    }

    /// Rule 1.
    async fn report(&self) {
        self.files.rpc.abandoned.until_cancelled(self.job.lower.data).await;
        let request = FsRequest::Lease(LeaseRequest::Merged(Added(self.job.id)));
        while self.is_assigned()
            && let Err(error) = self.files.namespace.fs_in(self.session, request.clone()).await
        {
            self.pause_after(&error).await;
        }
    }
}

/// The request that merges one chunk of the upper layer.
fn merge_of(job: &MergeJob, &Existing { index, .. }: &Existing) -> Change {
    let takes_mask = index.saturating_mul(job.layout.chunk_bytes.into()) < job.merged().limit;
    let merge = Merge { from: ChunkKey { ino: job.upper.data, index }, takes_mask };
    Change::new(index, WriteOp::Merge(Added(merge)), Bytes::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_job_starts_once() {
        let (merges, now) = (Merges::default(), Instant::now());
        let [first, second, of_next_session] =
            [(1, 7), (1, 8), (2, 7)].map(|(session, id)| (SessionId(session), id));
        assert_eq!(
            [first, first, second, of_next_session].map(|job| merges.begin(job, now)),
            [true, false, true, true]
        );
        merges.end(first, now);
        assert!(!merges.begin(first, now), "the repetition has crossed the report");
        let again = [first, second].map(|job| merges.begin(job, now + REMEMBERED_FOR));
        assert_eq!(again, [true, false], "a restored namespace can still have a job that has ended");
    }
}
