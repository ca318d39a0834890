//! Reconciles [divergent chunks](crate::read::divergent) in the background.
//!
//! Period: 0.5 s. Budget: one chunk at a time.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use wire::brick::ChainRef;
use wire::chunk::ChunkKey;
use wire::map::ReplicaState;
use wire::status::Status;

use super::reconcile::reconcile_all;
use super::{Resync, removal};
use crate::cluster::ChainView;
use crate::cluster::rules::Access;
use crate::read::divergent::Note;

/// Period of the loop.
const PERIOD: Duration = Duration::from_millis(500);

/// Runs until `stop`.
pub async fn run(resync: Arc<Resync>, mut stop: watch::Receiver<bool>) {
    loop {
        tokio::select! {
            biased;
            () = tokio::time::sleep(PERIOD) => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
        for (key, note) in resync.reads.divergent.due() {
            if *stop.borrow() {
                return;
            }
            match heal(&resync, key, &note).await {
                Ok(()) => resync.reads.divergent.done(key, &note),
                Err(status) => {
                    tracing::debug!(brick = %resync.cluster.id, chunk = %key, %status, "could not reconcile a chunk yet")
                }
            }
        }
    }
}

async fn heal(resync: &Resync, key: ChunkKey, note: &Note) -> Result<(), Status> {
    let map = resync.cluster.map();
    let Some(chain) = map.chains.get(&note.chain) else { return Ok(()) };
    if chain.state_of(resync.cluster.id) != Some(ReplicaState::Serving) {
        // A resync will compare the whole chain with this replica.
        return Ok(());
    }
    let here = ChainRef { id: chain.id, epoch: chain.epoch };
    let view = resync.cluster.admit_now(here, Access::Read)?;
    if let Some(version) = note.trimmed {
        removal::announce(resync, &view, key, version).await?;
    }
    if chain.head() == Some(resync.cluster.id) { reconcile_chunk(resync, &view, key).await } else { Ok(()) }
}

/// Makes all replicas equal to the head's copy. A write that the head lacks was never acknowledged.
async fn reconcile_chunk(resync: &Resync, view: &ChainView, key: ChunkKey) -> Result<(), Status> {
    let _lock = resync.disk.lock(key).await?;
    resync.cluster.admit_now(view.chain, Access::Write)?;
    reconcile_all(resync, view, key).await.map(drop)
}
