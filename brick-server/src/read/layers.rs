//! Reads a chunk through the [layers](wire::layer) of its file.
//!
//! The brick visits the layers from the top, and locks one at a time. That is enough, because only the top layer changes
//! in visible bytes. A merge changes a lower layer only where a higher one hides it.
//!
//! 1. A block comes from the highest layer that covers it, up to that layer's visible length
//!    (`highest_cover_supplies_a_block`, `sim`: `layered_pairs_survive_everything`).
//! 2. A corrupt block that a higher layer hides fails no read (`hidden_corruption_fails_no_read`).

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use store::Cover;
use wire::brick::{Below, BrickReply, Extent, LayerQuery, LayerRead};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_CHUNK_BYTES, MAX_IO_BYTES};
use wire::layer::{ChunkLayer, MAX_LAYERS};
use wire::status::Status;

use crate::disk::Disk;
use crate::disk::locks::ChunkGuard;

/// How a read may use the chunks of its chain.
pub trait Chunks: Sync {
    /// Locks a chunk for reading, if this copy is the chain's.
    fn lock(&self, key: ChunkKey) -> impl Future<Output = Result<ChunkGuard, Status>> + Send;

    /// Reads a range of a locked chunk, and repairs it if that is possible.
    fn read(&self, key: ChunkKey, range: Extent) -> impl Future<Output = Result<Bytes, Status>> + Send;
}

/// Decides which layer supplies each block of a range. It does no I/O.
#[derive(Debug)]
struct Resolver {
    /// The range. Its end falls to the visible length of each layer.
    bytes: Range<u32>,
    /// For each block of the range, whether a layer has covered it.
    is_covered: Vec<bool>,
}

impl Resolver {
    fn new(bytes: Range<u32>) -> Resolver {
        let blocks = bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES);
        Resolver { bytes, is_covered: vec![false; blocks.len()] }
    }

    fn first_block(&self) -> u32 {
        self.bytes.start / BLOCK_BYTES
    }

    /// Goes down to the next layer. Returns the blocks to look up there, or `None` if the range is resolved.
    fn descend(&mut self, layer: &ChunkLayer) -> Option<Range<u32>> {
        self.bytes.end = self.bytes.end.min(layer.visible_bytes);
        let blocks = self.first_block()..self.bytes.end.div_ceil(BLOCK_BYTES);
        (!self.bytes.is_empty() && self.is_covered[..blocks.len()].contains(&false)).then_some(blocks)
    }

    /// Takes what that layer has in those blocks. Returns the ranges of data that it supplies.
    fn take(&mut self, covers: &[Cover]) -> Vec<Extent> {
        let (first, bytes) = (self.first_block(), self.bytes.clone());
        let blocks = (first..).zip(&mut self.is_covered).zip(covers);
        let supplied = blocks.filter_map(|((block, is_covered), cover)| {
            let was_covered = *is_covered;
            *is_covered |= *cover != Cover::Clear;
            (!was_covered && *cover == Cover::Data).then(|| part_of(block, &bytes))
        });
        joined(supplied)
    }

    /// The whole blocks that the layers so far cover.
    fn covered(&self) -> Vec<Extent> {
        let blocks = (self.first_block()..).zip(&self.is_covered).filter(|(_, is_covered)| **is_covered);
        joined(blocks.map(|(block, _)| part_of(block, &(0..MAX_CHUNK_BYTES))))
    }
}

/// The bytes of a block that lie in a range.
fn part_of(block: u32, bytes: &Range<u32>) -> Extent {
    let offset = bytes.start.max(block * BLOCK_BYTES);
    Extent { offset, len: bytes.end.min((block + 1) * BLOCK_BYTES) - offset }
}

/// Joins the adjacent ones of sorted, disjoint extents.
fn joined(extents: impl IntoIterator<Item = Extent>) -> Vec<Extent> {
    let mut all: Vec<Extent> = Vec::new();
    for extent in extents {
        match all.last_mut() {
            Some(last) if last.end() == extent.offset => last.len += extent.len,
            _ => all.push(extent),
        }
    }
    all
}

/// Answers a read. The caller checks before and afterwards that this brick may serve it.
///
/// # Errors
/// [`Status::Malformed`] for too many layers or bytes, and the errors of `chunks`.
pub async fn answer(
    disk: &Disk,
    chunks: &impl Chunks,
    read: &LayerRead,
) -> Result<(BrickReply, Bytes), Status> {
    let bytes = match read.query.bytes() {
        Some(range) if range.len <= MAX_IO_BYTES => range.offset..range.end(),
        Some(_) => return Err(Status::Malformed),
        None => 0..read.layers.first().map_or(0, |top| top.visible_bytes),
    };
    if read.layers.len() > MAX_LAYERS || bytes.end > MAX_CHUNK_BYTES {
        return Err(Status::Malformed);
    }
    let (mut resolver, mut data, mut parts) = (Resolver::new(bytes), Vec::new(), Vec::new());
    for layer in &read.layers {
        let Some(blocks) = resolver.descend(layer) else { break };
        let key = ChunkKey { ino: layer.data, index: read.index };
        let _lock = chunks.lock(key).await?;
        let mut covers = disk.cover(key, blocks).await?;
        if matches!(read.query, LayerQuery::Unshared(_)) {
            // Such a query begins at block 0.
            for block in disk.run(move |store| store.shared_blocks(key)).await? {
                if let Some(cover) = covers.get_mut(block as usize) {
                    *cover = Cover::Hole;
                }
            }
        }
        let supplied = resolver.take(&covers);
        match read.query.bytes() {
            Some(_) => parts.extend(read_parts(disk, chunks, key, &supplied).await?),
            None => data.extend(supplied),
        }
    }
    let payload = read.query.bytes().map_or_else(Bytes::new, |range| assemble(range.offset, parts));
    let extents = match read.query {
        LayerQuery::Bytes(_) => return Ok((BrickReply::Done, payload)),
        LayerQuery::Covered | LayerQuery::CoveredBytes(_) => resolver.covered(),
        LayerQuery::Data | LayerQuery::Unshared(_) => {
            data.sort_unstable_by_key(|extent| extent.offset);
            joined(data)
        }
    };
    Ok((BrickReply::Extents { len: extents.last().map_or(0, Extent::end), extents }, payload))
}

