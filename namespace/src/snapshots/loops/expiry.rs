//! Deletes the [snapshots for jobs](crate::snapshots::replicated::job_snapshots) that have reached their age.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};
use wire::status::Status;
use wire::version::Added;

use crate::command::Op;
use crate::command::snapshots::SnapshotOp;
use crate::config::PRUNE_RECORDS;
use crate::context::Context;
use crate::context::stop::Stop;
use crate::error::Error;
use crate::snapshots::Snapshots;
use crate::snapshots::replicated::job_snapshots;

/// The time between two searches, each of which reads the snapshots of all volumes.
const SEARCH_EVERY: Duration = Duration::from_secs(3600);

/// Runs until the leader term ends.
pub async fn run(snapshots: Arc<Snapshots>, mut stop: Stop) {
    let mut not_before = Instant::now() + SEARCH_EVERY;
    while snapshots.ctx.sweep(&mut stop, pass(&snapshots.ctx, &mut not_before)).await {}
}

async fn pass(ctx: &Arc<Context>, not_before: &mut Instant) -> Result<(), Error> {
    if Instant::now() < *not_before {
        return Ok(());
    }
    *not_before = Instant::now() + SEARCH_EVERY;
    if let Err(status) = delete_expired(ctx).await {
        warn!(%status, "could not delete expired snapshots of jobs; retrying in an hour");
    }
    Ok(())
}

async fn delete_expired(ctx: &Arc<Context>) -> Result<(), Status> {
    let expired = ctx.read_blocking(|ctx| job_snapshots::expired(&*ctx.db, ctx.read_clock().time)).await?;
    for batch in expired.chunks(PRUNE_RECORDS) {
        ctx.propose(Op::Snapshots(Added(SnapshotOp::Evict(batch.to_vec())))).await?;
        info!(snapshots = batch.len(), "deleted expired snapshots of jobs");
    }
    Ok(())
}
