//! The layout of an erasure-coded [layer](crate::layer): the arithmetic that maps its bytes to fragments
//! (`docs/internals/erasure-coding.md`).
//!
//! A *stripe* is k consecutive *pieces* of the layer and m pieces of parity. A *fragment* is the chunk that stores one
//! piece, after a header. This arithmetic is a disk format.
//!
//! 1. The padding of a layer is less than one block for each piece (`padding_is_below_a_block_a_piece`).
//! 2. Every byte of a layer lies in exactly one data fragment (`spans_cover_the_range`).

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::chunk::{BLOCK_BYTES, MAX_FILE_BYTES};
use crate::id::{GroupId, ParseIdError};

/// The most data pieces of a stripe.
pub const MAX_DATA: u8 = 16;
/// The most parity pieces of a stripe.
pub const MAX_PARITY: u8 = 4;
/// The most placement groups of one layer.
pub const MAX_GROUPS: usize = 8;
/// The largest piece, in bytes.
pub const MAX_PIECE_BYTES: u32 = 4 << 20;
/// The bytes of a fragment before its piece.
pub const HEADER_BYTES: u32 = BLOCK_BYTES;
/// A chunk size that has room for any fragment.
pub const FRAGMENT_CHUNK_BYTES: u32 = 2 * MAX_PIECE_BYTES;
/// A smaller layer stays replicated, because headers and padding would outweigh the saving.
pub const MIN_CODED_BYTES: u64 = 1 << 20;

/// An erasure code, written k+m. Any k of the k+m pieces of a stripe give the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Code {
    /// k, the number of data pieces.
    pub data: u8,
    /// m, the number of parity pieces.
    pub parity: u8,
}

impl Code {
    /// Whether k is 2 to [`MAX_DATA`], and m is 1 to [`MAX_PARITY`] and at most k.
    pub fn is_valid(self) -> bool {
        (2..=MAX_DATA).contains(&self.data) && (1..=MAX_PARITY.min(self.data)).contains(&self.parity)
    }

    /// k+m.
    pub fn width(self) -> usize {
        usize::from(self.data) + usize::from(self.parity)
    }

    /// The index of the chunk that is the fragment at one position of a stripe.
    pub fn chunk_of(self, stripe: u64, position: usize) -> u64 {
        stripe.saturating_mul(self.width() as u64).saturating_add(position as u64)
    }

    /// The stripe and the position of the fragment with this chunk index.
    pub fn fragment_of(self, index: u64) -> (u64, usize) {
        let width = self.width().max(1) as u64;
        (index / width, (index % width) as usize)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

/// The result need not be [valid](Code::is_valid).
impl FromStr for Code {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Code, ParseIdError> {
        let number = |digits: &str| digits.parse().ok().filter(|_| !digits.starts_with('+'));
        let parse = |(data, parity)| Some(Code { data: number(data)?, parity: number(parity)? });
        let error = || ParseIdError { text: text.to_owned(), what: "code such as 4+2" };
        text.split_once('+').and_then(parse).ok_or_else(error)
    }
}

/// Where the fragments of a coded layer are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CodedLayout {
    /// The code.
    pub code: Code,
    /// The size of the layer, in bytes. Zeros fill the last stripe.
    pub size: u64,
    /// The size of every piece: a multiple of the block size.
    pub piece_bytes: u32,
    /// The number of entries of `groups` that are in use.
    group_count: u8,
    groups: [GroupId; MAX_GROUPS],
}

/// A byte range of a coded layer that lies within one piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PieceSpan {
    /// The stripe.
    pub stripe: u64,
    /// The position of the piece in the stripe.
    pub position: usize,
    /// The offset in the piece, in bytes.
    pub offset: u32,
    /// The length in bytes, never 0.
    pub len: u32,
}

impl CodedLayout {
    /// The layout of `size` bytes. It takes the first groups, at most [`MAX_GROUPS`] and at most one for each stripe.
    /// `None` if the code is invalid, or there is no byte or no group.
    pub fn new(code: Code, size: u64, groups: &[GroupId]) -> Option<CodedLayout> {
        if !code.is_valid() || size == 0 {
            return None;
        }
        let stripes = size.div_ceil(u64::from(code.data) * u64::from(MAX_PIECE_BYTES));
        let piece_bytes = size.div_ceil(stripes * u64::from(code.data)).next_multiple_of(BLOCK_BYTES.into());
        let count = groups.len().min(stripes.min(MAX_GROUPS as u64) as usize);
        CodedLayout::from_parts(code, size, piece_bytes as u32, &groups[..count])
    }

    /// The layout with exactly these values, if it is valid.
    pub fn from_parts(code: Code, size: u64, piece_bytes: u32, groups: &[GroupId]) -> Option<CodedLayout> {
        let mut all = [GroupId(0); MAX_GROUPS];
        all.get_mut(..groups.len())?.copy_from_slice(groups);
        Some(CodedLayout { code, size, piece_bytes, group_count: groups.len() as u8, groups: all })
            .filter(CodedLayout::is_valid)
    }

    /// Whether all values are allowed. Layouts come from the disk and the network, so callers must check.
    pub fn is_valid(&self) -> bool {
        self.code.is_valid()
            && (1..=MAX_FILE_BYTES).contains(&self.size)
            && (1..=MAX_PIECE_BYTES).contains(&self.piece_bytes)
            && self.piece_bytes.is_multiple_of(BLOCK_BYTES)
            && (1..=MAX_GROUPS).contains(&usize::from(self.group_count))
    }

