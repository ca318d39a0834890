//! Deletes the oldest scheduled snapshots, and the oldest of jobs, while the cluster is nearly full.
//!
//! 1. Only such snapshots without a hold are deleted, and no more than may be necessary
//!    (`oldest_snapshots_that_free_enough_are_chosen`).
//! 2. The trash goes first: space must have been low for a grace. After a deletion, the loop waits until its space can
//!    have returned (`low_space_deletes_scheduled_snapshots_and_those_for_jobs`).
//! 3. A volume keeps its snapshots while the pool of its root's class has space.
//! 4. A volume keeps its snapshots unless its schedule allows early deletion (`low_space_keeps_snapshots_by_default`).

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use tokio::time::Instant;
use tracing::warn;
use wire::id::{Ino, PoolId};
use wire::meta::volume::{MAX_VOLUMES, SnapshotKind, SnapshotRef};
use wire::status::Status;
use wire::version::Added;

use crate::bricks::free_space::{self, Shortfall};
use crate::command::Op;
use crate::command::snapshots::SnapshotOp;
use crate::config::PRUNE_RECORDS;
use crate::context::Context;
use crate::context::stop::Stop;
use crate::error::Error;
use crate::snapshots::Snapshots;
use crate::snapshots::replicated::job_snapshots::is_for_job;
use crate::store::Read;
use crate::store::volumes::{listing, volumes};
use crate::tree::replicated::classes;
use crate::txn::TxnError;

/// The graces after a deletion: one until the pruning, one until a merged layer is freed, and one for the work.
const SETTLE_GRACES: u32 = 3;

/// Runs until the leader term ends.
pub async fn run(snapshots: Arc<Snapshots>, mut stop: Stop) {
    let mut not_before = Instant::now() + snapshots.ctx.config.layer_grace;
    while snapshots.ctx.sweep(&mut stop, pass(&snapshots, &mut not_before)).await {}
}

async fn pass(snapshots: &Snapshots, not_before: &mut Instant) -> Result<(), Error> {
    let (ctx, grace) = (&snapshots.ctx, snapshots.ctx.config.layer_grace);
    let Shortfall { pools, bytes: short } =
        free_space::shortfall(&ctx.map(), &snapshots.bricks.heartbeats().reports());
    if short == 0 {
        *not_before = (Instant::now() + grace).max(*not_before);
    }
    if short == 0 || Instant::now() < *not_before {
        return Ok(());
    }
    *not_before = Instant::now() + grace * SETTLE_GRACES;
    if let Err(status) = evict(ctx, pools, short).await {
        warn!(%status, "could not delete snapshots to free space; retrying");
    }
    Ok(())
}

async fn evict(ctx: &Arc<Context>, pools: BTreeSet<PoolId>, bytes: u64) -> Result<(), Status> {
    let chosen = choose(ctx.read_blocking(move |ctx| candidates(&*ctx.db, &pools)).await?, bytes);
    for batch in chosen.chunks(PRUNE_RECORDS) {
        ctx.propose(Op::Snapshots(Added(SnapshotOp::Evict(batch.to_vec())))).await?;
        warn!(
            snapshots = batch.len(),
            "the cluster is nearly full; deleted the oldest snapshots of schedules and jobs"
        );
    }
    Ok(())
}

/// The snapshots that may be deleted, each with the most bytes that this frees.
fn candidates(state: &dyn Read, pools: &BTreeSet<PoolId>) -> Result<Vec<(SnapshotRef, u64)>, Error> {
    let (mut candidates, classes) = (Vec::new(), classes::read(state)?);
    for (volume, record) in volumes(state, Ino(0), MAX_VOLUMES)? {
        if !*record.frees_early {
            continue;
        }
        match classes::of_dir(state, &classes, volume) {
            Ok(class) if pools.contains(&class.pool) => {}
            Ok(_) | Err(TxnError::Status(_)) => continue,
            Err(TxnError::Store(error)) => return Err(error),
        }
        let mut snapshots = listing(state, volume)?;
        snapshots.retain(|info| {
            (matches!(info.kind, SnapshotKind::Scheduled(_)) || is_for_job(info)) && info.holds.is_empty()
        });
        candidates
            .extend(snapshots.iter().map(|info| (SnapshotRef { volume, id: info.id }, info.changed_bytes)));
    }
    Ok(candidates)
}

/// The oldest candidates that may free `bytes`. One that frees nothing is chosen only with a newer one of its volume,
/// whose data it would inherit.
fn choose(mut candidates: Vec<(SnapshotRef, u64)>, bytes: u64) -> Vec<SnapshotRef> {
    candidates.sort_by_key(|(snapshot, _)| snapshot.id);
    let mut needless: HashMap<Ino, Vec<SnapshotRef>> = HashMap::new();
    let (mut chosen, mut freed) = (Vec::new(), 0u64);
    for (snapshot, changed_bytes) in candidates {
        if freed >= bytes {
            break;
        }
        let older = needless.entry(snapshot.volume).or_default();
        older.push(snapshot);
        if changed_bytes > 0 {
            chosen.append(older);
            freed = freed.saturating_add(changed_bytes);
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use wire::id::SnapshotId;

    use super::*;

    #[test]
    fn oldest_snapshots_that_free_enough_are_chosen() {
        let candidates = [(1, 10, 0), (1, 13, 5), (1, 15, 5), (1, 17, 0), (2, 11, 0), (2, 12, 0), (3, 14, 5)]
            .map(|(volume, id, bytes)| (SnapshotRef { volume: Ino(volume), id: SnapshotId(id) }, bytes));
        let chosen = |bytes| -> Vec<u64> {
            choose(candidates.to_vec(), bytes).iter().map(|snapshot| snapshot.id.0).collect()
        };
        assert_eq!(chosen(1), [10, 13]);
        assert_eq!(chosen(6), [10, 13, 14]);
        assert_eq!(chosen(1000), [10, 13, 14, 15]);
    }
}
