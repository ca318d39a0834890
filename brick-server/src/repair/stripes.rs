//! The checks of whole [fragments](wire::coded): the damage that no block checksum shows.
//!
//! 1. A fragment that differs from its hash is replaced only by a decoded one that matches it
//!    (`scrubber_rewrites_a_wrong_fragment`, `wrong_decode_repairs_nothing`).
//! 2. A brick asks for a rebuild of a chain that lacks a fragment of a stripe that another chain has
//!    (`scrubber_notices_an_absent_fragment`). The stripe may only be in a conversion, or partly freed. Such a rebuild
//!    does no harm.

use bytes::Bytes;
use erasure::Header;
use store::{ChunkStore, Staged};
use wire::brick::{BrickReply, BrickRequest, ChainRef, Extent};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_IO_BYTES};
use wire::coded::{Code, FRAGMENT_CHUNK_BYTES};
use wire::id::ChainId;
use wire::map::ClusterMap;
use wire::meta::ClusterRequest;
use wire::status::Status;
use wire::version::Added;

use super::Repair;
use super::fragments::{Siblings, ask_head};
use super::lost::Cause;
use crate::disk::Cost;

/// Chunks of another chain that are listed at a time.
const PAGE: u32 = 1024;

fn code_of(map: &ClusterMap, chain: ChainId) -> Option<Code> {
    map.pool(chain.pool())?.redundancy.code()
}

/// Whether a chunk is a fragment without holes. A worker may still be writing any other one.
pub fn is_fragment(repair: &Repair, chunk: &store::Header) -> bool {
    code_of(&repair.cluster.map(), chunk.chain).is_some()
        && chunk.len <= FRAGMENT_CHUNK_BYTES
        && chunk.blocks * BLOCK_BYTES == chunk.len
}

/// Whether these parts are a complete fragment that differs from the hash in its header.
pub async fn is_wrong(repair: &Repair, key: ChunkKey, parts: Vec<Bytes>) -> Result<bool, Status> {
    let check = move || {
        let fragment = parts.concat();
        let is_short = |header: Header| fragment.len() < header.origin.layout.fragment_bytes() as usize;
        let is_incomplete = fragment.is_empty() || Header::decode(&fragment).is_ok_and(is_short);
        !is_incomplete && Header::of_fragment(key, &[fragment]).is_err()
    };
    repair.disk.pool.run_as(Cost::Bulk, check).await.map_err(|_| Status::Busy)
}

fn ranges(len: u32) -> impl Iterator<Item = Extent> {
    (0..len)
        .step_by(MAX_IO_BYTES as usize)
        .map(move |offset| Extent { offset, len: MAX_IO_BYTES.min(len - offset) })
}

/// Reads a fragment, and [rewrites](rewrite) it if it differs from its hash. Returns whether it did differ.
pub async fn check(repair: &Repair, key: ChunkKey, found: store::Header) -> Result<bool, Status> {
    let differs =
        is_fragment(repair, &found) && is_wrong(repair, key, read(repair, key, found.len).await?).await?;
    if differs {
        rewrite(repair, key, found).await?;
    } else {
        repair.lost.lock().forget(key);
    }
    Ok(differs)
}

/// Reads a whole chunk.
async fn read(repair: &Repair, key: ChunkKey, len: u32) -> Result<Vec<Bytes>, Status> {
    let _lock = repair.disk.lock_shared(key).await?;
    let read = move |store: &dyn ChunkStore| {
        ranges(len).map(|range| store.read(key, range.offset, range.len).map(|found| found.data)).collect()
    };
    repair.disk.run(read).await
}

