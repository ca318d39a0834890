//! Makes the replicas of one chunk equal to the head's copy. The caller holds the chunk lock, except for [`handle`].

use bytes::Bytes;
use store::{ChunkStore, Header};
use wire::brick::{BrickReply, BrickRequest, ChainRef, ChunkSummary};
use wire::chunk::ChunkKey;
use wire::id::{BootId, BrickId, ChunkVersion, MapEpoch};
use wire::map::ReplicaState;
use wire::status::Status;

use super::dirty_ranges::Stamp;
use super::push::push;
use super::{Resync, removal};
use crate::cluster::ChainView;
use crate::cluster::rules::Access;
use crate::disk::key_before;
use crate::error::status_of_call;

/// The attempts for a replica whose copy keeps changing.
pub(super) const ATTEMPTS: usize = 3;

/// A peer's copy of a chunk.
pub async fn theirs(
    resync: &Resync,
    view: &ChainView,
    key: ChunkKey,
    replica: BrickId,
) -> Result<Option<ChunkSummary>, Status> {
    let request = BrickRequest::List { chain: None, after: key_before(key), max: 1 };
    match resync.cluster.ask(view, replica, request, Bytes::new()).await {
        Ok((BrickReply::Chunks { chunks, .. }, _)) => Ok(chunks.into_iter().find(|c| c.key == key)),
        Ok(_) => Err(Status::Busy),
        Err(error) => Err(status_of_call(&error)),
    }
}

/// This copy and a peer's, as far as this chain is responsible for them. A truncated file can take another layout, so a
/// chunk that this chain has removed can exist again on another one (`a_chain_leaves_the_chunks_of_another_alone`).
async fn copies(
    resync: &Resync,
    view: &ChainView,
    key: ChunkKey,
    other: Option<ChunkSummary>,
) -> Result<(Option<Header>, Option<ChunkSummary>), Status> {
    let mine = resync.disk.chunk(key).await?.filter(|mine| mine.chain == view.chain.id);
    Ok((mine, other.filter(|other| mine.is_some() || other.chain == view.chain.id)))
}

/// Whether two copies are the same.
pub fn equal(mine: Option<&Header>, theirs: Option<&ChunkSummary>) -> bool {
    Stamp::of(mine) == Stamp::of_summary(theirs)
}

/// Makes one replica equal to this copy. If the replica has other bytes at the same or a higher version, this copy's
/// version is raised first. One version must not stand for two contents.
pub async fn reconcile(resync: &Resync, view: &ChainView, key: ChunkKey, to: BrickId) -> Result<(), Status> {
    let other = theirs(resync, view, key, to).await?;
    reconcile_from(resync, view, key, to, other).await.map(drop)
}

/// [`reconcile`] for a caller that knows the replica's copy. Returns the bytes of data that were sent.
pub async fn reconcile_from(
    resync: &Resync,
    view: &ChainView,
    key: ChunkKey,
    to: BrickId,
    other: Option<ChunkSummary>,
) -> Result<u64, Status> {
    let (mine, other) = copies(resync, view, key, other).await?;
    if equal(mine.as_ref(), other.as_ref()) {
        return Ok(0);
    }
    tracing::debug!(brick = %resync.cluster.id, %to, chunk = %key, ?mine, ?other, "copies differ");
    match (mine, other) {
        (None, None) => Ok(0),
        (None, Some(other)) => removal::drop_there(resync, view, key, to, other.version).await.map(|()| 0),
        (Some(mine), Some(other)) if other.version >= mine.version => {
            raise(resync, view, key, mine.version, other.version).await?;
            push(resync, view, key, to, Some(other)).await
        }
        (Some(mine), other) => match push(resync, view, key, to, other).await {
            Err(Status::Behind(buried)) => {
                raise(resync, view, key, mine.version, buried).await?;
                // This fails again only if the replica has removed another version meanwhile.
                push(resync, view, key, to, other)
                    .await
                    .map_err(|status| if let Status::Behind(_) = status { Status::Busy } else { status })
            }
            done => done,
        },
    }
}

/// Raises this copy from `version` to a version above the replica's.
async fn raise(
    resync: &Resync,
    view: &ChainView,
    key: ChunkKey,
    version: ChunkVersion,
    above: ChunkVersion,
) -> Result<(), Status> {
    let chain = view.chain.id;
    let next = ChunkVersion(above.max(version).0 + 1);
    let raise = move |store: &dyn ChunkStore| store.set_version(key, chain, next);
    resync.cluster.run_in_epoch(view.chain, raise).await?;
    // The replicas that were equal now have a lower version.
    if view.others(resync.cluster.id)?.len() > 1 {
        resync.reads.divergent.add_uneven(key, chain);
    }
    Ok(())
}

/// Commits on a replica, and returns its boot id.
pub async fn commit_there(resync: &Resync, view: &ChainView, replica: BrickId) -> Result<BootId, Status> {
    match resync.cluster.ask(view, replica, BrickRequest::Commit, Bytes::new()).await {
        Ok((BrickReply::Committed { boot }, _)) => Ok(boot),
        Ok(_) => Err(Status::Busy),
        Err(error) => Err(status_of_call(&error)),
    }
}

/// [`reconcile`] followed by a commit. Returns the boot id of the incarnation that has the copy.
pub async fn reconcile_durably(
    resync: &Resync,
    view: &ChainView,
    key: ChunkKey,
    to: BrickId,
) -> Result<BootId, Status> {
    for _ in 0..ATTEMPTS {
        match reconcile(resync, view, key, to).await {
            Ok(()) => {}
            Err(Status::Busy) => continue,
            Err(status) => return Err(status),
        }
        let boot = commit_there(resync, view, to).await?;
        // A replica that restarted before the commit has lost the patch.
        let (mine, other) = copies(resync, view, key, theirs(resync, view, key, to).await?).await?;
        if equal(mine.as_ref(), other.as_ref()) {
            return Ok(boot);
        }
    }
    Err(Status::Busy)
}

/// Makes all other replicas durably equal to this copy, and returns their boot ids. A syncing replica may miss it. No
/// error is final, because the chunk may already have the caller's write.
pub async fn reconcile_all(
    resync: &Resync,
    view: &ChainView,
    key: ChunkKey,
) -> Result<Vec<(BrickId, BootId)>, Status> {
    let mut members = Vec::new();
    for to in view.others(resync.cluster.id)? {
        match reconcile_durably(resync, view, key, to).await {
            Ok(boot) => members.push((to, boot)),
            Err(status) => {
                let syncing = view.chain()?.state_of(to) == Some(ReplicaState::Syncing);
                // The missed write is already published.
                if !syncing || resync.passes.miss(view.chain, to).is_none() {
                    return Err(if let Status::Fs(_) = status { Status::Busy } else { status });
                }
            }
        }
    }
    Ok(members)
}

/// At the head: handles a request to reconcile one replica.
pub async fn handle(
    resync: &Resync,
    map: MapEpoch,
    chain: ChainRef,
    key: ChunkKey,
    replica: BrickId,
) -> Result<BrickReply, Status> {
    resync.cluster.admit(map, chain, Access::Write).await?;
    let _lock = resync.disk.lock(key).await?;
    let view = resync.cluster.admit_now(chain, Access::Write)?;
    if !view.others(resync.cluster.id)?.contains(&replica) {
        return Err(Status::WrongMember);
    }
    reconcile(resync, &view, key, replica).await?;
    Ok(BrickReply::Done)
}
