//! Decodes the [erasure-coded](wire::coded) layers.
//!
//! The intact blocks of each fragment wait in the state directory until their stripe is complete. Each run writes what
//! the stripes of its brick give so far. The layer then looks like any other to the rest of salvage.
//!
//! 1. A block is recovered if its own fragment or k others have it intact (`damaged_blocks_are_decoded_one_by_one`).
//! 2. A complete piece that differs from its hash is not recovered.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use erasure::Header;
use wire::brick::Mask;
use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::coded::{CodedLayout, HEADER_BYTES};
use wire::id::Ino;

use super::catalog::Chunk;
use super::copies::{Placement, Variant};
use super::extract::{Content, Output, open};
use super::state::{CodedLayer, STATE_DIR};
use super::{Report, SalvageError, at};
use crate::disk::BLOCK;

impl CodedLayer {
    /// The bytes that its file lacks.
    pub fn undecoded_bytes(&self) -> u64 {
        self.layout.map_or(0, |layout| layout.size.saturating_sub(self.recovered.values().sum()))
    }

    fn is_complete(&self, layout: &CodedLayout, stripe: u64) -> bool {
        let bytes = layout
            .size
            .saturating_sub(stripe.saturating_mul(layout.stripe_bytes()))
            .min(layout.stripe_bytes());
        self.recovered.get(&stripe).copied().unwrap_or(0) == bytes
    }
}

/// A fragment in memory.
struct Fragment {
    position: usize,
    bytes: Vec<u8>,
    intact: Mask,
}

impl Fragment {
    fn block(&self, block: u32) -> Option<(usize, &[u8])> {
        let bytes =
            self.bytes.as_chunks::<BLOCK>().0.get(block as usize).filter(|_| self.intact.contains(block))?;
        Some((self.position, bytes))
    }
}

/// The header in the first block of the chunk with this key, if it belongs there.
fn header_of(key: ChunkKey, block: &[u8]) -> Option<Header> {
    Header::decode(block).ok().filter(|header| header.position_of(key).is_some())
}

/// The blocks of one piece that the fragments give (rules 1 and 2).
fn piece(
    layout: &CodedLayout,
    header: Option<&Header>,
    fragments: &[Fragment],
    wanted: usize,
) -> Vec<Option<Vec<u8>>> {
    let block = |block: u32| {
        let mut sources: Vec<_> = fragments.iter().filter_map(|fragment| fragment.block(block)).collect();
        if let Some((_, own)) = sources.iter().find(|(position, _)| *position == wanted) {
            return Some(own.to_vec());
        }
        sources.truncate(layout.code.data.into());
        erasure::decode(layout.code, &sources, wanted).ok()
    };
    let blocks: Vec<_> =
        (HEADER_BYTES / BLOCK_BYTES..layout.fragment_bytes() / BLOCK_BYTES).map(block).collect();
    let whole: Option<Vec<&[u8]>> = blocks.iter().map(Option::as_deref).collect();
    let is_wrong =
        header.zip(whole).is_some_and(|(header, whole)| !header.has_piece(wanted, &whole.concat()));
    if is_wrong { vec![None; blocks.len()] } else { blocks }
}

impl Output {
    /// The pool of a chunk's chain decides, because a file can begin with any bytes.
    pub(super) fn is_fragment(&self, key: ChunkKey, chunk: &Chunk, content: &Content) -> bool {
        let pool =
            self.map.as_ref().zip(chunk.header).and_then(|(map, header)| map.pool(header.chain.pool()));
        if let Some(pool) = pool {
            return pool.redundancy.code().is_some();
        }
        let has_header =
            matches!(content.blocks.first(), Some((0, block)) if header_of(key, block).is_some());
        self.map.as_ref().is_none_or(|map| map.has_had_pools())
            && (has_header || self.state.coded.contains_key(&key.ino.0))
    }

    fn fragment_path(&self, data: u64, index: u64) -> PathBuf {
        self.out.join(STATE_DIR).join(format!("fragment-{data}-{index}"))
    }