/// Replaces a wrong fragment (rule 1). Returns false if it stays wrong.
pub async fn rewrite(repair: &Repair, key: ChunkKey, found: store::Header) -> Result<bool, Status> {
    let (brick, map) = (repair.cluster.id, repair.cluster.map());
    let decoded = decode(repair, &map, key, found).await?;
    let _lock = repair.disk.lock(key).await?;
    if repair.disk.chunk(key).await? != Some(found) {
        return Ok(true);
    }
    // The chunk keeps its version, so no other replica may have it.
    let chain = map.chains.get(&found.chain).filter(|chain| chain.members.len() == 1);
    let Some((chain, parts)) = chain.zip(decoded) else {
        let mut lost = repair.lost.lock();
        if lost.get(key).is_none() {
            tracing::error!(%brick, chunk = %key, "a fragment differs from the hash in its header, and cannot be repaired now");
        }
        lost.note(key, found.version, Cause::Hash, 0..found.blocks);
        lost.confirm(key, found.version, Vec::new());
        return Ok(false);
    };
    let stage = move |store: &dyn ChunkStore| {
        let mut staged = Staged::of(key);
        for (range, part) in ranges(found.len).zip(&parts) {
            store.stage(&mut staged, range.offset, part)?;
        }
        Ok(staged)
    };
    let staged = repair.disk.run(stage).await?;
    let switch =
        move |store: &dyn ChunkStore| store.switch(key, found.chain, found.version, found.len, staged);
    repair.cluster.run_in_epoch(ChainRef { id: chain.id, epoch: chain.epoch }, switch).await?;
    repair.lost.lock().forget(key);
    repair.metrics.repaired_blocks.add(found.blocks.into());
    tracing::warn!(%brick, chunk = %key, "repaired a fragment that differed from the hash in its header");
    Ok(true)
}

/// The parts of a fragment from the other fragments, if they match its hash.
async fn decode(
    repair: &Repair,
    map: &ClusterMap,
    key: ChunkKey,
    found: store::Header,
) -> Result<Option<Vec<Bytes>>, Status> {
    let Some(mut siblings) = Siblings::of(repair, map, found.chain, key) else { return Ok(None) };
    let mut parts = Vec::new();
    for range in ranges(found.len) {
        let Ok(part) = siblings.decode(range).await else { return Ok(None) };
        parts.push(part);
    }
    let check = move || Header::of_fragment(key, &parts).is_ok().then_some(parts);
    repair.disk.pool.run_as(Cost::Bulk, check).await.map_err(|_| Status::Busy)
}

/// Compares this brick's chains with the other chains of their groups (rule 2).
pub async fn find_absent(repair: &Repair) -> Result<(), Status> {
    let (brick, map) = (repair.cluster.id, repair.cluster.map());
    for group in map.pools.groups.values() {
        for (position, &own) in group.chains.iter().enumerate() {
            let is_own = map.chains.get(&own).is_some_and(|chain| chain.head() == Some(brick));
            let Some(code) = code_of(&map, own).filter(|_| is_own) else { continue };
            for &other in group.chains.iter().filter(|other| **other != own) {
                let Some(key) = first_absent(repair, &map, (code, position), other).await? else { continue };
                tracing::info!(%brick, chain = %own, chunk = %key, "a fragment is absent or incomplete; asking for a rebuild");
                let request = ClusterRequest::RefillChain(Added(own));
                if let Err(error) = repair.cluster.namespace.ask(request).await {
                    tracing::warn!(%brick, chain = %own, %error, "could not ask for a rebuild; `brickyard check --repair` starts one");
                }
                break;
            }
        }
    }
    Ok(())
}

/// The first fragment at a position that is absent here, has a hole, or is shorter than the one on the `other` chain. A
/// chain that does not answer shows none.
async fn first_absent(
    repair: &Repair,
    map: &ClusterMap,
    (code, position): (Code, usize),
    other: ChainId,
) -> Result<Option<ChunkKey>, Status> {
    let mut after = None;
    loop {
        let request = move |_| BrickRequest::List { chain: Some(other), after, max: PAGE };
        let Ok((BrickReply::Chunks { chunks, end }, _)) = ask_head(repair, map, other, request).await else {
            return Ok(None);
        };
        after = chunks.last().map(|chunk| chunk.key);
        let compare = move |store: &dyn ChunkStore| {
            for theirs in &chunks {
                let index = code.chunk_of(code.fragment_of(theirs.key.index).0, position);
                let key = ChunkKey { index, ..theirs.key };
                if store.chunk(key)?.is_none_or(|own| own.blocks * BLOCK_BYTES < theirs.len) {
                    return Ok(Some(key));
                }
            }
            Ok(None)
        };
        let absent = repair.disk.run(compare).await?;
        if absent.is_some() || end || after.is_none() {
            return Ok(absent);
        }
    }
}
