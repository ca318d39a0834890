//! A write of several separate blocks of one chunk. It costs one request and one version, like a single write.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::chunk::{BLOCK_BYTES, MAX_CHUNK_BYTES};
use crate::net::BULK_BYTES;

/// The whole blocks that a write replaces. Its payload has their bytes, in order.
///
/// No block is written in part, so the brick reads no old data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scatter {
    count: u8,
    /// The first `count` are the blocks' numbers in the chunk, in ascending order.
    numbers: [u16; Scatter::MAX_BLOCKS],
}

const _: () = assert!(Scatter::MAX_BLOCKS * (BLOCK_BYTES as usize) < BULK_BYTES);

impl Scatter {
    /// With one more block, the request would be a bulk transfer.
    pub const MAX_BLOCKS: usize = 15;

    /// This write with a further range of the chunk. `None` unless the range consists of whole blocks, follows the others
    /// and fits.
    pub fn with(mut self, offset: u32, len: u32) -> Option<Scatter> {
        let end = offset.checked_add(len).filter(|end| *end <= MAX_CHUNK_BYTES)?;
        let is_whole = len > 0 && offset.is_multiple_of(BLOCK_BYTES) && len.is_multiple_of(BLOCK_BYTES);
        if !is_whole || offset < self.span().end {
            return None;
        }
        for block in offset / BLOCK_BYTES..end / BLOCK_BYTES {
            *self.numbers.get_mut(usize::from(self.count))? = u16::try_from(block).ok()?;
            self.count += 1;
        }
        Some(self)
    }

    /// The offset of each block in the chunk.
    pub fn offsets(&self) -> impl Iterator<Item = u32> + use<> {
        self.numbers.into_iter().take(self.count.into()).map(|number| u32::from(number) * BLOCK_BYTES)
    }

    /// The bytes from the first block to the end of the last one.
    pub fn span(&self) -> Range<u32> {
        self.offsets().next().unwrap_or(0)..self.offsets().last().map_or(0, |last| last + BLOCK_BYTES)
    }

    /// The offset and the bytes of each block. `None` if the blocks or the payload are invalid.
    pub fn split<'a>(&self, payload: &'a [u8]) -> Option<impl Iterator<Item = (u32, &'a [u8])> + use<'a>> {
        let rebuilt =
            self.offsets().try_fold(Scatter::default(), |all, offset| all.with(offset, BLOCK_BYTES));
        let is_valid = rebuilt == Some(*self)
            && !payload.is_empty()
            && payload.len() == usize::from(self.count) * BLOCK_BYTES as usize;
        is_valid.then(|| self.offsets().zip(payload.chunks(BLOCK_BYTES as usize)))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const BLOCK: u32 = BLOCK_BYTES;

    #[test]
    fn only_later_whole_blocks_are_added() {
        let two = Scatter::default().with(4 * BLOCK, 2 * BLOCK).unwrap();
        let three = two.with(9 * BLOCK, BLOCK).unwrap();
        assert_eq!(Vec::from_iter(three.offsets()), [4 * BLOCK, 5 * BLOCK, 9 * BLOCK]);
        assert_eq!(three.span(), 4 * BLOCK..10 * BLOCK);
        assert!(two.with(6 * BLOCK, 13 * BLOCK).is_some());
        for (offset, len) in [
            (5 * BLOCK, BLOCK),
            (6 * BLOCK + 1, BLOCK),
            (6 * BLOCK, BLOCK - 1),
            (6 * BLOCK, 0),
            (6 * BLOCK, 14 * BLOCK),
            (MAX_CHUNK_BYTES, BLOCK),
            (u32::MAX - BLOCK + 1, BLOCK),
        ] {
            assert_eq!(two.with(offset, len), None, "{len} bytes at {offset}");
        }
    }

    #[test]
    fn invalid_scatters_are_rejected() {
        let is_valid = |count: u8, first: [u16; 2], blocks: usize| {
            let mut numbers = [0; Scatter::MAX_BLOCKS];
            numbers[..2].copy_from_slice(&first);
            Scatter { count, numbers }.split(&vec![0; blocks * BLOCK as usize]).is_some()
        };
        assert!(is_valid(2, [3, 7], 2));
        for (count, first, blocks) in [
            (2, [3, 7], 1),
            (2, [7, 3], 2),
            (2, [3, 3], 2),
            (2, [3, u16::MAX], 2),
            (0, [0, 0], 0),
            (16, [3, 7], 16),
        ] {
            assert!(!is_valid(count, first, blocks), "{count} of {first:?} with {blocks} blocks");
        }
    }
}
