//! Frees the chunks of chains that this brick has left: after a drain or a move, or after it was replaced while it was
//! down.
//!
//! Period: at the first map of an incarnation, and whenever the brick leaves a chain. Budget: the copy rate, because
//! the replicas read each chunk.
//!
//! 1. A chunk is freed only under a map that has its chain without this brick, or has removed it. No newer map is installed
//!    meanwhile, because the brick could rejoin and list the chunk as its copy (`a_chain_that_left_is_freed`).
//! 2. That map is [saved](crate::cluster::saved_map) first. A rolled-back namespace therefore cannot make a brick free
//!    the only copy (`slow::namespace::rollback`).
//! 3. A chunk is freed only after its [`handoff`]. If that fails, the chunks of other chains are still freed
//!    (`what_nobody_can_be_asked_about_is_kept`). A lost or removed chain has no replica to take a handoff
//!    (`chunks_of_lost_and_removed_chains_are_freed`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::id::{ChainId, ChunkVersion, MapEpoch};
use wire::map::ClusterMap;
use wire::rate_limit::RateLimit;
use wire::status::Status;

use super::{Repair, handoff};
use crate::config::{RETRY_PAUSE, TRIM_PAGE};

/// The longest pause before a retry under the same map. Each attempt lists all chunks.
const LONGEST_PAUSE: Duration = Duration::from_secs(15);

/// Runs until `stop`.
pub async fn run(repair: Arc<Repair>, mut stop: watch::Receiver<bool>) {
    let mut epochs = repair.cluster.maps.epochs();
    // The brick's chains; `None` makes the next map start a pass.
    let mut mine: Option<BTreeSet<ChainId>> = None;
    let mut pause = RETRY_PAUSE;
    loop {
        let map = repair.cluster.map();
        let now: BTreeSet<ChainId> = map.chains_of(repair.cluster.id).map(|c| c.id).collect();
        let left = mine.as_ref().is_none_or(|before| before.difference(&now).next().is_some());
        if left && map.epoch > MapEpoch(0) {
            let passed = tokio::select! {
                biased;
                passed = pass(&repair) => passed,
                _ = stop.wait_for(|stop| *stop) => return,
            };
            if let Err(status) = passed {
                if pause < LONGEST_PAUSE && pause * 2 >= LONGEST_PAUSE {
                    tracing::info!(brick = %repair.cluster.id, %status, "keeping the chunks of former chains until the handoff to their replicas succeeds");
                }
                pause = LONGEST_PAUSE.min(pause * 2);
                tokio::select! {
                    biased;
                    () = tokio::time::sleep(pause) => continue,
                    Ok(()) = epochs.changed() => continue,
                    _ = stop.wait_for(|stop| *stop) => return,
                }
            }
            // Under later maps the brick may have joined and left a chain whose chunks the pass had already seen.
            mine = (repair.cluster.map().epoch == map.epoch).then_some(now);
            pause = RETRY_PAUSE;
        } else {
            mine = (map.epoch > MapEpoch(0)).then_some(now);
        }
        tokio::select! {
            biased;
            changed = epochs.changed() => if changed.is_err() { return },
            _ = stop.wait_for(|stop| *stop) => return,
        }
    }
}

/// Visits every chunk once. Fails if a chunk that should be freed remains.
async fn pass(repair: &Arc<Repair>) -> Result<(), Status> {
    let rate_limit = RateLimit::new(repair.copy_bytes_per_second);
    let (mut after, mut freed, mut outcome) = (None, 0, Ok(()));
    // The chains whose replicas did not answer.
    let mut unasked = BTreeSet::new();
    loop {
        let (page, end) = repair.disk.run(move |store| store.list(None, after, TRIM_PAGE)).await?;
        after = page.last().map(|(key, _)| *key);
        repair.cluster.saved_map.until_saved(repair.cluster.map().epoch).await;
        let before = freed;
        for (key, header) in page {
            let map = repair.cluster.map();
            if !is_left(&map, header.chain, repair) || unasked.contains(&header.chain) {
                continue;
            }
            let is_lost = map.is_lost(header.chain);
            let handed_off = if is_lost {
                Ok(())
            } else {
                handoff::hand_off(repair, &map, header.chain, key, header.len).await
            };
            match handed_off {
                Ok(()) => {
                    // A newer map does not restart the pass, but must be saved too.
                    repair.cluster.saved_map.until_saved(repair.cluster.map().epoch).await;
                    freed += u64::from(one(repair, key).await?);
                }
                Err(status) => {
                    tracing::debug!(brick = %repair.cluster.id, chunk = %key, %status, "the handoff of a chunk failed");
                    // A full replica may need no block of the next chunk, so only `Busy` skips the chain.
                    unasked.extend((status == Status::Busy).then_some(header.chain));
                    outcome = Err(status);
                }
            }
            if !is_lost {
                repair.cluster.pace(&rate_limit, u64::from(header.blocks) * u64::from(BLOCK_BYTES)).await;
            }
        }
        if end || after.is_none() {
            break;
        }
        if freed > before {
            repair.disk.commit().await?;
            tokio::time::sleep(RETRY_PAUSE / 10).await;
        }
    }
    if freed > 0 {
        tracing::info!(brick = %repair.cluster.id, chunks = freed, "freed the chunks of former chains");
    }
    outcome
}

/// Whether the chain exists without this brick, or has been removed.
fn is_left(map: &ClusterMap, chain: ChainId, repair: &Repair) -> bool {
    map.is_lost(chain) || map.chains.get(&chain).is_some_and(|c| c.state_of(repair.cluster.id).is_none())
}

/// Frees one chunk, if the brick is still outside its chain.
async fn one(repair: &Arc<Repair>, key: ChunkKey) -> Result<bool, Status> {
    let _lock = repair.disk.lock(key).await?;
    let Some(header) = repair.disk.chunk(key).await? else { return Ok(false) };
    let inner = repair.clone();
    let removed = repair
        .disk
        .run(move |store| {
            inner.cluster.maps.while_current(|map| {
                if !inner.cluster.saved_map.is_saved(map.epoch) {
                    Ok(Err(Status::Busy))
                } else if is_left(map, header.chain, &inner) {
                    store.remove(key, ChunkVersion(u64::MAX)).map(Ok)
                } else {
                    Ok(Ok(None))
                }
            })
        })
        .await??;
    let freed = removed.is_some();
    if freed {
        repair.metrics.dropped_chunks.add(1);
    }
    Ok(freed)
}
