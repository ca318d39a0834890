//! The worker that gives one [layer](wire::layer) the blocks of another, or frees its hidden blocks. The leader assigns
//! such jobs to any client that may write all files. The bricks do the work, and no data passes through the client.
//!
//! The destination can become writable again once the job is reported. A request of the job would then overwrite newer data.
//!
//! 1. The worker reports a job only when the bricks have committed it, and no abandoned request of it is left.
//! 2. It sends requests only in the session that has the job. The leader fences that session before it assigns the job
//!    again.
//! 3. It drops its jobs at a rollback of the namespace, which may not know them (`rollback_ends_a_merge`).
//! 4. It leaves out lost chains, where both layers are lost alike (`merge_passes_a_lost_chain`).
//! 5. A job that fails gives up its slot, and is reported as stalled. It goes on at the next map, or after a pause that
//!    doubles (`failing_merge_steps_aside`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, Semaphore};
use tokio::time::{sleep, timeout};
use wire::brick::{Merge, WriteOp};
use wire::chunk::ChunkKey;
use wire::id::{Ino, MapEpoch, SessionId};
use wire::job::{JobOutcome, JobReport, MergeTask, PruneTask};
use wire::layout::FileLayout;
use wire::meta::{FsRequest, LeaseRequest};
use wire::ranges::Ranges;
use wire::version::{Added, JOB_EXTENTS};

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
/// The pause after the first failure.
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// The longest pause after a failure.
const LONGEST_PAUSE: Duration = Duration::from_secs(120);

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

    /// The bytes in which the job has nothing to do.
    fn idle_bytes(&self) -> Ranges {
        match self {
            InPlace::Merge(job) => job.end.map(|end| Ranges::from(end..u64::MAX)).unwrap_or_default(),
            InPlace::Prune(job) => job.hidden.complement(0..u64::MAX),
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
        let mut pause = RETRY_AFTER;
        let mut maps = self.files.rpc.session.map_changes();
        while let Err(error) = self.run_in_slot(pause > RETRY_AFTER).await
            && self.is_assigned()
        {
            let Layers { listed, changed, .. } = self.job.layers();
            tracing::warn!(%listed, %changed, %error, "could not merge or prune a layer; trying again");
            self.tell(JobOutcome::Stalled(Added(error.to_string()))).await;
            // Either outcome is a reason to try again.
            let _ = timeout(pause, maps.changed()).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    /// Works until the job is reported, or fails.
    async fn run_in_slot(&mut self, mut is_stalled: bool) -> Result<(), Error> {
        let files = self.files.clone();
        let _slot = files.merges.slots.acquire().await;
        while self.is_assigned() {
            // A handover waits for the steps, so a pause comes between two of them.
            files.jobs.limit.passed(std::mem::take(&mut self.uncounted_bytes)).await;
            let _step = files.merges.steps.read().await;
            if !self.merge_batch().await? {
                // A successor must not start a job that may be reported already.
                self.report().await;
                break;
            }
            if std::mem::take(&mut is_stalled) {
                self.tell(JobOutcome::Running { copied_bytes: 0 }).await;
            }
        }
        Ok(())
    }

    /// Sends a report that is not final. The next one makes up for its loss.
    async fn tell(&self, outcome: JobOutcome) {
        if self.files.rpc.map().version() >= JOB_EXTENTS
            && let Err(error) = self.send(outcome).await
        {
            tracing::debug!(job = self.id, %error, "could not report a job");
        }
    }

    async fn send(&self, outcome: JobOutcome) -> Result<(), Error> {
        let request = FsRequest::Lease(LeaseRequest::ReportJob(Added(JobReport { id: self.id, outcome })));
        self.files.namespace.fs_in(self.session, request).await.map(drop)
    }

    /// Rules 2 and 3.
    fn is_assigned(&self) -> bool {
        self.files.rpc.session.id() == self.session && !self.files.is_rolled_back_since(self.map)
    }

    /// Changes the next chunks durably. Returns false if none was left.
    async fn merge_batch(&mut self) -> Result<bool, Error> {
        let rpc = &self.files.rpc;
        let Layers { layout, listed, changed } = self.job.layers();
        rpc.reach_map(self.map).await?;
        let mut listing = match self.listing.take() {
            Some(listing) => listing,
            None => {
                let stack = Stack::plain(listed, layout).with_known_holes(self.job.idle_bytes());
                ChunkListing::begin(rpc, stack, self.next..u64::MAX).await?.without_lost()
            }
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
        while self.is_assigned()
            && let Err(error) = self.send(JobOutcome::Done { allocated_bytes: 0 }).await
            && self.is_assigned()
        {
            tracing::warn!(job = self.id, %error, "could not report a merge; trying again");
            sleep(RETRY_AFTER).await;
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
