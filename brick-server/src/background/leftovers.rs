//! Frees the chunks of chains that this brick is no member of any more: after a drain, a move of
//! the chain, or when it comes back and others have taken its place.
//!
//! Period: at the first map of a life, and when a map comes in which a chain has left the brick.
//! Budget: a page at a time, with a pause after each; members read as much for it as this brick may copy.
//!
//! 1. A chunk goes only by a map in which its chain exists and the brick is no member, and no
//!    newer map is taken while it goes: were the brick a member again, a chunk that it has
//!    listed as its copy would be missing later (`a_chain_that_left_is_freed`).
//! 2. That map is on the brick's disk before, and is no older than one it has seen in any life, see [`crate::memory`]: a namespace
//!    that was set back must not have it free what only it has (`tests`: `hosts_behind`).
//! 3. A chunk goes only when the members need nothing of it ([`mend`]). While they can't say, it stays, and those of other chains go
//!    (`what_nobody_can_be_asked_about_is_kept`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::id::{ChainId, ChunkVersion, MapEpoch};
use wire::map::ClusterMap;
use wire::status::Status;

use crate::brick::Brick;
use crate::chain::pace::Pace;
use crate::config::{RETRY_PAUSE, TRIM_PAGE};
use crate::ops::mend;

/// Longest wait before what could not be freed is tried again by the same map: each attempt lists all chunks.
const LONGEST_PAUSE: Duration = Duration::from_secs(15);

/// Runs until `stop`.
pub async fn run(brick: Arc<Brick>, mut stop: watch::Receiver<bool>) {
    let mut epochs = brick.maps.epochs();
    // Chains it is in; none is known before the first map.
    let mut mine: Option<BTreeSet<ChainId>> = None;
    let mut pause = RETRY_PAUSE;
    loop {
        let map = brick.map();
        let now: BTreeSet<ChainId> = map.chains_of(brick.id).map(|c| c.id).collect();
        let left = mine.as_ref().is_none_or(|before| before.difference(&now).next().is_some());
        if left && map.epoch > MapEpoch(0) {
            let passed = tokio::select! {
                biased;
                passed = pass(&brick) => passed,
                _ = stop.wait_for(|stop| *stop) => return,
            };
            if let Err(status) = passed {
                if pause < LONGEST_PAUSE && pause * 2 >= LONGEST_PAUSE {
                    tracing::info!(brick = %brick.id, %status, "keeps chunks of chains it has left until their members are known to need none");
                }
                pause = LONGEST_PAUSE.min(pause * 2);
                tokio::select! {
                    biased;
                    () = tokio::time::sleep(pause) => continue,
                    Ok(()) = epochs.changed() => continue,
                    _ = stop.wait_for(|stop| *stop) => return,
                }
            }
            // By later maps a chain may have come and gone, behind where it was looking.
            mine = Some(now).filter(|_| brick.map().epoch == map.epoch);
            pause = RETRY_PAUSE;
        } else {
            mine = Some(now).filter(|_| map.epoch > MapEpoch(0));
        }
        tokio::select! {
            biased;
            changed = epochs.changed() => if changed.is_err() { return },
            _ = stop.wait_for(|stop| *stop) => return,
        }
    }
}

/// Looks at all chunks once; fails if some that are to go are still there.
async fn pass(brick: &Arc<Brick>) -> Result<(), Status> {
    let pace = Pace::new(brick.config.copy_bytes_per_second);
    let (mut after, mut freed, mut outcome) = (None, 0, Ok(()));
    // Chains whose members could not be asked.
    let mut unasked = BTreeSet::new();
    loop {
        let (page, end) = brick.disk(move |store| store.list(None, after, TRIM_PAGE)).await?;
        after = page.last().map(|(key, _)| *key);
        brick.until_noted(brick.map().epoch).await;
        let before = freed;
        for (key, header) in page {
            let map = brick.map();
            if !is_left(&map, header.chain, brick) || unasked.contains(&header.chain) {
                continue;
            }
            match mend::hand_over(brick, &map, header.chain, key, header.len).await {
                Ok(()) => {
                    // A map that has come meanwhile is no reason to begin anew.
                    brick.until_noted(brick.map().epoch).await;
                    freed += u64::from(one(brick, key).await?);
                }
                Err(status) => {
                    tracing::debug!(brick = %brick.id, chunk = %key, %status, "the members may lack something of it");
                    // A member without room for a block of this chunk may need none of the next.
                    unasked.extend(Some(header.chain).filter(|_| status == Status::Busy));
                    outcome = Err(status);
                }
            }
            pace.passed(u64::from(header.blocks) * u64::from(BLOCK_BYTES)).await;
        }
        if end || after.is_none() {
            break;
        }
        if freed > before {
            brick.commit().await?;
            tokio::time::sleep(RETRY_PAUSE / 10).await;
        }
    }
    if freed > 0 {
        tracing::info!(brick = %brick.id, chunks = freed, "freed chunks of chains it is not in any more");
    }
    outcome
}

/// Whether a chain of the map has others as members.
fn is_left(map: &ClusterMap, chain: ChainId, brick: &Brick) -> bool {
    map.chains.get(&chain).is_some_and(|c| c.state_of(brick.id).is_none())
}

/// Frees one chunk, if it is still of a chain that has left.
async fn one(brick: &Arc<Brick>, key: ChunkKey) -> Result<bool, Status> {
    let _gate = brick.alone(key).await?;
    let Some(header) = brick.chunk(key).await? else { return Ok(false) };
    let inner = brick.clone();
    let removed = brick
        .disk(move |store| {
            inner.maps.while_it_stands(|map| {
                if !inner.is_noted(map.epoch) {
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
        brick.metrics.dropped_chunks.add(1);
    }
    Ok(freed)
}
