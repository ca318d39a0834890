//! Assembles the cluster status from the concepts.

use wire::meta::volume::SnapshotStatus;
use wire::meta::{ClusterReply, ClusterStatus};
use wire::status::Status;

use crate::error::Error;
use crate::server::namespace::Namespace;
use crate::tree::replicated::inode_numbers;

impl Namespace {
    /// Serves the status request.
    pub(super) fn status(&self) -> Result<ClusterReply, Status> {
        let status = self.collect().map_err(|error| self.ctx.store_failed(&error))?;
        Ok(ClusterReply::Status(Box::new(status)))
    }

    fn collect(&self) -> Result<ClusterStatus, Error> {
        let counters = self.ctx.counters()?;
        let sessions = self.coherence.session_statuses()?;
        let skewed_clocks = self.skew.machines(&sessions).into();
        let mut status =
            self.bricks.cluster_status(&counters, sessions, inode_numbers::lost(&*self.ctx.db)?)?;
        if let Some(rollback) = &mut status.rollback {
            rollback.lacks_conversions = self.jobs.log_missed().is_some().into();
        }
        let stalled_merges = self.jobs.stalled_merges().into();
        let snapshots = SnapshotStatus { stalled_merges, ..self.snapshots.status()? }.into();
        let jobs = self.jobs.status()?.into();
        let expiring = self.auth.expiring(&status.map)?.into();
        Ok(ClusterStatus { skewed_clocks, snapshots, jobs, expiring, ..status })
    }
}
