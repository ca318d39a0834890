//! The head brings syncing members up to date: its copies count. New changes reach them
//! meanwhile, so when the comparison is through they are equal and stay so.
//!
//! 1. Each copy is made by itself, and all share the pace of copying: a member that was away for a minute does not wait for hours behind
//!    one that is new (`a_short_resync_does_not_wait_for_a_long_one`).
//!
//! Period: at every change of the map. A pass that fails is repeated after [`RETRY_PAUSE`]; later where the member has no room.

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

use crate::background::compare::{Rule, compare};
use crate::background::holdings;
use crate::background::progress::Target;
use crate::brick::Brick;
use crate::chain::rules::Wish;
use crate::config::RETRY_PAUSE;
use crate::ops::copy::{commit_there, status_of_call};

/// A pass that found no room is not repeated for so many times as long as it took,
const REST_TIMES: u32 = 10;
/// but no longer than this: it may have copied much before, and room may be made at once.
const LONGEST_REST: Duration = Duration::from_secs(60);
/// The log is told of passes that have failed, and come no further, for so long.
const WARN_EVERY: Duration = Duration::from_secs(300);

/// Runs until `stop`.
pub async fn run(brick: Arc<Brick>, mut stop: watch::Receiver<bool>) {
    let (mut under_way, mut begun) = (FuturesUnordered::new(), BTreeSet::new());
    // After it, what is wanted is begun. It takes long on a large brick, and those under way go on meanwhile.
    let mut looking = Box::pin(look(&brick, None));
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            (map, copies) = &mut looking => {
                under_way.extend(copies.into_iter().filter(|copy| begun.insert(*copy)).map(|copy| keep_at_it(&brick, copy)));
                looking.set(look(&brick, Some(map)));
            }
            Some(copy) = under_way.next() => { begun.remove(&copy); }
        }
    }
}

/// Which copies are wanted, and by which map: when that is another one than `seen`, or after a while.
async fn look(brick: &Brick, seen: Option<MapEpoch>) -> (MapEpoch, BTreeSet<Target>) {
    let stirred = brick.maps.stir.notified();
    if seen == Some(brick.map().epoch) {
        tokio::select! {
            biased;
            () = stirred => {}
            () = tokio::time::sleep(RETRY_PAUSE * 5) => {}
        }
    }
    let map = brick.map();
    let copies = wanted(brick, &map);
    if let Err(status) = measure(brick, &copies).await {
        tracing::debug!(brick = %brick.id, %status, "how much is to be copied is not known yet");
    }
    (map.epoch, copies)
}

/// Makes passes as long as the map asks this brick for the copy.
async fn keep_at_it(brick: &Brick, copy: Target) -> Target {
    let (id, member) = copy;
    let asked_for = || {
        let map = brick.map();
        let chain = map.chains.get(&id).filter(|_| wanted(brick, &map).contains(&copy))?;
        Some(ChainRef { id, epoch: chain.epoch })
    };
    let mut failing_since = None;
    while let Some(chain) = asked_for() {
        let (begun, mut pause) = (Instant::now(), RETRY_PAUSE);
        let furthest = brick.progress.furthest(copy);
        let done = one(brick, chain, member).await;
        if brick.progress.furthest(copy) > furthest {
            failing_since = None;
        }
        match done {
            Ok(()) if asked_for() != Some(chain) => continue,
            Ok(()) => {}
            // The namespace knows that, and tells.
            Err(Status::Fs(FsError::NoSpace)) => {
                pause = (begun.elapsed() * REST_TIMES).clamp(pause, LONGEST_REST)
            }
            Err(status) if failing_since.get_or_insert_with(Instant::now).elapsed() >= WARN_EVERY => {
                failing_since = None;
                tracing::warn!(brick = %brick.id, chain = %id, %member, %status,
                    "a member can't be brought up to date: look at `brickyard status`, its log, and the link to it");
            }
            Err(status) => {
                tracing::debug!(brick = %brick.id, chain = %id, %member, %status, "not in sync yet")
            }
        }
        tokio::time::sleep(pause).await;
    }
    copy
}

/// Copies that this brick has to bring up to date.
fn wanted(brick: &Brick, map: &ClusterMap) -> BTreeSet<Target> {
    let mine = map.chains_of(brick.id).filter(|c| c.head() == Some(brick.id));
    mine.flat_map(|chain| chain.syncing().map(|member| (chain.id, member))).collect()
}

/// Finds out how much there is to do, for those who ask how far it is.
async fn measure(brick: &Brick, copies: &BTreeSet<Target>) -> Result<(), Status> {
    let new = brick.progress.wanted(copies);
    if new.is_empty() {
        return Ok(());
    }
    let bytes = holdings::count(brick).await?;
    for copy in new {
        brick.progress.measured(copy, bytes.get(&copy.0).copied().unwrap_or(0));
    }
    Ok(())
}

async fn one(brick: &Brick, chain: ChainRef, member: BrickId) -> Result<(), Status> {
    let place = brick.admit_now(chain, Wish::Change)?;
    if place
        .map
        .bricks
        .get(&member)
        .is_some_and(|info| brick.reach.is_unsteady(member, info.boot, Instant::now()))
    {
        // Once it serves, all changes wait for it.
        return Err(Status::Busy);
    }
    let copy = (chain.id, member);
    brick.syncs.begin(chain, member);
    brick.progress.begin(copy);
    let done = compare(brick, &place, member, Rule::Ours, |bytes| brick.progress.passed(copy, bytes)).await?;
    // What it was given must not be lost when it serves and this brick is gone.
    commit_there(brick, &place, member).await?;
    brick.admit_now(chain, Wish::Change)?;
    if !brick.syncs.complete(chain, member) {
        // It missed something meanwhile: once more, which is quick.
        return Err(Status::Busy);
    }
    let request = ClusterRequest::SyncDone { chain: chain.id, epoch: chain.epoch, brick: member };
    match brick.namespaces.ask(&brick.net, request).await {
        Ok(ClusterReply::Map(map)) => brick.install(map).await,
        Ok(_) => return Err(Status::Busy),
        Err(error) => return Err(status_of_call(&error)),
    }
    brick.progress.finished(copy);
    tracing::info!(brick = %brick.id, chain = %chain.id, %member, chunks = done.chunks,
        different = done.different, "brought a member up to date");
    Ok(())
}
