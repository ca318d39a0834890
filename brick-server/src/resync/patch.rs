//! A replica applies the head's patches.
//!
//! 1. A copy switches atomically, and only from the base that the patch names (`late_parts_change_nothing`).
//! 2. The replica verifies the new content's digest before it switches.
//! 3. A rejected part does not affect the other chunks of the request, unless the disk is full
//!    (`each_chunk_of_a_patch_is_taken_by_itself`).

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;
use store::ChunkStore;
use tokio::time::Instant;
use wire::brick::{BrickReply, ChainRef, ChunkSummary, LostBlock, PatchPart};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_CHUNK_BYTES};
use wire::id::{ChunkVersion, MapEpoch};
use wire::map::ReplicaState;
use wire::status::{FsError, Status};

use super::assembly::{Assembly, are_extents_of};
use super::{Resync, sectors};
use crate::cluster::rules::Access;
use crate::config::{PATCHING_FOR, STAGED_CHUNKS, STAGED_FOR};
use crate::disk::{summary, version_of};

/// The copies whose patches are incomplete.
#[derive(Debug, Default)]
pub struct Staging {
    copies: Mutex<BTreeMap<ChunkKey, Copy>>,
}

#[derive(Debug)]
struct Copy {
    base: (ChunkVersion, u64),
    /// When its last part came.
    since: Instant,
    assembly: Assembly,
}

impl Staging {
    /// Removes and returns the copy that `part` continues.
    fn take(&self, part: &PatchPart) -> Option<Copy> {
        let copy = self.copies.lock().remove(&part.to.key)?;
        (*copy.assembly.to() == part.to && copy.base == part.base).then_some(copy)
    }

    /// Frees the blocks of copies whose next part is overdue.
    pub fn drop_abandoned(&self) {
        self.copies.lock().retain(|_, copy| copy.since.elapsed() < STAGED_FOR);
    }

    /// Keeps a copy until its next part. The oldest is evicted if there are too many.
    fn put(&self, copy: Copy) {
        self.drop_abandoned();
        let mut copies = self.copies.lock();
        if copies.len() >= STAGED_CHUNKS {
            let oldest = copies.iter().min_by_key(|(_, copy)| copy.since).map(|(key, _)| *key);
            oldest.and_then(|key| copies.remove(&key));
        }
        copies.insert(copy.assembly.to().key, copy);
    }
}

/// Whether a part is well-formed.
fn is_fit(part: &PatchPart) -> bool {
    let are_lost_fit = match part.ranges[..] {
        [only] if only.offset.is_multiple_of(BLOCK_BYTES) => {
            are_in_order(&part.lost, only.offset, only.len as usize)
        }
        _ => part.lost.is_empty(),
    };
    sectors::are_a_batch(&part.ranges)
        && sectors::hull(&part.ranges).end() <= part.to.len
        && part.to.len <= MAX_CHUNK_BYTES
        && are_lost_fit
        && part.first.as_ref().is_none_or(|extents| are_extents_of(part.to.len, extents))
        && part.mask.fits(part.to.len)
}

/// Applies the parts in order. It starts no further chunk after [`PATCHING_FOR`], or after one has found the disk full.
pub async fn patch(
    resync: &Resync,
    map: MapEpoch,
    chain: ChainRef,
    parts: Vec<PatchPart>,
    mut payload: Bytes,
) -> Result<BrickReply, Status> {
    let bytes_of = |part: &PatchPart| sectors::bytes_in(&part.ranges);
    if parts.is_empty()
        || !parts.iter().all(is_fit)
        || parts.iter().map(bytes_of).sum::<usize>() != payload.len()
    {
        return Err(Status::Malformed);
    }
    resync.cluster.admit(map, chain, Access::Apply).await?;
    let (until, mut taken) = (Instant::now() + PATCHING_FOR, Vec::new());
    for part in parts {
        let ends = |before| {
            before == Err(Status::Fs(FsError::NoSpace)) || part.first.is_some() && Instant::now() >= until
        };
        if taken.last().copied().is_some_and(ends) {
            break;
        }
        let bytes = payload.split_to(bytes_of(&part));
        taken.push(take(resync, chain, part, bytes).await);
    }
    Ok(BrickReply::Patched(taken))
}

