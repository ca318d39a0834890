//! The head resyncs its syncing replicas, and its copies win. New writes reach them meanwhile, so they are equal after
//! one complete pass.
//!
//! 1. All resyncs run concurrently and share one rate limit (`a_short_resync_does_not_wait_for_a_long_one`).
//!
//! Period: at every new map. A failed pass is repeated after [`RETRY_PAUSE`], or later if the replica is full.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;
use tokio::time::Instant;
use wire::brick::ChainRef;
use wire::id::{BrickId, MapEpoch};
use wire::map::ClusterMap;
use wire::meta::{ClusterReply, ClusterRequest};
use wire::status::{FsError, Status};

use super::Resync;
use super::compare::{Rule, compare};
use super::progress::Target;
use super::reconcile::commit_there;
use crate::cluster::rules::Access;
use crate::config::RETRY_PAUSE;
use crate::error::status_of_call;

/// After a pass that found the replica full, the pause is this many times the duration of the pass.
const REST_TIMES: u32 = 10;
/// The limit of that pause. The pass may have copied much, and space may be freed at any time.
const LONGEST_REST: Duration = Duration::from_secs(60);
/// The head logs a warning when passes have failed without progress for this long.
const WARN_EVERY: Duration = Duration::from_secs(300);

/// Runs until `stop`.
pub async fn run(resync: Arc<Resync>, mut stop: watch::Receiver<bool>) {
    let (mut under_way, mut begun) = (FuturesUnordered::new(), BTreeSet::new());
    // Measuring takes long on a large brick, so running resyncs continue meanwhile.
    let mut polling = Box::pin(poll(&resync, None));
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            (map, copies) = &mut polling => {
                under_way.extend(copies.into_iter().filter(|copy| begun.insert(*copy)).map(|copy| repeat_passes(&resync, copy)));
                polling.set(poll(&resync, Some(map)));
            }
            Some(copy) = under_way.next() => { begun.remove(&copy); }
        }
    }
}

/// Waits briefly for a map other than `seen`. Returns the map's epoch and the resyncs that it asks for.
async fn poll(resync: &Resync, seen: Option<MapEpoch>) -> (MapEpoch, BTreeSet<Target>) {
    let woken = resync.cluster.maps.wake.notified();
    if seen == Some(resync.cluster.map().epoch) {
        tokio::select! {
            biased;
            () = woken => {}
            () = tokio::time::sleep(RETRY_PAUSE * 5) => {}
        }
    }
    let map = resync.cluster.map();
    let copies = wanted(resync, &map);
    if let Err(status) = measure(resync, &copies).await {
        tracing::debug!(brick = %resync.cluster.id, %status, "the size of the resync is not known yet");
    }
    (map.epoch, copies)
}

/// Repeats passes while the map asks this head for the resync.
async fn repeat_passes(resync: &Resync, copy: Target) -> Target {
    let (id, replica) = copy;
    let asked_for = || {
        let map = resync.cluster.map();
        let chain = map.chains.get(&id).filter(|_| wanted(resync, &map).contains(&copy))?;
        Some(ChainRef { id, epoch: chain.epoch })
    };
    let mut failing_since = None;
    while let Some(chain) = asked_for() {
        let (begun, mut pause) = (Instant::now(), RETRY_PAUSE);
        let furthest = resync.progress.furthest(copy);
        let done = pass(resync, chain, replica).await;
        if resync.progress.furthest(copy) > furthest {
            failing_since = None;
        }
        match done {
            Ok(()) if asked_for() != Some(chain) => continue,
            Ok(()) => {}
            // The namespace reports a full brick itself.
            Err(Status::Fs(FsError::NoSpace)) => {
                pause = (begun.elapsed() * REST_TIMES).clamp(pause, LONGEST_REST)
            }
            Err(status) if failing_since.get_or_insert_with(Instant::now).elapsed() >= WARN_EVERY => {
                failing_since = None;
                tracing::warn!(brick = %resync.cluster.id, chain = %id, %replica, %status,
                    "cannot resync a replica; check `brickyard status`, the replica's log and the link to it");
            }
            Err(status) => {
                tracing::debug!(brick = %resync.cluster.id, chain = %id, %replica, %status, "the resync is not complete yet")
            }
        }
        tokio::time::sleep(pause).await;
    }
    copy
}

/// The syncing replicas of the chains that this brick heads.
fn wanted(resync: &Resync, map: &ClusterMap) -> BTreeSet<Target> {
    let mine = map.chains_of(resync.cluster.id).filter(|c| c.head() == Some(resync.cluster.id));
    mine.flat_map(|chain| chain.syncing().map(|replica| (chain.id, replica))).collect()
}

/// Measures new targets for the progress report.
async fn measure(resync: &Resync, copies: &BTreeSet<Target>) -> Result<(), Status> {
    let new = resync.progress.wanted(copies);
    if new.is_empty() {
        return Ok(());
    }
    let bytes = resync.disk.bytes_by_chain().await?;
    for copy in new {
        resync.progress.measured(copy, bytes.get(&copy.0).copied().unwrap_or(0));
    }
    Ok(())
}

async fn pass(resync: &Resync, chain: ChainRef, replica: BrickId) -> Result<(), Status> {
    let view = resync.cluster.admit_now(chain, Access::Write)?;
    if view
        .map
        .bricks
        .get(&replica)
        .is_some_and(|info| resync.cluster.reachability.is_unsteady(replica, info.boot, Instant::now()))
    {
        // All writes would wait for this replica once it serves.
        return Err(Status::Busy);
    }
    let copy = (chain.id, replica);
    resync.passes.begin(chain, replica);
    resync.progress.begin(copy);
    let done =
        compare(resync, &view, replica, Rule::Ours, |bytes| resync.progress.passed(copy, bytes)).await?;
    // The replica must keep its copies if the head dies after it starts to serve.
    commit_there(resync, &view, replica).await?;
    resync.cluster.admit_now(chain, Access::Write)?;
    if !resync.passes.complete(chain, replica) {
        // The replica has missed a write. The next pass is short.
        return Err(Status::Busy);
    }
    let request = ClusterRequest::SyncDone { chain: chain.id, epoch: chain.epoch, brick: replica };
    match resync.cluster.namespace.ask(request).await {
        Ok(ClusterReply::Map(map)) => resync.cluster.install(map).await,
        Ok(_) => return Err(Status::Busy),
        Err(error) => return Err(status_of_call(&error)),
    }
    resync.progress.finished(copy);
    tracing::info!(brick = %resync.cluster.id, chain = %chain.id, %replica, chunks = done.chunks,
        different = done.different, "resynced a replica");
    Ok(())
}
