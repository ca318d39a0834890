//! Takes the reports of workers, and the administrator's order to refill a chain.

use tokio::time::Instant;
use tracing::{info, warn};
use wire::id::ChainId;
use wire::job::{JobOutcome, JobReport, MAX_UNDECODABLE, Task};
use wire::meta::{ClusterReply, FsReply, FsRequest, LeaseRequest};
use wire::status::Status;
use wire::version::Added;

use crate::coherence::requests::dispatch::RequestHeader;
use crate::command::snapshots::LayerOp;
use crate::command::{Caller, Op, Outcome};
use crate::error::Error;
use crate::jobs::Jobs;
use crate::jobs::replicated::rebuilds;
use crate::jobs::space::{Bulk, Ledger};
use crate::store::jobs::{Assignment, JobRecord, Work, assignment, job};

impl Jobs {
    /// Serves a worker's report.
    pub(crate) async fn report(
        &self,
        header: RequestHeader,
        mut report: JobReport,
    ) -> Result<FsReply, Status> {
        let session = self.coherence.session(header.session)?;
        if matches!(&report.outcome, JobOutcome::Undecodable { data, .. } if data.len() > MAX_UNDECODABLE) {
            return Err(Status::Malformed);
        }
        // A former leader must not cancel a job that it does not know yet.
        self.ctx.log.read_lease().await?;
        let running = assignment(&*self.ctx.db, report.id).map_err(|error| self.ctx.store_failed(&error))?;
        let running = running.filter(|running| running.worker == session);
        let is_final = report.outcome.is_final();
        if running.is_some() {
            self.attempts.lock().stalled.remove(&report.id);
        }
        if let JobOutcome::Stalled(Added(reason)) = &report.outcome {
            let Some(_) = running else { return Ok(FsReply::Superseded) };
            self.attempts.lock().stall(report.id, reason);
            self.added.notify_one();
            return Ok(FsReply::Done);
        }
        if let JobOutcome::Running { copied_bytes } = report.outcome {
            let Some(running) = &running else { return Ok(FsReply::Superseded) };
            let lack =
                self.lack_of_space(running, copied_bytes).map_err(|error| self.ctx.store_failed(&error))?;
            let Some(reason) = lack else {
                self.attempts.lock().progress.insert(report.id, copied_bytes);
                return Ok(FsReply::Done);
            };
            report.outcome = JobOutcome::Failed(reason);
        }
        // The failure is recorded first, so that no loop repeats the work without a pause.
        if let Some(running) = &running {
            self.record(running, &report.outcome).map_err(|error| self.ctx.store_failed(&error))?;
        }
        let caller = Caller { session, seq: header.seq, answered_below: header.answered_below };
        let request = FsRequest::Lease(LeaseRequest::ReportJob(Added(report)));
        let outcome = self.ctx.propose_for(caller, Op::Fs(request)).await;
        self.ended.send_replace(());
        let Outcome::Fs(reply) = outcome? else { return Err(Status::Malformed) };
        if let Some(Assignment { key, order, .. }) = running
            && let Task::Rebuild(task) = order.task
            && reply == FsReply::Done
            && job(&*self.ctx.db, key).map_err(|error| self.ctx.store_failed(&error))?.is_none()
        {
            self.attempts.lock().chains.remove(&task.chain);
            info!(group = %task.group, position = task.position, chain = %task.chain, "rebuilt a chain of fragments");
        }
        Ok(if is_final { reply } else { FsReply::Superseded })
    }

    /// Why a conversion must not continue.
    fn lack_of_space(&self, running: &Assignment, copied_bytes: u64) -> Result<Option<String>, Error> {
        let db = &*self.ctx.db;
        let Some(JobRecord { work: Work::Convert(conversion), .. }) = job(db, running.key)? else {
            return Ok(None);
        };
        let map = self.ctx.map();
        let ledger = Ledger::new(&map, self.bricks.heartbeats().reports());
        let shortage =
            Bulk::of(db, conversion)?.and_then(|copy| ledger.shortage_of_rest(&map, &copy, copied_bytes));
        Ok(shortage.map(|shortage| shortage.describe(&map)))
    }

    fn record(&self, running: &Assignment, outcome: &JobOutcome) -> Result<(), Error> {
        let mut layers = Vec::new();
        if let JobOutcome::Undecodable { data, .. } = outcome {
            for data in data {
                layers.extend(rebuilds::is_in_use(&*self.ctx.db, *data)?.then_some(*data));
            }
        }
        let (mut attempts, now) = (self.attempts.lock(), Instant::now());
        attempts.progress.remove(&running.order.id);
        let reason = match outcome {
            JobOutcome::Failed(reason) => Some(reason.as_str()),
            JobOutcome::Undecodable { .. } => Some("some stripes have too few readable fragments"),
            JobOutcome::Running { .. } | JobOutcome::Stalled(_) | JobOutcome::Done { .. } => None,
        };
        match (&running.order.task, reason) {
            (Task::Convert(task), None) => drop(attempts.files.remove(&task.file)),
            (Task::Convert(task), Some(reason)) => {
                warn!(file = %task.file, reason, "could not convert a file");
                attempts.file_failed(task.file, reason, now);
            }
            (Task::Rebuild(task), Some(reason)) => {
                warn!(group = %task.group, chain = %task.chain, reason, "could not rebuild all fragments of a chain");
                attempts.chain_failed(task.chain, running.chain_epochs, layers, reason, now);
            }
            (Task::Rebuild(_), None) | (Task::Merge(_) | Task::Prune(_), _) => {}
        }
        Ok(())
    }

    /// Serves [`ClusterRequest::RefillChain`](wire::meta::ClusterRequest::RefillChain). A job that has failed is
    /// repeated at once.
    pub(crate) async fn refill(&self, chain: ChainId) -> Result<ClusterReply, Status> {
        let reply = self.ctx.propose_admin(Op::Layers(Added(LayerOp::Refill(chain)))).await;
        self.attempts.lock().chains.remove(&chain);
        self.added.notify_one();
        reply
    }
}
