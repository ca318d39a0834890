//! Removes the history of deleted snapshots whose grace has passed. It proposes one command of at most
//! [`PRUNE_RECORDS`] at a time, so that a large deletion does not delay other requests. A new leader continues with the
//! records that are left (`deleted_snapshot_is_merged_by_a_worker`).

use std::sync::Arc;

use bytes::Bytes;
use tracing::warn;
use wire::id::SnapshotId;
use wire::version::Added;

use crate::command::Op;
use crate::command::snapshots::SnapshotOp;
use crate::config::PRUNE_RECORDS;
use crate::context::Context;
use crate::context::stop::Stop;
use crate::error::Error;
use crate::reclaim::leader::grace::Grace;
use crate::snapshots::Snapshots;
use crate::snapshots::replicated::lifecycle::saved_keys;
use crate::store::layers::Ticket;
use crate::store::volumes::deleted;

/// Runs until the leader term ends.
pub async fn run(snapshots: Arc<Snapshots>, mut stop: Stop) {
    let (ctx, mut grace) = (&*snapshots.ctx, Grace::default());
    while ctx.sweep(&mut stop, pass(ctx, &mut grace)).await {}
}

async fn pass(ctx: &Context, grace: &mut Grace) -> Result<(), Error> {
    let expired_below = grace.expired_below(ctx)?;
    for (ticket, snapshot) in deleted(&*ctx.db)? {
        if ticket < expired_below {
            prune(ctx, ticket, snapshot.id).await?;
        }
    }
    Ok(())
}

/// Goes through the snapshot's history once. The next pass finds what was added before the first command.
async fn prune(ctx: &Context, ticket: Ticket, snapshot: SnapshotId) -> Result<(), Error> {
    let mut after = Bytes::new();
    loop {
        let keys = saved_keys(&*ctx.db, snapshot, &after, PRUNE_RECORDS)?;
        let last = keys.last().cloned();
        if let Err(status) = ctx.propose(Op::Snapshots(Added(SnapshotOp::Prune { ticket, keys }))).await {
            warn!(%snapshot, %status, "could not remove the history of a deleted snapshot; retrying");
            return Ok(());
        }
        let Some(last) = last else { return Ok(()) };
        after = last;
    }
}
