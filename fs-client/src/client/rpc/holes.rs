//! Finds the [holes](Holes) of a coded layer, whose fragments have zeros there.
//!
//! 1. A write over such a hole adds to the file's usage, and a write over data does not (`coded_file_keeps_its_holes`).
//! 2. If the namespace does not know the holes exactly, only a query that asks for it reads the layer. Any other takes
//!    the blocks in doubt for data.

use std::ops::Range;

use wire::brick::Extent;
use wire::chunk::{BLOCK_BYTES, MAX_IO_BYTES};
use wire::layer::Holes;

use super::extents::union;
use super::{Rpc, Stack};
use crate::error::Error;

impl Stack {
    /// The same layers, of which the lowest has these holes.
    pub(crate) fn with_holes(self, holes: Holes) -> Stack {
        Stack { holes, ..self }
    }

    /// The same layers for queries that find all holes in the blocks of these bytes (rule 2).
    pub(crate) fn probing(self, bytes: Range<u64>) -> Stack {
        let block = u64::from(BLOCK_BYTES);
        Stack { probed: bytes.start / block * block..bytes.end.div_ceil(block).saturating_mul(block), ..self }
    }
}

impl Rpc {
    /// The holes of the coded layer in a chunk. The result for a block that a higher layer covers means nothing.
    pub(super) async fn coded_holes(&self, stack: &Stack, index: u64) -> Result<Vec<Extent>, Error> {
        let start = stack.start_of(index);
        let mut asked = start..start.saturating_add(stack.layout.chunk_bytes.into());
        if !stack.holes.is_exact {
            asked = asked.start.max(stack.probed.start)..asked.end.min(stack.probed.end);
        }
        let mut holes = Vec::new();
        for range in stack.holes.ranges.parts_of(asked) {
            for piece in stack.layout.pieces(range.start, range.end - range.start, MAX_IO_BYTES) {
                if stack.holes.is_exact {
                    holes.push(Extent { offset: piece.offset, len: piece.len });
                    continue;
                }
                let bytes = Box::pin(self.read_piece(stack, piece)).await?;
                let mut blocks = bytes.chunks(BLOCK_BYTES as usize);
                for offset in (piece.offset..piece.offset + piece.len).step_by(BLOCK_BYTES as usize) {
                    if blocks.next().unwrap_or_default().iter().all(|byte| *byte == 0) {
                        holes.push(Extent { offset, len: BLOCK_BYTES });
                    }
                }
            }
        }
        Ok(union(holes))
    }
}
