//! Describes the conversions and rebuilds for `brickyard status`.

use tokio::time::Instant;
use wire::job::{JobStatus, RebuildStatus};

use crate::error::Error;
use crate::jobs::Jobs;
use crate::jobs::replicated::rebuilds::{self, Rebuild};
use crate::store::jobs::{Queue, Work, queued};

/// The most rebuilds in the status.
const MAX_REBUILDS: usize = 256;

impl Jobs {
    /// The number of merges that cannot go on, and the cause of the oldest.
    pub(crate) fn stalled_merges(&self) -> Option<(u64, String)> {
        let stalled = &self.attempts.lock().stalled;
        stalled.values().next().map(|cause| (stalled.len() as u64, cause.clone()))
    }

    /// The part of the cluster's status. It is empty in a cluster with one pool.
    pub(crate) fn status(&self) -> Result<JobStatus, Error> {
        let (db, map) = (&*self.ctx.db, self.ctx.map());
        if !map.has_had_pools() {
            return Ok(JobStatus::default());
        }
        let conversions = [queued(db, Queue::UrgentConversions)?, queued(db, Queue::Conversions)?].concat();
        let running = conversions.iter().filter(|(_, record)| record.assignment.is_some()).count();
        let rebuilds = rebuilds::all(db, &map)?;
        let workers = self.coherence.sessions().copy_workers(Instant::now()).len() as u64;
        let attempts = self.attempts.lock();
        let describe = |&Rebuild { record, task, .. }: &Rebuild| RebuildStatus {
            task,
            copied_bytes: record.assignment.map(|id| attempts.progress.get(&id).copied().unwrap_or(0)),
            undecodable_layers: match record.work {
                Work::Rebuild { undecodable_layers, .. } => undecodable_layers,
                _ => 0,
            },
            failure: attempts.chains.get(&task.chain).map(|last| last.failure.reason.clone()),
        };
        Ok(JobStatus {
            conversions_waiting: (conversions.len() - running) as u64,
            conversions_running: running as u64,
            conversions_failed: attempts.files.values().filter(|failure| failure.is_lasting()).count() as u64,
            rebuilds: rebuilds.iter().take(MAX_REBUILDS).map(describe).collect(),
            workers,
            incomplete: rebuilds::incomplete(db, &map)?.into(),
        })
    }
}
