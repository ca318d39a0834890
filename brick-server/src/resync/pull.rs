//! The head fetches a peer's copy of a chunk, after a crash or a failure of its own write. The caller holds the chunk
//! lock.
//!
//! 1. Only the 64 KiB pieces that differ are transferred.
//! 2. The head verifies the new content's digest before it switches.
//! 3. If either copy has corrupt blocks, the head fetches all readable bytes
//!    (`a_newer_copy_is_taken_though_a_block_of_it_is_lost`).

use bytes::Bytes;
use store::{ChunkStore, Header};
use wire::brick::{BrickReply, BrickRequest, ChunkSummary, Extent, LostBlock};
use wire::chunk::ChunkKey;
use wire::id::{BrickId, ChunkVersion};
use wire::net::CallError;
use wire::status::Status;

use super::assembly::Assembly;
use super::digests::{Theirs, differing, everything, their_pieces, unlike};
use super::pieces::Digest;
use super::reconcile::ATTEMPTS;
use super::{Resync, patch};
use crate::cluster::ChainView;
use crate::error::status_of_call;

/// Takes a peer's copy, or removes the chunk if the peer has none. Returns the new header. An error leaves this copy
/// unchanged.
pub async fn pull(
    resync: &Resync,
    view: &ChainView,
    key: ChunkKey,
    from: BrickId,
) -> Result<Option<Header>, Status> {
    // Stored digests hide corruption until the bytes are read.
    let mut has_met_corruption = false;
    for _ in 0..ATTEMPTS {
        let Theirs { chunk: summary, digests, extents, mask } = their_pieces(resync, view, key, from).await?;
        let digests = digests.filter(|_| !has_met_corruption);
        let Some(summary) = summary else {
            let remove = move |store: &dyn ChunkStore| store.remove(key, ChunkVersion(u64::MAX));
            resync.cluster.run_in_epoch(view.chain, remove).await?;
            resync.metrics.dropped_chunks.add(1);
            return Ok(None);
        };
        let assembly = Assembly::new(summary, extents, mask);
        match pull_version(resync, view, from, assembly, digests.as_deref()).await {
            Ok(Some(header)) => {
                resync.metrics.pulled_chunks.add(1);
                return Ok(Some(header));
            }
            Ok(None) => {}
            Err(Status::Corrupt) => has_met_corruption = true,
            Err(status) => return Err(status),
        }
    }
    Err(Status::Busy)
}

/// A part of a peer's copy with its lost blocks. `None` if the peer has another version by now.
async fn fetch(
    resync: &Resync,
    view: &ChainView,
    from: BrickId,
    summary: &ChunkSummary,
    part: Extent,
    in_doubt: bool,
) -> Result<Option<(Bytes, Vec<LostBlock>)>, Status> {
    let (chain, key, Extent { offset, len }) = (view.chain, summary.key, part);
    let request = match in_doubt {
        true => BrickRequest::ReadDamaged { chain, key, offset, len },
        false => BrickRequest::ReadCopy { chain, key, offset, len },
    };
    match resync.cluster.ask(view, from, request, Bytes::new()).await {
        Ok((_, data)) if data.len() != len as usize => Ok(None),
        Ok((BrickReply::Read { version }, data)) if version == summary.version => {
            Ok(Some((data, Vec::new())))
        }
        Ok((BrickReply::Damaged { version, lost }, data))
            if version == summary.version && patch::are_in_order(&lost, offset, data.len()) =>
        {
            Ok(Some((data, lost)))
        }
        Ok(_) => Ok(None),
        Err(CallError::Status(Status::Corrupt)) => Err(Status::Corrupt),
        Err(error) => Err(status_of_call(&error)),
    }
}

/// Returns `None` if the peer's copy has changed meanwhile. Without `digests` it fetches all readable bytes.
async fn pull_version(
    resync: &Resync,
    view: &ChainView,
    from: BrickId,
    mut assembly: Assembly,
    digests: Option<&[Digest]>,
) -> Result<Option<Header>, Status> {
    let summary = *assembly.to();
    let key = summary.key;
    resync.copied.lock().mark(key);
    resync.cluster.throttle().await?;
    resync.free_blocks_for(&summary).await?;
    let parts = match digests {
        Some(digests) => {
            // Nothing is kept of a local copy that has corrupt blocks.
            let ours = match resync.disk.try_run(move |store| store.pieces(key)).await? {
                Ok((_, digests)) => digests.into_iter().map(|digest| digest.0).collect(),
                Err(_) => unlike(digests),
            };
            differing(digests, &ours, summary.len)
        }
        None => everything(summary.len),
    };
    for part in parts {
        let Some((data, lost)) = fetch(resync, view, from, &summary, part, digests.is_none()).await? else {
            return Ok(None);
        };
        resync.metrics.resync_bytes.add(data.len() as u64);
        assembly = resync
            .disk
            .run(move |store| {
                assembly.take(store, &[part], data, &lost)?;
                Ok(assembly)
            })
            .await?;
    }
    let len = summary.len;
    let assembly = resync
        .disk
        .run(move |store| {
            assembly.keep(store, len)?;
            Ok(assembly)
        })
        .await?;
    if !assembly.is_right() {
        return Ok(None);
    }
    let (to, staged, lost) = assembly.done();
    let chain = view.chain.id;
    let switch = move |store: &dyn ChunkStore| store.switch(key, chain, to.version, to.len, staged);
    resync.cluster.run_in_epoch(view.chain, switch).await?;
    resync.repair.note_lost(key, to.version, &lost);
    resync.disk.chunk(key).await
}
