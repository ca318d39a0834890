//! Reads scattered ranges with fewer requests. A hard disk reads a gap of 256 KiB in a fraction of the time of a seek.
//!
//! 1. The gaps that are read add at most twice the wanted bytes, so an SSD loses little (`close_ranges_share_a_request`).

use std::io;
use std::ops::Range;

use super::aligned::Aligned;
use super::{Disk, ReadPart};

/// The widest gap that is read.
const MAX_GAP_BYTES: u64 = 256 << 10;

/// A disk offset, and the range of the caller's buffer that the bytes there belong in.
pub type Piece = (u64, Range<usize>);

fn end_of(piece: &Piece) -> u64 {
    piece.0 + piece.1.len() as u64
}

/// Splits pieces in disk order into the groups that one request each reads. The narrowest gaps are closed first.
fn groups(pieces: &[Piece]) -> impl Iterator<Item = &[Piece]> {
    // Two blocks of a clone can have one position.
    let gap = |a: &Piece, b: &Piece| b.0.checked_sub(end_of(a)).filter(|gap| *gap <= MAX_GAP_BYTES);
    let mut gaps: Vec<(u64, u64)> =
        pieces.windows(2).filter_map(|two| Some((gap(&two[0], &two[1])?, two[1].0))).collect();
    gaps.sort_unstable();
    let mut budget: u64 = pieces.iter().map(|piece| 2 * piece.1.len() as u64).sum();
    let is_affordable =
        |(bytes, _): &(u64, u64)| budget.checked_sub(*bytes).map(|left| budget = left).is_some();
    let widest = gaps.into_iter().take_while(is_affordable).last();
    pieces.chunk_by(move |a, b| gap(a, b).is_some_and(|bytes| Some((bytes, b.0)) <= widest))
}

/// Fills the pieces of `into`, which must not overlap. Returns the bytes that the disk has read.
///
/// # Errors
/// See [`Disk::read`].
pub fn read(disk: &impl Disk, mut pieces: Vec<Piece>, into: &mut [u8]) -> io::Result<u64> {
    pieces.sort_unstable_by_key(|piece| piece.0);
    let mut single: Vec<&Piece> = Vec::new();
    let mut merged: Vec<(&[Piece], Aligned)> = Vec::new();
    for group in groups(&pieces) {
        match group {
            [first, .., last] => merged.push((group, Aligned::any((end_of(last) - first.0) as usize))),
            _ => single.extend(group),
        }
    }
    let mut parts: Vec<ReadPart<'_>> =
        merged.iter_mut().map(|(group, bytes)| (group[0].0, &mut bytes[..])).collect();
    single.sort_unstable_by_key(|piece| std::cmp::Reverse(piece.1.start));
    let mut rest = &mut *into;
    for (offset, range) in single {
        let (before, here) = std::mem::take(&mut rest)[..range.end].split_at_mut(range.start);
        parts.push((*offset, here));
        rest = before;
    }
    parts.sort_unstable_by_key(|part| part.0);
    let read_bytes = parts.iter().map(|(_, bytes)| bytes.len() as u64).sum();
    if !parts.is_empty() {
        disk.read(&mut parts)?;
    }
    for (group, bytes) in &merged {
        for (offset, range) in *group {
            into[range.clone()].copy_from_slice(&bytes[(offset - group[0].0) as usize..][..range.len()]);
        }
    }
    Ok(read_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::BLOCK;

    /// The number of requests for single blocks at these positions.
    fn requests(positions: impl IntoIterator<Item = u64>) -> usize {
        let piece = |(at, position): (usize, u64)| (position * BLOCK as u64, at * BLOCK..(at + 1) * BLOCK);
        groups(&Vec::from_iter(positions.into_iter().enumerate().map(piece))).count()
    }

    #[test]
    fn close_ranges_share_a_request() {
        assert_eq!(requests((0..256).filter(|block| block % 10 != 0)), 1);
        assert_eq!(requests((0..100).chain(165..265)), 2, "the gap is too wide");
        assert_eq!(requests((0..10).map(|block| block * 11)), 8, "only two gaps are affordable");
        assert_eq!(requests([7, 7]), 2);
    }
}
