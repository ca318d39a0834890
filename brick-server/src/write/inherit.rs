//! The head reads the inherited bytes of an [`Overlay`] for a client that may write a file but not read it.
//!
//! Such a client sends zeros in their place. Any other client sends zeros only if it has read zeros, and the head then
//! finds the same.
//!
//! 1. A write keeps the inherited bytes beside it (`head_completes_the_blocks_of_a_client_that_cannot_read`), also
//!    those of remote layers (`tests/whitebox`: `restricted_client_uses_a_coded_file`).

use std::ops::Range;

use bytes::Bytes;
use wire::brick::{Below, Extent, LayerQuery, LayerRead, Overlay};
use wire::chunk::{BLOCK_BYTES, MAX_CHUNK_BYTES};
use wire::id::MapEpoch;
use wire::layer::ChunkLayer;
use wire::status::Status;

use super::head::Request;
use crate::read::{Reads, data};

/// The payload with the inherited bytes, or `None` if it lacks none. The caller holds no chunk lock.
pub async fn complete(
    reads: &Reads,
    map: MapEpoch,
    request: &Request<'_>,
    overlay: Overlay,
    payload: &[u8],
) -> Result<Option<Bytes>, Status> {
    let (parts, blocks) = (overlay.split(payload).ok_or(Status::Malformed)?, overlay.blocks());
    let before =
        missing(reads, map, request, parts.before, blocks.start * BLOCK_BYTES..overlay.offset).await?;
    let after = missing(reads, map, request, parts.after, overlay.end()..blocks.end * BLOCK_BYTES).await?;
    if before.is_none() && after.is_none() {
        return Ok(None);
    }
    let mut whole = before.as_deref().unwrap_or(parts.before).to_vec();
    whole.resize(parts.before.len(), 0);
    whole.extend_from_slice(parts.data);
    whole.extend_from_slice(after.as_deref().unwrap_or(parts.after));
    Ok(Some(whole.into()))
}

/// The bytes at one edge, if the client has `sent` zeros in place of other bytes. Zeros follow them.
async fn missing(
    reads: &Reads,
    map: MapEpoch,
    request: &Request<'_>,
    sent: &[u8],
    bytes: Range<u32>,
) -> Result<Option<Bytes>, Status> {
    let is_zeros = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    let Below { layers: local, remote, .. } = request.below;
    let next = local.first().or(remote.layers.first().map(|(layer, _)| layer));
    let limit = next.map_or(0, |below| below.visible_bytes);
    let len = bytes.end.min(limit).saturating_sub(bytes.start);
    if len == 0 || !is_zeros(sent) {
        return Ok(None);
    }
    let top = ChunkLayer { data: request.key.ino, visible_bytes: MAX_CHUNK_BYTES };
    let (layers, query) =
        ([&[top][..], &local[..]].concat(), LayerQuery::Bytes(Extent { offset: bytes.start, len }));
    let read = LayerRead { index: request.key.index, layers, remote: remote.clone(), query };
    let (_, found) = data::read_layers(reads, map, request.chain, read).await?;
    Ok(Some(found).filter(|found| !is_zeros(found)))
}
