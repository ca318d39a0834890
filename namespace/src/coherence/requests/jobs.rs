//! Delivers jobs to their workers. [`crate::jobs`] decides who runs which.

use wire::id::SessionId;
use wire::job::Job;
use wire::meta::LeaseRecalls;
use wire::status::Status;

use crate::coherence::Coherence;
use crate::store::{Read, keys};

impl Coherence {
    /// Sends a job with the worker's next long poll.
    pub(crate) fn send_job(&self, worker: SessionId, job: Job) {
        self.leader.write_leases.lock().send_job(worker, job);
        self.leader.recall_notifiers.notify(worker);
    }

    /// Takes what the leader has for a session, without the jobs that have ended since they were queued.
    pub(super) fn take_outbox(&self, session: SessionId) -> Result<LeaseRecalls, Status> {
        let mut outbox = self.leader.write_leases.lock().take(session);
        for job in std::mem::take(&mut *outbox.jobs) {
            let assignment = self.ctx.db.get(&keys::assignment(job.id));
            if assignment.map_err(|error| self.ctx.store_failed(&error))?.is_some() {
                outbox.jobs.push(job);
            }
        }
        Ok(outbox)
    }
}
