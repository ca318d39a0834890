//! Splits a read into the parts that memory has and the pieces to get from the bricks.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use wire::layout::Piece;

use crate::client::file::Inode;
use crate::client::readahead::part_of;
use crate::client::rpc::{PIECE_BYTES, Stack};

/// The longest read, in bytes.
const MAX_BYTES: u64 = 16 << 20;

/// The file as it was when a read was planned.
#[derive(Debug, Clone, Copy)]
pub(super) struct Moment {
    pub(super) size: u64,
    pub(super) version: u64,
    pub(super) truncations: u64,
    /// The bricks have all data, and no client is known to be writing. Data can be kept for later reads then.
    pub(super) is_settled: bool,
}

/// A piece that memory does not have.
#[derive(Debug, Clone, Copy)]
pub(super) struct MissingPiece {
    /// Its offset in the file.
    pub(super) at: u64,
    pub(super) piece: Piece,
    pub(super) file: Moment,
}

impl MissingPiece {
    pub(super) fn range(&self) -> Range<u64> {
        self.at..self.at + u64::from(self.piece.len)
    }

    /// Its bytes, out of the whole piece that was read ahead.
    pub(super) fn part_of(&self, whole: &Bytes) -> Bytes {
        part_of(whole, self.at / PIECE_BYTES * PIECE_BYTES, &self.range())
    }
}

pub(super) struct Plan {
    pub(super) range: Range<u64>,
    pub(super) file: Moment,
    pub(super) stack: Stack,
    pub(super) wanted: Vec<MissingPiece>,
    /// The data from memory, oldest first.
    overlay: Vec<(u64, Bytes)>,
}

impl Plan {
    pub(super) fn new(inode: &Inode, offset: u64, len: u64) -> Plan {
        let state = inode.state();
        let (stored, writeback, size) = (&state.stored, &state.writeback, state.size());
        let range = offset.min(size)..offset.saturating_add(len.min(MAX_BYTES)).min(size);
        let has_chunks = stored.inline.is_none() && stored.attr.layout.is_valid();
        let file = Moment {
            size,
            version: state.version,
            truncations: stored.versions.truncations,
            is_settled: has_chunks && !stored.others_write && writeback.has_sent(&writeback.barrier()),
        };
        let inline = stored.inline.iter().map(|inline| (range.start, part_of(inline, 0, &range)));
        let overlay: Vec<_> = inline.chain(writeback.overlay(&range)).collect();
        let pieces = |gap: Range<u64>| {
            let pieces = stored.attr.layout.pieces(gap.start, gap.end - gap.start, PIECE_BYTES as u32);
            pieces.map(move |piece| MissingPiece { at: gap.start + piece.at, piece, file })
        };
        let wanted = if has_chunks {
            gaps(&range, &overlay).into_iter().flat_map(pieces).collect()
        } else {
            Vec::new()
        };
        let stack = state.stack_with_holes(inode).for_program();
        Plan { range, file, stack, wanted, overlay }
    }

    /// Whether a piece may come from a lower layer. A truncation can uncover old bytes there, instead of shortening the
    /// piece.
    pub(super) fn inherits(&self) -> bool {
        self.wanted.first().is_some_and(|wanted| self.stack.inherits_from(wanted.at))
    }

    /// Lays the data from memory over the pieces. Zeros fill the rest.
    pub(super) fn assemble(&self, pieces: &[(u64, Bytes)]) -> Bytes {
        let len = (self.range.end - self.range.start) as usize;
        if let ([(_, bytes)], []) | ([], [(_, bytes)]) = (pieces, self.overlay.as_slice())
            && bytes.len() == len
        {
            return bytes.clone();
        }
        let mut out = BytesMut::zeroed(len);
        for (at, bytes) in pieces.iter().chain(&self.overlay) {
            out[(at - self.range.start) as usize..][..bytes.len()].copy_from_slice(bytes);
        }
        out.freeze()
    }
}

/// The ranges within `range` that no part covers.
fn gaps(range: &Range<u64>, parts: &[(u64, Bytes)]) -> Vec<Range<u64>> {
    let mut covered: Vec<(u64, u64)> =
        parts.iter().map(|(at, bytes)| (*at, at + bytes.len() as u64)).collect();
    covered.sort_unstable();
    let (mut gaps, mut at) = (Vec::new(), range.start);
    for (from, to) in covered.into_iter().chain([(range.end, range.end)]) {
        if from > at {
            gaps.push(at..from);
        }
        at = at.max(to);
    }
    gaps
}
