//! The parts of the bricks' requests that concern [layers](crate::layer).

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{Extent, Remote};
use crate::chunk::{BLOCK_BYTES, ChunkKey, MAX_CHUNK_BYTES, MAX_IO_BYTES};
use crate::layer::ChunkLayer;
use crate::version::Added;

/// A write or a hole punch in a layer that lies over others. It adds every block that it touches to the chunk's [`Mask`].
///
/// A block comes from one layer only, so the write has to complete the blocks at its edges. Its payload has three parts:
///
/// ```text
/// | inherited bytes from the block's start | the data, unless it is a hole | inherited bytes, up to the block's end |
/// ```
///
/// The brick ignores the inherited bytes of a block that the layer covers already. Writes to different bytes of one
/// block can therefore arrive in any order, from several clients, and more than once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overlay {
    /// The offset in the chunk, in bytes.
    pub offset: u32,
    /// The length, in bytes.
    pub len: u32,
    /// Whether the range becomes a hole.
    pub is_hole: bool,
}

/// The parts of the payload of an [`Overlay`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OverlayPayload<'a> {
    /// The inherited bytes before the range.
    pub before: &'a [u8],
    /// The bytes of the range. It is empty for a hole.
    pub data: &'a [u8],
    /// The inherited bytes after the range. Zeros follow up to the end of the block.
    pub after: &'a [u8],
}

impl Overlay {
    /// The offset after the last byte, capped at `u32::MAX`.
    pub fn end(&self) -> u32 {
        self.offset.saturating_add(self.len)
    }

    /// The numbers of the blocks that it touches.
    pub fn blocks(&self) -> Range<u32> {
        self.offset / BLOCK_BYTES..self.end().div_ceil(BLOCK_BYTES)
    }

    /// Splits a payload. Returns `None` if the range or the payload is invalid (`invalid_overlays_are_rejected`).
    pub fn split<'a>(&self, payload: &'a [u8]) -> Option<OverlayPayload<'a>> {
        if self.len == 0 || self.end() > MAX_CHUNK_BYTES || payload.len() > MAX_IO_BYTES as usize {
            return None;
        }
        let (before, rest) = payload.split_at_checked((self.offset % BLOCK_BYTES) as usize)?;
        let (data, after) = rest.split_at_checked(if self.is_hole { 0 } else { self.len as usize })?;
        let left_in_block = self.end().next_multiple_of(BLOCK_BYTES) - self.end();
        (after.len() <= left_in_block as usize).then_some(OverlayPayload { before, data, after })
    }
}

/// What lies below the chunk of an [`Overlay`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Below {
    /// The next layers, as far as they are in the chunk's chain.
    pub layers: Vec<ChunkLayer>,
    /// The ranges in which the layers below those supply data, in order. Other bricks have it.
    pub elsewhere: Vec<Extent>,
    /// From a restricted client: the layers below those. The head may have to read the inherited bytes there.
    pub remote: Remote,
}

/// Gives a chunk every block that a chunk of the layer above it covers. The two share the blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Merge {
    /// The chunk of the upper layer.
    pub from: ChunkKey,
    /// Whether the chunk also takes the upper one's mask. It needs none if no layer shows through the result.
    pub takes_mask: bool,
}

/// A question about one chunk of a file that has layers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerRead {
    /// The index of the chunk.
    pub index: u64,
    /// The layers in the request's chain, from the top.
    pub layers: Vec<ChunkLayer>,
    /// The layers below those. Only a query for [`LayerQuery::Bytes`] can have any.
    pub remote: Remote,
    /// The question.
    pub query: LayerQuery,
}

/// What a [`LayerRead`] asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayerQuery {
    /// At most [`MAX_IO_BYTES`] bytes. The payload ends where the data ends, and the rest is zeros. -> `Done`
    Bytes(Extent),
    /// The ranges that hold data. -> `Extents`
    Data,
    /// The ranges that one of the layers covers, with data or with a hole. -> `Extents`
    Covered,
    /// As `Bytes`, above layers that other bricks have. The reply also lists the covered blocks of the range.
    /// -> `Extents`
    CoveredBytes(Extent),
    /// As `Data`, without the blocks that this replica shares with another chunk. -> `Extents`
    Unshared(Added<5, ()>),
}

