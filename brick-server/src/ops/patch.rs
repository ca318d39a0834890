//! A member is given what its copies of chunks lack.
//!
//! 1. The copy changes at once and whole, and only from what the head found it to be: parts
//!    that come late, after the copy has changed, change nothing (`late_parts_change_nothing`).
//! 2. It has the digest the head named before it is shown.
//! 3. A part that is refused keeps no other chunk of the call from being taken, unless there is no room (`each_chunk_of_a_patch_is_taken_by_itself`).

use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::Bytes;
use tokio::time::Instant;
use wire::brick::{BrickReply, ChainRef, ChunkSummary, LostBlock, PatchPart};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_CHUNK_BYTES};
use wire::id::{ChunkVersion, MapEpoch};
use wire::map::MemberState;
use wire::status::{FsError, Status};

use crate::brick::{Brick, lock, version_of};
use crate::chain::rules::Wish;
use crate::chain::sectors;
use crate::config::{PATCHING_FOR, STAGED_CHUNKS, STAGED_FOR};
use crate::ops::assembly::{Assembly, are_extents_of};
use crate::ops::inspect;
use crate::store::ChunkStore;

/// Copies of which not all parts have come.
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
    /// What has come of a copy.
    fn take(&self, part: &PatchPart) -> Option<Copy> {
        let copy = lock(&self.copies).remove(&part.to.key)?;
        (*copy.assembly.to() == part.to && copy.base == part.base).then_some(copy)
    }

    /// Gives back the blocks of those whose next part has not come in time.
    pub fn drop_abandoned(&self) {
        lock(&self.copies).retain(|_, copy| copy.since.elapsed() < STAGED_FOR);
    }

    /// Keeps it until the next part; the oldest give way.
    fn put(&self, copy: Copy) {
        self.drop_abandoned();
        let mut copies = lock(&self.copies);
        if copies.len() >= STAGED_CHUNKS {
            let oldest = copies.iter().min_by_key(|(_, copy)| copy.since).map(|(key, _)| *key);
            oldest.and_then(|key| copies.remove(&key));
        }
        copies.insert(copy.assembly.to().key, copy);
    }
}

/// Whether a part makes sense.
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
}

/// Takes the parts one after the other. No chunk is begun once that has taken [`PATCHING_FOR`], or one has found no room.
///
/// # Errors
/// As a status, if none was looked at.
pub async fn patch(
    brick: &Brick,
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
    brick.admit(map, chain, Wish::Follow).await?;
    let (until, mut taken) = (Instant::now() + PATCHING_FOR, Vec::new());
    for part in parts {
        let ends = |before| {
            before == Err(Status::Fs(FsError::NoSpace)) || part.first.is_some() && Instant::now() >= until
        };
        if taken.last().copied().is_some_and(ends) {
            break;
        }
        let bytes = payload.split_to(bytes_of(&part));
        taken.push(take(brick, chain, part, bytes).await);
    }
    Ok(BrickReply::Patched(taken))
}

/// Takes a part; with the last one the chunk is the new one.
///
/// # Errors
/// [`Status::Busy`] if earlier parts are gone or the copy is another one by now: it is begun
/// anew then. [`Status::Corrupt`] if what lies around its bytes can't be read. [`Status::Behind`] with the version up to which the chunk is
/// [buried](crate::chain::tombstones) here.
async fn take(brick: &Brick, chain: ChainRef, mut part: PatchPart, payload: Bytes) -> Result<(), Status> {
    brick.make_room().await?;
    let key = part.to.key;
    let _gate = brick.alone(key).await?;
    let place = brick.admit_now(chain, Wish::Follow)?;
    let here = brick.chunk(key).await?.map(|header| inspect::summary(key, &header));
    let now = base_of(here.as_ref());
    let before = brick.staging.take(&part);
    if now != part.base {
        return Err(Status::Busy);
    }
    if now.0 == ChunkVersion(0)
        && let Some(buried) = lock(&brick.tombstones).over(key, part.to.version, Instant::now())
    {
        return Err(Status::Behind(buried));
    }
    let is_alike = here.is_some_and(|here| (here.digest, here.len) == (part.to.digest, part.to.len));
    let is_empty = part.last && part.ranges.is_empty();
    if is_alike && is_empty && part.first == Some(brick.disk(move |store| store.extents(key)).await?.1) {
        // Only the number differs: that takes no space, which a full brick does not have.
        let version = part.to.version;
        let number = move |store: &dyn ChunkStore| store.set_version(key, chain.id, version);
        brick.disk_in(chain, None, number).await?;
        lock(&brick.writers).forget(key);
        return Ok(());
    }
    let copy = match (part.first.take(), before) {
        (Some(extents), before) => {
            drop(before);
            brick.free_blocks_for(&part.to).await?;
            Copy { base: part.base, since: Instant::now(), assembly: Assembly::new(part.to, extents) }
        }
        (None, Some(copy)) if copy.assembly.is_before(&part.ranges) => copy,
        _ => return Err(Status::Busy),
    };
    lock(&brick.copied).mark(key);
    let (last, version) = (part.last, part.to.version);
    let copy = brick
        .disk(move |store| {
            let mut copy = copy;
            copy.assembly.take(store, &part.ranges, payload, &part.lost)?;
            if last {
                copy.assembly.keep(store, part.to.len)?;
            }
            Ok(copy)
        })
        .await?;
    if !last {
        brick.staging.put(Copy { since: Instant::now(), ..copy });
        return Ok(());
    }
    if !copy.assembly.is_right() {
        tracing::warn!(brick = %brick.id, chunk = %key, "a copy did not become what it was to be");
        return Err(Status::Corrupt);
    }
    lock(&brick.writers).forget(key);
    if place.chain()?.state_of(brick.id) == Some(MemberState::Serving) {
        brick.mark(key, chain, version);
    }
    let (to, staged) = copy.assembly.done();
    let switch = move |store: &dyn ChunkStore| store.switch(key, chain.id, to.version, to.len, staged);
    brick.disk_in(chain, None, switch).await?;
    Ok(())
}

/// Whether these are blocks of the part, one after the other.
pub fn are_in_order(lost: &[LostBlock], offset: u32, len: usize) -> bool {
    let first = offset / BLOCK_BYTES;
    let end = u64::from(first) + len.div_ceil(BLOCK_BYTES as usize) as u64;
    lost.iter().all(|lost| lost.block >= first && u64::from(lost.block) < end)
        && lost.windows(2).all(|two| two[0].block < two[1].block)
}

/// What a member holds, as the base of a patch.
pub fn base_of(summary: Option<&ChunkSummary>) -> (ChunkVersion, u64) {
    summary.map_or((version_of(None), 0), |s| (s.version, s.digest))
}
