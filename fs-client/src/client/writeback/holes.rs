//! What the unflushed writes of a file do to its [known holes](wire::meta::Attr::known_holes).
//!
//! 1. A write counts from the moment at which it is cached, until nothing is unflushed. No failure or replay can therefore
//!    leave data in a known hole (`written_hole_on_a_lost_chain_fails`).

use std::ops::Range;

use wire::meta::MAX_FLUSHED_RANGES;
use wire::ranges::{HoleChanges, Ranges};

/// The ranges that a file's writes and hole punches have changed.
#[derive(Debug, Default)]
pub(crate) struct HoleLog {
    /// It includes every written byte, and may include others.
    touched: Ranges,
    /// The committed hole punches under the present grant.
    punched: Ranges,
}

impl HoleLog {
    /// Records bytes that may get data.
    pub(crate) fn touch(&mut self, bytes: Range<u64>) {
        self.touched.insert(bytes);
        // The complement has one more range.
        if self.touched.len() >= MAX_FLUSHED_RANGES {
            self.touched.close_shortest_gap();
        }
    }

    pub(super) fn add_punched(&mut self, holes: &Ranges) {
        self.punched.extend(holes.iter());
        self.punched.keep_longest(MAX_FLUSHED_RANGES);
    }

    /// Forgets the hole punches at a new grant, because another client may have filled the holes.
    pub(crate) fn forget_punched(&mut self) {
        self.punched = Ranges::default();
    }

    /// What a flush reports.
    pub(crate) fn changes(&self) -> HoleChanges {
        HoleChanges { untouched: self.touched.complement(0..u64::MAX), punched: self.punched.clone() }
    }

    /// The parts of some holes that no write has touched.
    pub(crate) fn untouched(&self, holes: &Ranges) -> Ranges {
        holes.iter().flat_map(|hole| self.touched.gaps_in(hole)).collect()
    }
}
