//! Delivers merges to their workers, and receives the reports. [`crate::reclaim`] decides who runs which.

use wire::id::SessionId;
use wire::layer::MergeJob;
use wire::meta::{FsReply, FsRequest, LeaseRecalls, LeaseRequest};
use wire::status::Status;
use wire::version::Added;

use crate::coherence::Coherence;
use crate::command::Caller;
use crate::store::{Read, keys};
use crate::sync::lock;

impl Coherence {
    /// Sends a merge with the worker's next long poll.
    pub(crate) fn send_merge(&self, worker: SessionId, job: MergeJob) {
        lock(&self.leader.write_leases).send_merge(worker, job);
        self.leader.recall_notifiers.notify(worker);
    }

    /// Takes what the leader has for a session, without the merges that have ended since they were queued.
    pub(super) fn take_outbox(&self, session: SessionId) -> Result<LeaseRecalls, Status> {
        let mut outbox = lock(&self.leader.write_leases).take(session);
        for job in std::mem::take(&mut *outbox.merges) {
            let running = self.ctx.db.get(&keys::running_merge(job.id));
            if running.map_err(|error| self.ctx.store_failed(&error))?.is_some() {
                outbox.merges.push(job);
            }
        }
        Ok(outbox)
    }

    /// Handles a worker's report.
    pub(super) async fn merged(&self, caller: Caller, job: u64) -> Result<FsReply, Status> {
        let reply = self.propose(caller, FsRequest::Lease(LeaseRequest::Merged(Added(job)))).await;
        self.leader.merge_reported.notify_one();
        reply
    }

    /// Returns when a worker has reported a merge.
    pub(crate) async fn merge_reported(&self) {
        self.leader.merge_reported.notified().await;
    }
}
