//! The ranges of a file that `fallocate` has reserved.
//!
//! They count against the file's quotas from then on, so a quota never refuses a write to them. The bricks know nothing of
//! them.
//!
//! 1. The ranges are sorted, disjoint and whole blocks, and a reserved block stays so until it is released
//!    (`reservation_matches_a_set_of_blocks`).
//! 2. There are at most [`MAX_RESERVED_RANGES`]. Beyond that, the smallest gap is reserved too
//!    (`smallest_gap_is_closed_first`).

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::chunk::{BLOCK_BYTES, MAX_FILE_BYTES};
use crate::ranges::Ranges;

/// The most separate ranges of one file.
pub const MAX_RESERVED_RANGES: usize = 64;
const BLOCK: u64 = BLOCK_BYTES as u64;

/// The reserved ranges of one file.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Reservation(Ranges);

/// A change of a [`Reservation`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationChange {
    /// The first byte.
    pub start: u64,
    /// The byte after the last.
    pub end: u64,
    /// Whether the range is reserved, or released.
    pub reserves: bool,
}

impl Reservation {
    /// The number of reserved bytes.
    pub fn bytes(&self) -> u64 {
        self.0.bytes()
    }

    /// The number of reserved bytes in a range.
    pub fn bytes_in(&self, range: Range<u64>) -> u64 {
        self.parts_of(range).fold(0, |sum, part| sum.saturating_add(part.end - part.start))
    }

    /// The parts of a range that are reserved, in order.
    pub fn parts_of(&self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> + '_ {
        self.0.parts_of(range)
    }

    /// The parts of a range that are not reserved, in order.
    pub fn gaps_in(&self, range: Range<u64>) -> Vec<Range<u64>> {
        self.0.gaps_in(range)
    }

    /// Reserves every block that a range touches.
    pub fn reserve(&mut self, range: Range<u64>) {
        let range = range.start..range.end.min(MAX_FILE_BYTES);
        if !range.is_empty() {
            self.0.insert(range.start / BLOCK * BLOCK..range.end.next_multiple_of(BLOCK));
            self.limit_ranges();
        }
    }

    /// Releases the blocks that lie wholly in a range.
    pub fn release(&mut self, range: Range<u64>) {
        self.0.remove(range.start.min(MAX_FILE_BYTES).next_multiple_of(BLOCK)..range.end / BLOCK * BLOCK);
        self.limit_ranges();
    }

    fn limit_ranges(&mut self) {
        if self.0.len() > MAX_RESERVED_RANGES {
            self.0.close_shortest_gap();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuzz::Random;

    #[test]
    fn reservation_matches_a_set_of_blocks() {
        let (mut reservation, mut blocks) = (Reservation::default(), [false; 64]);
        for step in Random(7).bytes(3 * 2000).chunks(3) {
            // Quarters of blocks.
            let (start, end) = (u64::from(step[0]) * BLOCK / 4, u64::from(step[1]) * BLOCK / 4);
            let reserves = step[2] % 2 == 0;
            if reserves {
                reservation.reserve(start..end)
            } else {
                reservation.release(start..end)
            }
            for (from, is_reserved) in (0..).step_by(BLOCK as usize).zip(&mut blocks) {
                let to = from + BLOCK;
                if reserves {
                    *is_reserved |= start.max(from) < end.min(to);
                } else {
                    *is_reserved &= !(start <= from && to <= end);
                }
                assert_eq!(reservation.gaps_in(from..to).is_empty(), *is_reserved);
            }
            assert_eq!(
                reservation.bytes(),
                blocks.iter().filter(|is_reserved| **is_reserved).count() as u64 * BLOCK
            );
        }
    }

    #[test]
    fn smallest_gap_is_closed_first() {
        let mut reservation = Reservation::default();
        for nth in 0..MAX_RESERVED_RANGES as u64 {
            reservation.reserve(nth * 10 * BLOCK..nth * 10 * BLOCK + 1);
        }
        reservation.reserve(2 * BLOCK..3 * BLOCK);
        assert_eq!(
            (reservation.0.len(), reservation.0.iter().next()),
            (MAX_RESERVED_RANGES, Some(0..3 * BLOCK))
        );
        reservation.reserve(u64::MAX - 1..u64::MAX);
        reservation.release(0..u64::MAX);
        assert_eq!(reservation, Reservation::default());
    }
}
