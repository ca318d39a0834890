//! Deletes the [snapshots for jobs](crate::snapshots::replicated::job_snapshots) that have reached their age, and releases the
//! holds of commands that were killed (`hold_of_a_killed_command_lapses`).

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::Instant;
use tracing::{info, warn};
use wire::id::Ino;
use wire::meta::Name;
use wire::meta::volume::{MAX_VOLUMES, SnapshotRef, is_tag_of_command};
use wire::status::Status;
use wire::version::{Added, SAFE_ROLLBACKS};

use crate::command::Op;
use crate::command::snapshots::SnapshotOp;
use crate::config::PRUNE_RECORDS;
use crate::context::Context;
use crate::context::stop::Stop;
use crate::error::Error;
use crate::snapshots::Snapshots;
use crate::snapshots::replicated::job_snapshots;
use crate::store::Read;
use crate::store::volumes::{all_visible, volumes};

type Holds = BTreeSet<(SnapshotRef, Name)>;

struct Expiry {
    searched: Instant,
    /// The holds of commands at that search.
    holds: Holds,
}

/// Runs until the leader term ends.
pub async fn run(snapshots: Arc<Snapshots>, mut stop: Stop) {
    let mut expiry = Expiry { searched: Instant::now(), holds: Holds::new() };
    while snapshots.ctx.sweep(&mut stop, expiry.pass(&snapshots.ctx)).await {}
}

impl Expiry {
    async fn pass(&mut self, ctx: &Arc<Context>) -> Result<(), Error> {
        if self.searched.elapsed() < ctx.config.snapshot_search {
            return Ok(());
        }
        if let Err(status) = self.release_lapsed(ctx).await.and(delete_expired(ctx).await) {
            warn!(%status, "could not delete expired snapshots and holds; retrying");
        }
        self.searched = Instant::now();
        Ok(())
    }

    /// Releases the holds that the last search has found too.
    async fn release_lapsed(&mut self, ctx: &Arc<Context>) -> Result<(), Status> {
        let earlier =
            std::mem::replace(&mut self.holds, ctx.read_blocking(|ctx| holds_of_commands(&*ctx.db)).await?);
        let lapsed = Vec::from_iter(earlier.intersection(&self.holds).take(PRUNE_RECORDS).cloned());
        if !lapsed.is_empty() && ctx.map().version() >= SAFE_ROLLBACKS {
            ctx.propose(Op::Snapshots(Added(SnapshotOp::Release(Added(lapsed))))).await?;
        }
        Ok(())
    }
}

fn holds_of_commands(state: &dyn Read) -> Result<Holds, Error> {
    let mut holds = Holds::new();
    for (volume, _) in volumes(state, Ino(0), MAX_VOLUMES)? {
        for info in all_visible(state, volume)? {
            let snapshot = SnapshotRef { volume, id: info.id };
            holds.extend(info.holds.into_iter().filter(is_tag_of_command).map(|tag| (snapshot, tag)));
        }
    }
    Ok(holds)
}

async fn delete_expired(ctx: &Arc<Context>) -> Result<(), Status> {
    let expired = ctx.read_blocking(|ctx| job_snapshots::expired(&*ctx.db, ctx.read_clock().time)).await?;
    for batch in expired.chunks(PRUNE_RECORDS) {
        ctx.propose(Op::Snapshots(Added(SnapshotOp::Evict(batch.to_vec())))).await?;
        info!(snapshots = batch.len(), "deleted expired snapshots of jobs");
    }
    Ok(())
}
