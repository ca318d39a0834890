//! The version query: a replica asks the head whether its [pending versions](super::pending) are on all replicas.
//!
//! The head publishes a write when all replicas have it, and records the [chunks](super::divergent) for which that
//! failed. A loop queries every 0.5 s, so that readers rarely wait.

use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use wire::brick::{BrickReply, BrickRequest, ChainRef};
use wire::chunk::ChunkKey;
use wire::id::{ChainId, MapEpoch, SessionId};
use wire::map::ReplicaState;
use wire::status::Status;

use super::Reads;
use super::pending::PendingVersion;
use crate::cluster::ChainView;
use crate::cluster::rules::Access;
use crate::config::VERSIONS_A_QUERY;
use crate::disk::locks::ChunkGuard;
use crate::disk::version_of;
use crate::error::status_of_call;

/// At the head: returns the version of each chunk that all replicas have, where that is known.
pub async fn answer(
    reads: &Reads,
    map: MapEpoch,
    chain: ChainRef,
    keys: Vec<ChunkKey>,
    wait: bool,
) -> Result<BrickReply, Status> {
    if keys.len() > VERSIONS_A_QUERY {
        return Err(Status::Malformed);
    }
    let view = reads.cluster.admit(map, chain, Access::Write).await?;
    let over = |session: &SessionId| view.map.blocked.contains_key(session);
    // A write of an ended session may be on some replicas only. Until it is resolved, only the head serves reads.
    if reads.in_flight.has_of(chain.id, over) || reads.divergent.has_in(chain.id, over) {
        return Err(Status::Busy);
    }
    let mut versions = Vec::with_capacity(keys.len());
    for key in keys {
        let chunk_lock = lock_to_query(reads, key, wait).await?;
        if chunk_lock.is_none() || reads.divergent.has(key) {
            versions.push(None);
            continue;
        }
        versions.push(Some(version_of(reads.disk.chunk(key).await?.as_ref())));
    }
    // After a change of the chain, this brick may no longer be the head.
    reads.cluster.admit_now(chain, Access::Write)?;
    Ok(BrickReply::Versions { versions })
}

/// Locks a chunk for reading. Returns `None` if it is being written and `wait` is false.
async fn lock_to_query(reads: &Reads, key: ChunkKey, wait: bool) -> Result<Option<ChunkGuard>, Status> {
    Ok(if wait { Some(reads.disk.lock_shared(key).await?) } else { reads.disk.locks.try_shared(key) })
}

/// Checks with the head that no write of an ended session is on some replicas only. A reader that misses such a write
/// here must not find it elsewhere later.
///
/// # Errors
/// [`Status::Busy`] if there is one.
pub async fn clear_blocked(reads: &Reads, view: &ChainView) -> Result<(), Status> {
    let (chain, now) = (view.chain.id, view.map.epoch);
    let known = reads.cleared.lock().get(&chain).copied().unwrap_or(MapEpoch(0));
    if known >= now {
        return Ok(());
    }
    if view.map.blocked.newest().is_some_and(|newest| newest >= known) {
        // The query names no chunk, so it cannot deadlock with the caller's chunk lock.
        resolve(reads, view, &[], true).await?;
    }
    let mut cleared = reads.cleared.lock();
    let known = cleared.entry(chain).or_insert(now);
    *known = (*known).max(now);
    Ok(())
}

/// Asks the head to make this copy equal to its own. The caller must hold no chunk lock.
pub async fn ask_to_reconcile(reads: &Reads, view: &ChainView, key: ChunkKey) -> Result<(), Status> {
    let head = view.chain()?.head().ok_or(Status::Busy)?;
    let request = BrickRequest::Reconcile { chain: view.chain, key, replica: reads.cluster.id };
    match reads.cluster.ask(view, head, request, Bytes::new()).await {
        Ok(_) => Ok(()),
        Err(error) => Err(status_of_call(&error)),
    }
}

/// Queries the head, confirms the versions that match and has the other chunks reconciled. Returns how many stay
/// pending. The caller must hold no chunk lock.
pub async fn resolve(
    reads: &Reads,
    view: &ChainView,
    pending_here: &[(ChunkKey, PendingVersion)],
    wait: bool,
) -> Result<usize, Status> {
    let head = view.chain()?.head().ok_or(Status::Busy)?;
    let keys = pending_here.iter().map(|(key, _)| *key).collect();
    let request = BrickRequest::QueryVersions { chain: view.chain, keys, wait };
    let versions = match reads.cluster.ask(view, head, request, Bytes::new()).await {
        Ok((BrickReply::Versions { versions }, _)) if versions.len() == pending_here.len() => versions,
        Ok(_) => return Err(Status::Busy),
        Err(error) => return Err(status_of_call(&error)),
    };
    let mut left = 0;
    for ((key, pending), settled) in pending_here.iter().zip(versions) {
        let Some(settled) = settled else {
            left += 1;
            continue;
        };
        // A version is pending before it is published. Without the lock it could be published after it was confirmed.
        let Some(chunk_lock) = lock_to_query(reads, *key, wait).await? else {
            left += 1;
            continue;
        };
        if version_of(reads.disk.chunk(*key).await?.as_ref()) == settled {
            // A newer pending version stays.
            reads.pending.lock().clear(*key, *pending);
        } else {
            drop(chunk_lock);
            left += 1;
            if reads.pending.lock().find(*key) == Some(*pending) {
                ask_to_reconcile(reads, view, *key).await?;
            }
        }
    }
    Ok(left)
}

/// Period of the loop.
const PERIOD: Duration = Duration::from_millis(500);

/// Runs until `stop`.
pub async fn run(reads: Arc<Reads>, mut stop: watch::Receiver<bool>) {
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(PERIOD) => {}
        }
        let chains = reads.pending.lock().chains();
        for chain in chains {
            let done = tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return,
                done = sweep(&reads, chain) => done,
            };
            if let Err(status) = done {
                tracing::debug!(brick = %reads.cluster.id, %chain, %status, "could not resolve pending versions");
            }
        }
    }
}

async fn sweep(reads: &Reads, chain: ChainId) -> Result<(), Status> {
    let map = reads.cluster.map();
    let Some(found) = map.chains.get(&chain) else {
        reads.pending.lock().clear_chain(chain);
        return Ok(());
    };
    let here = ChainRef { id: chain, epoch: found.epoch };
    match found.state_of(reads.cluster.id) {
        None => {
            reads.pending.lock().clear_chain(chain);
            return Ok(());
        }
        // A replica that does not serve keeps its pending versions until it does.
        Some(state) if state != ReplicaState::Serving => return Ok(()),
        Some(_) => {}
    }
    if found.head() == Some(reads.cluster.id) {
        reads.cluster.admit_now(here, Access::Read)?;
        // The copies of a head that has peered are those of the chain.
        reads.pending.lock().clear_chain(chain);
        return Ok(());
    }
    // This also runs during peering, which a full table would restart.
    let view = reads.cluster.admit_now(here, Access::Inspect)?;
    let pending_here = reads.pending.lock().of_chain(chain);
    for some in pending_here.chunks(VERSIONS_A_QUERY) {
        resolve(reads, &view, some, false).await?;
    }
    Ok(())
}