impl LayerQuery {
    /// The range whose bytes it asks for.
    pub fn bytes(self) -> Option<Extent> {
        match self {
            LayerQuery::Bytes(range) | LayerQuery::CoveredBytes(range) => Some(range),
            LayerQuery::Data | LayerQuery::Covered | LayerQuery::Unshared(_) => None,
        }
    }
}

/// The blocks in which a chunk hides the lower layers, even where it has a hole. Bit `b` of word `w` stands for block
/// `16 * w + b`. The last word is not 0.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mask(Vec<u16>);

impl Mask {
    /// The blocks of one word.
    pub const WORD_BLOCKS: u32 = u16::BITS;

    /// Adds the blocks in `bits` to word `number`.
    pub fn add_word(&mut self, number: u32, bits: u16) {
        if bits != 0 {
            self.0.resize(self.0.len().max(number as usize + 1), 0);
            self.0[number as usize] |= bits;
        }
    }

    /// Adds one block.
    pub fn insert(&mut self, block: u32) {
        self.add_word(block / Mask::WORD_BLOCKS, 1 << (block % Mask::WORD_BLOCKS));
    }

    /// The word with this number.
    pub fn word(&self, number: u32) -> u16 {
        self.0.get(number as usize).copied().unwrap_or(0)
    }

    /// The words that are not 0, with their numbers.
    pub fn words(&self) -> impl Iterator<Item = (u32, u16)> {
        (0..).zip(self.0.iter().copied()).filter(|(_, bits)| *bits != 0)
    }

    /// Whether it has a block.
    pub fn contains(&self, block: u32) -> bool {
        self.word(block / Mask::WORD_BLOCKS) & 1 << (block % Mask::WORD_BLOCKS) != 0
    }

    /// Whether all its blocks belong to a chunk of `len` bytes.
    pub fn fits(&self, len: u32) -> bool {
        let bits = u64::from(Mask::WORD_BLOCKS) * self.0.len() as u64;
        self.0.last().is_none_or(|last| {
            *last != 0 && bits - u64::from(last.leading_zeros()) <= len.div_ceil(BLOCK_BYTES).into()
        })
    }
}

impl FromIterator<u32> for Mask {
    fn from_iter<I: IntoIterator<Item = u32>>(blocks: I) -> Mask {
        let mut mask = Mask::default();
        blocks.into_iter().for_each(|block| mask.insert(block));
        mask
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_overlays_are_rejected() {
        let lengths = |offset, len, is_hole, payload| {
            let bytes = vec![0; payload];
            let parts = Overlay { offset, len, is_hole }.split(&bytes)?;
            Some([parts.before.len(), parts.data.len(), parts.after.len()])
        };
        assert_eq!(lengths(4100, 10, false, 14), Some([4, 10, 0]));
        assert_eq!(lengths(4100, 10, false, 4096), Some([4, 10, 4082]));
        assert_eq!(lengths(4100, 8188, true, 4), Some([4, 0, 0]));
        for (offset, len, is_hole, payload) in [
            (4100, 10, false, 13),
            (4100, 10, false, 4097),
            (4100, 8188, true, 5),
            (0, 0, true, 0),
            (MAX_CHUNK_BYTES, 1, true, 0),
            (4096, u32::MAX, true, 0),
        ] {
            assert_eq!(lengths(offset, len, is_hole, payload), None, "{offset}, {len}, {payload}");
        }
    }

    #[test]
    fn mask_fits_only_a_chunk_with_all_its_blocks() {
        let mask = Mask::from_iter([3, 33]);
        assert_eq!(mask.words().collect::<Vec<_>>(), [(0, 8), (2, 2)]);
        assert_eq!([2, 3, 33, 999].map(|block| mask.contains(block)), [false, true, true, false]);
        assert!(mask.fits(33 * BLOCK_BYTES + 1) && !mask.fits(33 * BLOCK_BYTES));
        assert!(Mask::default().fits(0) && !Mask(vec![0]).fits(MAX_CHUNK_BYTES));
    }
}
