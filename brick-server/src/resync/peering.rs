//! Peering: a brick that has restarted or become head compares its chunks with its peers before it serves them (rule 3
//! of [`crate::cluster::rules`]).
//!
//! The head compares with every other serving replica, and the higher version wins. With several peers it repeats that
//! until nothing differs. It commits the result. The other replicas then compare with the head, whose copies win. A
//! brick answers "busy" until it has peered. It waits for an unreachable peer until the map drops that peer.
//!
//! Period: at every new map, and every 200 ms while a chain has not peered.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{try_join, try_join_all};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use wire::brick::{BrickRequest, ChainRef};
use wire::chunk::ChunkKey;
use wire::id::{BrickId, Ino};
use wire::status::Status;

use super::Resync;
use super::compare::{Rule, compare};
use super::reconcile::commit_there;
use crate::cluster::ChainView;
use crate::cluster::rules::Access;
use crate::config::{PEERING_CHAINS, RETRY_PAUSE};
use crate::error::status_of_call;

/// Runs until `stop`.
pub async fn run(resync: Arc<Resync>, mut stop: watch::Receiver<bool>) {
    let limit = Arc::new(Semaphore::new(PEERING_CHAINS));
    loop {
        let woken = resync.cluster.maps.wake.notified();
        let unpeered: Vec<ChainRef> = resync
            .cluster
            .states()
            .iter()
            .filter(|(_, state)| state.serving && !state.peered)
            .map(|(id, state)| ChainRef { id: *id, epoch: state.epoch })
            .collect();
        if unpeered.is_empty() {
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return,
                () = woken => continue,
                // A notification can be missed between two iterations.
                () = tokio::time::sleep(RETRY_PAUSE * 5) => continue,
            }
        }
        let mut chains = JoinSet::new();
        for chain in unpeered {
            let (resync, limit) = (resync.clone(), limit.clone());
            chains.spawn(async move {
                let Ok(_permit) = limit.acquire().await else { return };
                if let Err(status) = peer(&resync, chain).await {
                    tracing::debug!(brick = %resync.cluster.id, chain = %chain.id, %status, "peering is not complete yet");
                }
            });
        }
        let all = async { while chains.join_next().await.is_some() {} };
        tokio::select! {
            biased;
            () = all => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
        tokio::select! {
            biased;
            () = tokio::time::sleep(RETRY_PAUSE) => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
    }
}

async fn peer(resync: &Resync, chain: ChainRef) -> Result<(), Status> {
    let view = resync.cluster.admit_now(chain, Access::Inspect)?;
    let serving: Vec<BrickId> = view.chain()?.serving().collect();
    let head = *serving.first().ok_or(Status::WrongMember)?;
    let (others, rule) = if head == resync.cluster.id {
        (serving[1..].to_vec(), Rule::Higher)
    } else {
        check_head_has_peered(resync, &view, head).await?;
        (vec![head], Rule::Theirs)
    };
    // A copy that comes from a later peer must also reach the earlier ones.
    let several = others.len() > 1;
    while pass(resync, &view, &others, rule).await? && several {}
    if rule == Rule::Higher {
        // The comparison may have undone a write of an ended session, also in an attempt that failed later. That write
        // must not return when a replica crashes.
        let there = try_join_all(others.iter().map(|other| commit_there(resync, &view, *other)));
        try_join(resync.disk.commit(), there).await?;
    }
    resync.cluster.maps.set_peered(chain);
    tracing::debug!(brick = %resync.cluster.id, chain = %chain.id, "peering is complete");
    Ok(())
}

/// Compares with each of `others` once. Returns whether anything differed.
async fn pass(resync: &Resync, view: &ChainView, others: &[BrickId], rule: Rule) -> Result<bool, Status> {
    let mut differed = false;
    for &other in others {
        let done = compare(resync, view, other, rule, |_| {}).await?;
        if done.different > 0 {
            differed = true;
            tracing::info!(brick = %resync.cluster.id, chain = %view.chain.id, %other, chunks = done.chunks,
                different = done.different, "reconciled chunks with a replica");
        }
    }
    Ok(differed)
}

/// A head answers reads only after it has peered.
async fn check_head_has_peered(resync: &Resync, view: &ChainView, head: BrickId) -> Result<(), Status> {
    let nothing = ChunkKey { ino: Ino(0), index: 0 };
    let request = BrickRequest::Read { chain: view.chain, key: nothing, offset: 0, len: 0 };
    match resync.cluster.ask(view, head, request, Bytes::new()).await {
        Ok(_) => Ok(()),
        Err(error) => Err(status_of_call(&error)),
    }
}