/// Reads sorted ranges of a locked chunk. Returns each with its offset. It may be shorter at the end of the chunk.
async fn read_parts(
    disk: &Disk,
    chunks: &impl Chunks,
    key: ChunkKey,
    ranges: &[Extent],
) -> Result<Vec<(u32, Bytes)>, Status> {
    // One read for all ranges costs less than a read for each. It includes hidden blocks, so its failure proves nothing.
    if let [first, .., last] = ranges
        && let Ok(found) = disk.read(key, first.offset, last.end() - first.offset).await?
    {
        let at = |offset: u32| found.data.len().min((offset - first.offset) as usize);
        return Ok(ranges
            .iter()
            .map(|range| (range.offset, found.data.slice(at(range.offset)..at(range.end()))))
            .collect());
    }
    let mut parts = Vec::with_capacity(ranges.len());
    for range in ranges {
        parts.push((range.offset, chunks.read(key, *range).await?));
    }
    Ok(parts)
}

/// The bytes from `offset` to the end of the last part, with zeros between the parts.
fn assemble(offset: u32, parts: Vec<(u32, Bytes)>) -> Bytes {
    if let [(at, only)] = &parts[..]
        && *at == offset
    {
        return only.clone();
    }
    let end = parts.iter().map(|(at, bytes)| (at - offset) as usize + bytes.len()).max();
    let mut all = BytesMut::zeroed(end.unwrap_or(0));
    for (at, bytes) in parts {
        all[(at - offset) as usize..][..bytes.len()].copy_from_slice(&bytes);
    }
    all.freeze()
}

/// The bytes of those `blocks` of a chunk in which the layers `below` it supply data. A write there adds nothing to the
/// size of the file's data. The caller holds the chunk's lock.
///
/// # Errors
/// [`Status::Malformed`] for too many layers, and a failure of the disk.
pub async fn inherited_bytes(
    disk: &Disk,
    key: ChunkKey,
    blocks: Range<u32>,
    below: &Below,
) -> Result<u32, Status> {
    if below.layers.len() >= MAX_LAYERS {
        return Err(Status::Malformed);
    }
    let mut resolver = Resolver::new(blocks.start * BLOCK_BYTES..blocks.end * BLOCK_BYTES);
    resolver.take(&disk.cover(key, blocks).await?);
    let mut supplied = Vec::new();
    for layer in &below.layers {
        let Some(blocks) = resolver.descend(layer) else { break };
        supplied.extend(resolver.take(&disk.cover(ChunkKey { ino: layer.data, ..key }, blocks).await?));
    }
    if !below.elsewhere.is_empty()
        && let Some(blocks) = resolver.descend(&ChunkLayer { data: key.ino, visible_bytes: MAX_CHUNK_BYTES })
    {
        let cover = |block: u32| {
            let next = below.elsewhere.partition_point(|extent| extent.end() <= block * BLOCK_BYTES);
            let has_data =
                below.elsewhere.get(next).is_some_and(|extent| extent.offset / BLOCK_BYTES <= block);
            if has_data { Cover::Data } else { Cover::Clear }
        };
        supplied.extend(resolver.take(&blocks.map(cover).collect::<Vec<_>>()));
    }
    Ok(supplied.iter().map(|extent| extent.len.next_multiple_of(BLOCK_BYTES)).sum())
}

#[cfg(test)]
mod tests {
    use store::Cover::{Clear, Data, Hole};
    use wire::id::Ino;

    use super::*;

    #[test]
    fn highest_cover_supplies_a_block() {
        let layer = |visible_bytes| ChunkLayer { data: Ino(1), visible_bytes };
        let extent = |offset, end| Extent { offset, len: end - offset };
        let mut resolver = Resolver::new(5000..24_000);
        assert_eq!(resolver.descend(&layer(MAX_CHUNK_BYTES)), Some(1..6));
        assert_eq!(resolver.take(&[Data, Clear, Hole]), [extent(5000, 8192)]);
        assert_eq!(resolver.descend(&layer(17_000)), Some(1..5));
        assert_eq!(resolver.take(&[Data, Clear, Data, Data]), [extent(16_384, 17_000)]);
        assert_eq!(resolver.covered(), [extent(4096, 8192), extent(12_288, 20_480)]);
        assert_eq!(resolver.descend(&layer(MAX_CHUNK_BYTES)), Some(1..5), "a higher limit still hides it");
        assert_eq!(resolver.take(&[Data; 4]), [extent(8192, 12_288)]);
        assert_eq!(resolver.descend(&layer(MAX_CHUNK_BYTES)), None);
        assert_eq!(Resolver::new(5000..6000).descend(&layer(5000)), None);
    }
}