    /// The groups, which take the stripes in turn.
    pub fn groups(&self) -> &[GroupId] {
        &self.groups[..usize::from(self.group_count).min(MAX_GROUPS)]
    }

    /// The group that has a stripe.
    pub fn group_of(&self, stripe: u64) -> GroupId {
        self.groups[(stripe % self.groups().len().max(1) as u64) as usize]
    }

    /// The bytes of the layer in one stripe.
    pub fn stripe_bytes(&self) -> u64 {
        u64::from(self.code.data) * u64::from(self.piece_bytes)
    }

    /// The number of stripes.
    pub fn stripes(&self) -> u64 {
        self.size.div_ceil(self.stripe_bytes().max(1))
    }

    /// The number of fragments. They are the chunks with the indexes below it.
    pub fn chunks(&self) -> u64 {
        self.code.chunk_of(self.stripes(), 0)
    }

    /// The length of every fragment, in bytes. A fragment has no holes.
    pub fn fragment_bytes(&self) -> u32 {
        self.piece_bytes.saturating_add(HEADER_BYTES)
    }

    /// The bytes of all fragments.
    pub fn stored_bytes(&self) -> u64 {
        self.chunks().saturating_mul(self.fragment_bytes().into())
    }

    /// Splits a range of the layer at the edges of the pieces. It stops at the layer's size.
    pub fn spans(&self, bytes: Range<u64>) -> impl Iterator<Item = PieceSpan> + use<> {
        let (piece_bytes, data) = (u64::from(self.piece_bytes.max(1)), u64::from(self.code.data.max(1)));
        let (mut at, end) = (bytes.start, bytes.end.min(self.size));
        std::iter::from_fn(move || {
            let (piece, offset) = (at / piece_bytes, at % piece_bytes);
            let len = end.saturating_sub(at).min(piece_bytes - offset);
            at += len;
            let (stripe, position) = (piece / data, (piece % data) as usize);
            (len > 0).then_some(PieceSpan { stripe, position, offset: offset as u32, len: len as u32 })
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GROUPS: [GroupId; 3] = [GroupId(5), GroupId(9), GroupId(2)];

    #[test]
    fn layout_is_pinned() {
        let layout = CodedLayout::new("4+2".parse().unwrap(), (17 << 20) + 1, &GROUPS).unwrap();
        assert_eq!((layout.piece_bytes, layout.stripes(), layout.chunks()), (545 * 4096, 2, 12));
        assert_eq!((layout.groups(), layout.group_of(1)), (&GROUPS[..2], GroupId(9)));
        assert_eq!((layout.code.chunk_of(1, 4), layout.code.fragment_of(10)), (10, (1, 4)));
        let last = PieceSpan { stripe: 1, position: 3, offset: 537 * 4096, len: 1 };
        assert_eq!(layout.spans(17 << 20..u64::MAX).collect::<Vec<_>>(), [last]);
    }

    #[test]
    fn invalid_codes_and_layouts_are_rejected() {
        let is_valid = |text: &str| text.parse().is_ok_and(Code::is_valid);
        assert!(["2+1", "2+2", "8+3", "16+4"].into_iter().all(is_valid));
        assert!(
            !["", "4", "4+", "4++2", "4+2+1", "1+1", "2+3", "4+0", "8+5", "17+1", "300+1"]
                .into_iter()
                .any(is_valid)
        );
        let code = Code { data: 4, parity: 2 };
        assert_eq!([CodedLayout::new(code, 0, &GROUPS), CodedLayout::new(code, 1, &[])], [None; 2]);
        for piece_bytes in [0, 100, MAX_PIECE_BYTES + BLOCK_BYTES] {
            assert_eq!(CodedLayout::from_parts(code, 1, piece_bytes, &GROUPS), None);
        }
        assert_eq!(CodedLayout::from_parts(code, 1, BLOCK_BYTES, &[GroupId(1); MAX_GROUPS + 1]), None);
    }

    proptest! {
        #[test]
        fn padding_is_below_a_block_a_piece(data in 2..=MAX_DATA, size in 1..=MAX_FILE_BYTES, shift in 0..60u32) {
            let size = (size >> shift).max(1);
            let layout = CodedLayout::new(Code { data, parity: 1 }, size, &GROUPS).unwrap();
            let pieces = layout.stripes() * u64::from(data);
            prop_assert!(pieces * u64::from(layout.piece_bytes) - size < pieces * u64::from(BLOCK_BYTES));
        }

        #[test]
        fn spans_cover_the_range(data in 2..=MAX_DATA, size in 1..1u64 << 28, from in 0..1u64 << 28, len in 0..1u64 << 26) {
            let layout = CodedLayout::new(Code { data, parity: 2 }, size, &GROUPS).unwrap();
            let mut at = from;
            for PieceSpan { stripe, position, offset, len } in layout.spans(from..from + len) {
                prop_assert!(position < data.into() && offset + len <= layout.piece_bytes);
                let piece = stripe * layout.stripe_bytes() + position as u64 * u64::from(layout.piece_bytes);
                prop_assert_eq!(piece + u64::from(offset), at);
                at += u64::from(len);
            }
            prop_assert_eq!(at, (from + len).min(size).max(from));
        }
    }
}
