//! The worker that gives one [layer](wire::layer) the blocks of another, or frees its hidden blocks. The leader assigns
//! such jobs to any client that may write all files. The bricks do the work, and no data passes through the client.
//!
//! The destination can become writable again once the job is reported. A request of the job would then overwrite newer data.
//!
//! 1. The worker reports a job only when the bricks have committed it, and no abandoned request of it is left.
//! 2. It sends requests only in the session that has the job. The leader fences that session before it assigns the job
//!    again.
//! 3. It drops its jobs at a rollback of the namespace, which may not know them (`rollback_ends_a_merge`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, Semaphore};
use tokio::time::sleep;
use wire::brick::{Merge, WriteOp};
use wire::chunk::ChunkKey;
use wire::id::{Ino, MapEpoch, SessionId};
use wire::job::{JobOutcome, JobReport, MergeTask, PruneTask};
use wire::layout::FileLayout;
use wire::meta::{FsRequest, LeaseRequest};
use wire::version::Added;

use super::Files;
use super::jobs::Assignment;
use crate::client::rpc::{Change, ChunkListing, Existing, Stack};
use crate::error::Error;

/// The most jobs that run at the same time.
const MAX_JOBS: usize = 8;
/// The chunks that one commit covers.
const BATCH: usize = 32;
/// What a changed chunk counts against the administrator's limit. The bricks copy no data, but update their index.
const BYTES_PER_CHUNK: u64 = 64 << 10;
/// The pause after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// The state of the worker.
#[derive(Debug)]
pub(crate) struct Merges {
    slots: Semaphore,
    /// Each step of a job shares it.
    steps: Arc<RwLock<()>>,
}

impl Default for Merges {
    fn default() -> Self {
        Merges { slots: Semaphore::new(MAX_JOBS), steps: Arc::default() }
    }
}

impl Merges {
    /// Waits for the steps in progress, and starts no other while the guard lives. A successor process starts the
    /// unfinished jobs again. Its higher request numbers make the bricks reject what is left of this one's.
    pub(crate) async fn pause(&self) -> OwnedRwLockWriteGuard<()> {
        self.steps.clone().write_owned().await
    }
}

/// A job that changes a sealed layer in place.
pub(super) enum InPlace {
    Merge(MergeTask),
    Prune(PruneTask),
}

/// The layers of such a job.
struct Layers {
    layout: FileLayout,
    /// The layer for whose chunks the job sends requests.
    listed: Ino,
    /// The layer that those change.
    changed: Ino,
}

impl InPlace {
    fn layers(&self) -> Layers {
        match self {
            InPlace::Merge(job) => {
                Layers { layout: job.layout, listed: job.upper.data, changed: job.lower.data }
            }
            InPlace::Prune(job) => Layers { layout: job.layout, listed: job.data, changed: job.data },
        }
    }

    fn changes(&self, chunk: &Existing) -> Vec<Change> {
        match self {
            InPlace::Merge(job) => vec![merge_of(job, chunk)],
            InPlace::Prune(job) => punches_of(job, chunk),
        }
    }
}

/// A job in progress.
struct Worker {
    files: Arc<Files>,
    session: SessionId,
    id: u64,
    map: MapEpoch,
    job: InPlace,
    /// The chunks before this index are done.
    next: u64,
    listing: Option<ChunkListing>,
    /// What the last batch has yet to count against the administrator's limit.
    uncounted_bytes: u64,
}

impl Files {
    /// Returns when the job is reported, or its session has ended.
    pub(super) async fn merge(self: &Arc<Self>, assignment: Assignment, job: InPlace) {
        let Assignment { session, id, map } = assignment;
        Worker { files: self.clone(), session, id, map, job, next: 0, listing: None, uncounted_bytes: 0 }
            .run()
            .await;
    }
}

impl Worker {
    /// Returns when the job is reported, or is no longer this worker's.
    async fn run(mut self) {
        let files = self.files.clone();
        let _slot = files.merges.slots.acquire().await;
        while self.is_assigned() {
            // A handover waits for the steps, so a pause comes between two of them.
            files.jobs.limit.passed(std::mem::take(&mut self.uncounted_bytes)).await;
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

    /// Rules 2 and 3.
    fn is_assigned(&self) -> bool {
        self.files.rpc.session.id() == self.session && !self.files.is_rolled_back_since(self.map)
    }

    async fn pause_after(&self, error: &Error) {
        let Layers { listed, changed, .. } = self.job.layers();
        if self.is_assigned() {
            tracing::warn!(%listed, %changed, %error, "could not merge or prune a layer; trying again");
            sleep(RETRY_AFTER).await;
        }
    }

    /// Changes the next chunks durably. Returns false if none was left.
    async fn merge_batch(&mut self) -> Result<bool, Error> {
        let rpc = &self.files.rpc;
        let Layers { layout, listed, changed } = self.job.layers();
        rpc.reach_map(self.map).await?;
        let mut listing = match self.listing.take() {
            Some(listing) => listing,
            None => ChunkListing::begin(rpc, Stack::plain(listed, layout), self.next..u64::MAX).await?,
        };
        let chunks = listing.next_batch(BATCH).await?;
        let Some(last) = chunks.last() else { return Ok(false) };
        let changes = chunks.iter().flat_map(|chunk| self.job.changes(chunk)).collect();
        let target = || {
            self.is_assigned()
                .then(|| (self.session, Stack::plain(changed, layout)))
                .ok_or(Error::SessionOver)
        };
        self.files.share_blocks(target, changes, &mut BTreeMap::new()).await?;
        (self.next, self.listing) = (last.index + 1, Some(listing));
        self.uncounted_bytes = chunks.len() as u64 * BYTES_PER_CHUNK;
        Ok(true)
    }

    /// Rule 1.
    async fn report(&self) {
        self.files.rpc.abandoned.until_cancelled(self.job.layers().changed).await;
        let report = JobReport { id: self.id, outcome: JobOutcome::Done { allocated_bytes: 0 } };
        let request = FsRequest::Lease(LeaseRequest::ReportJob(Added(report)));
        while self.is_assigned()
            && let Err(error) = self.files.namespace.fs_in(self.session, request.clone()).await
        {
            self.pause_after(&error).await;
        }
    }
}

/// The request that merges one chunk of the upper layer.
fn merge_of(job: &MergeTask, &Existing { index, .. }: &Existing) -> Change {
    let takes_mask = index.saturating_mul(job.layout.chunk_bytes.into()) < job.merged().limit;
    let merge = Merge { from: ChunkKey { ino: job.upper.data, index }, takes_mask };
    Change::new(index, WriteOp::Merge(Added(merge)), Bytes::new())
}

/// The requests that free the hidden blocks of one chunk.
fn punches_of(job: &PruneTask, &Existing { index, .. }: &Existing) -> Vec<Change> {
    let chunk_bytes = u64::from(job.layout.chunk_bytes);
    let start = index.saturating_mul(chunk_bytes);
    let hidden = job.hidden.parts_of(start..start.saturating_add(chunk_bytes));
    // Each part lies within the chunk.
    let punches = hidden.map(|part| WriteOp::Punch {
        offset: (part.start - start) as u32,
        len: (part.end - part.start) as u32,
    });
    punches.map(|punch| Change::new(index, punch, Bytes::new())).collect()
}