/// Applies one part. The last part switches the chunk.
///
/// # Errors
/// [`Status::Busy`] if earlier parts are gone or the copy has changed; the head then starts over. [`Status::Corrupt`]
/// if the surrounding bytes are unreadable. [`Status::Behind`] with the version of the chunk's
/// [tombstone](super::tombstones).
async fn take(resync: &Resync, chain: ChainRef, mut part: PatchPart, payload: Bytes) -> Result<(), Status> {
    resync.cluster.throttle().await?;
    let key = part.to.key;
    let _lock = resync.disk.lock(key).await?;
    let view = resync.cluster.admit_now(chain, Access::Apply)?;
    let here = resync.disk.chunk(key).await?.map(|header| summary(key, &header));
    let now = base_of(here.as_ref());
    let before = resync.staging.take(&part);
    if now != part.base {
        return Err(Status::Busy);
    }
    if now.0 == ChunkVersion(0)
        && let Some(buried) = resync.tombstones.lock().over(key, part.to.version, Instant::now())
    {
        return Err(Status::Behind(buried));
    }
    let is_alike = here.is_some_and(|here| (here.digest, here.len) == (part.to.digest, part.to.len));
    let is_empty = part.last && part.ranges.is_empty();
    if is_alike && is_empty && part.first == Some(resync.disk.run(move |store| store.extents(key)).await?.1) {
        // Only the version differs. Setting it needs no space, so it also works on a full brick.
        let version = part.to.version;
        let number = move |store: &dyn ChunkStore| store.set_version(key, chain.id, version);
        resync.cluster.run_in_epoch(chain, number).await?;
        (resync.forget_replies)(key);
        return Ok(());
    }
    let copy = match (part.first.take(), before) {
        (Some(extents), before) => {
            drop(before);
            resync.free_blocks_for(&part.to).await?;
            let assembly = Assembly::new(part.to, extents, std::mem::take(&mut part.mask.0));
            Copy { base: part.base, since: Instant::now(), assembly }
        }
        (None, Some(copy)) if copy.assembly.is_before(&part.ranges) => copy,
        _ => return Err(Status::Busy),
    };
    resync.copied.lock().mark(key);
    let (last, version) = (part.last, part.to.version);
    let copy = resync
        .disk
        .run(move |store| {
            let mut copy = copy;
            copy.assembly.take(store, &part.ranges, payload, &part.lost)?;
            if last {
                copy.assembly.keep(store, part.to.len)?;
            }
            Ok(copy)
        })
        .await?;
    if !last {
        resync.staging.put(Copy { since: Instant::now(), ..copy });
        return Ok(());
    }
    if !copy.assembly.is_right() {
        tracing::warn!(brick = %resync.cluster.id, chunk = %key, "a patched chunk does not match the head's copy");
        return Err(Status::Corrupt);
    }
    (resync.forget_replies)(key);
    if view.chain()?.state_of(resync.cluster.id) == Some(ReplicaState::Serving) {
        resync.reads.set_pending(key, chain, version);
    }
    let (to, staged, lost) = copy.assembly.done();
    let switch = move |store: &dyn ChunkStore| store.switch(key, chain.id, to.version, to.len, staged);
    resync.cluster.run_in_epoch(chain, switch).await?;
    resync.repair.note_lost(key, to.version, &lost);
    Ok(())
}

/// Whether these are blocks of the part, in ascending order.
pub fn are_in_order(lost: &[LostBlock], offset: u32, len: usize) -> bool {
    let first = offset / BLOCK_BYTES;
    let end = u64::from(first) + len.div_ceil(BLOCK_BYTES as usize) as u64;
    lost.iter().all(|lost| lost.block >= first && u64::from(lost.block) < end)
        && lost.windows(2).all(|two| two[0].block < two[1].block)
}

/// A replica's copy as the base of a patch.
pub fn base_of(summary: Option<&ChunkSummary>) -> (ChunkVersion, u64) {
    summary.map_or((version_of(None), 0), |s| (s.version, s.digest))
}