    /// Adds this brick's copy of a fragment.
    pub(super) fn add_fragment(&mut self, key: ChunkKey, content: &Content) -> Result<(), SalvageError> {
        let path = self.fragment_path(key.ino.0, key.index);
        let layer = self.state.coded.entry(key.ino.0).or_default();
        self.fragments.insert((key.ino.0, key.index));
        if layer.layout.is_none()
            && let Some((0, block)) = content.blocks.first()
            && let Some(Header { origin, .. }) = header_of(key, block)
        {
            (layer.layout, layer.replaces) =
                (Some(origin.layout), origin.replaces.iter().map(|old| old.0).collect());
            // Earlier fragments have waited for the layout.
            self.fragments.extend(layer.fragments.keys().map(|index| (key.ino.0, *index)));
        }
        if layer.layout.is_some_and(|layout| layer.is_complete(&layout, layout.code.fragment_of(key.index).0))
        {
            return Ok(());
        }
        let (file, intact) = (open(&path)?, layer.fragments.entry(key.index).or_default());
        for (block, bytes) in content.blocks.iter().filter(|(_, bytes)| bytes.len() == BLOCK) {
            file.write_all_at(bytes, u64::from(*block) * BLOCK as u64).map_err(at(&path))?;
            intact.insert(*block);
        }
        Ok(())
    }

    /// Writes what the stripes of this brick's fragments give.
    pub(super) fn decode_stripes(&mut self, report: &mut Report) -> Result<(), SalvageError> {
        let mut indexes: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        self.fragments.iter().for_each(|(data, index)| indexes.entry(*data).or_default().push(*index));
        for (data, indexes) in indexes {
            let Some(mut layer) = self.state.coded.remove(&data) else { continue };
            if let Some(layout) = layer.layout {
                let stripes: BTreeSet<u64> =
                    indexes.iter().map(|index| layout.code.fragment_of(*index).0).collect();
                for stripe in stripes.into_iter().filter(|stripe| *stripe < layout.stripes()) {
                    if !layer.is_complete(&layout, stripe) {
                        self.decode_stripe((data, stripe), &layout, &mut layer)?;
                    }
                    self.add_chunks((data, stripe), &layout);
                }
            } else {
                report.notes.push(format!(
                    "no header of the coded layer {data} is readable yet; another brick may have one"
                ));
            }
            self.state.coded.insert(data, layer);
        }
        Ok(())
    }

    fn decode_stripe(
        &mut self,
        (data, stripe): (u64, u64),
        layout: &CodedLayout,
        layer: &mut CodedLayer,
    ) -> Result<(), SalvageError> {
        let indexes = layout.code.chunk_of(stripe, 0)..layout.code.chunk_of(stripe + 1, 0);
        let (mut fragments, mut header) = (Vec::new(), None);
        for (&index, intact) in layer.fragments.range(indexes.clone()) {
            let path = self.fragment_path(data, index);
            let bytes = fs::read(&path).map_err(at(&path))?;
            header = header.or_else(|| header_of(ChunkKey { ino: Ino(data), index }, &bytes));
            fragments.push(Fragment {
                position: layout.code.fragment_of(index).1,
                bytes,
                intact: intact.clone(),
            });
        }
        let ((file, path), mut recovered) = (self.file_of(data)?, 0);
        let blocks = (0..layout.code.data.into())
            .flat_map(|position| piece(layout, header.as_ref(), &fragments, position));
        for (offset, block) in (stripe * layout.stripe_bytes()..layout.size).step_by(BLOCK).zip(blocks) {
            let Some(block) = block else { continue };
            let block = &block[..(layout.size - offset).min(BLOCK as u64) as usize];
            recovered += block.len() as u64;
            if block.iter().any(|byte| *byte != 0) {
                file.write_all_at(block, offset).map_err(at(&path))?;
            }
        }
        layer.recovered.insert(stripe, recovered);
        if layer.is_complete(layout, stripe) {
            for index in indexes.filter(|index| layer.fragments.remove(index).is_some()) {
                let path = self.fragment_path(data, index);
                fs::remove_file(&path).map_err(at(&path))?;
            }
        }
        Ok(())
    }

    /// Records the chunks that a replicated layer would have in the place of a stripe.
    fn add_chunks(&mut self, (data, stripe): (u64, u64), layout: &CodedLayout) {
        let (chunk_bytes, start) = (u64::from(self.state.chunk_bytes), stripe * layout.stripe_bytes());
        for index in start / chunk_bytes..layout.size.min(start + layout.stripe_bytes()).div_ceil(chunk_bytes)
        {
            let len = chunk_bytes.min(layout.size - index * chunk_bytes) as u32;
            let variant =
                Variant { len, digest: 0, copies: Vec::new(), bad: Vec::new(), place: Placement::Main };
            self.state.chunks.insert((data, index), vec![variant]);
            self.seen.insert((data, index));
        }
    }
}
