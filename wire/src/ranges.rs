//! Sets of bytes of a file.
//!
//! 1. The ranges of a set are sorted, and no two of them touch (`set_equals_its_bitmap`).

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::chunk::BLOCK_BYTES;

/// A set of bytes. Each range is stored as its start and its end.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Ranges(Vec<(u64, u64)>);

impl Ranges {
    /// Whether the set has no byte.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of its ranges.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// The number of its bytes.
    pub fn bytes(&self) -> u64 {
        self.iter().fold(0, |sum, part| sum.saturating_add(part.end - part.start))
    }

    /// Its ranges, in order.
    pub fn iter(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.parts_of(0..u64::MAX)
    }

    /// The parts of a range that are in the set, in order.
    pub fn parts_of(&self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> + '_ {
        let first = self.0.partition_point(|(_, end)| *end <= range.start);
        let overlapping = self.0[first..].iter().take_while(move |(start, _)| *start < range.end);
        let within = move |&(start, end): &(u64, u64)| start.max(range.start)..end.min(range.end);
        overlapping.map(within).filter(|part| !part.is_empty())
    }

    /// The parts of a range that are not in the set, in order.
    pub fn gaps_in(&self, range: Range<u64>) -> Vec<Range<u64>> {
        let mut gaps = Vec::new();
        let mut at = range.start;
        for part in self.parts_of(range.clone()).chain(std::iter::once(range.end..range.end)) {
            gaps.extend((at < part.start).then_some(at..part.start));
            at = part.end;
        }
        gaps
    }

    /// Whether the set has any byte of a range.
    pub fn overlaps(&self, range: Range<u64>) -> bool {
        self.parts_of(range).next().is_some()
    }

    /// The bytes of the set that lie in a range.
    pub fn within(&self, range: Range<u64>) -> Ranges {
        Ranges(self.parts_of(range).map(|part| (part.start, part.end)).collect())
    }

    /// The whole blocks that have a byte of the set.
    pub fn touched_blocks(&self) -> Ranges {
        let block = u64::from(BLOCK_BYTES);
        self.iter()
            .map(|part| part.start / block * block..part.end.div_ceil(block).saturating_mul(block))
            .collect()
    }

    /// The bytes of a range that are not in the set.
    pub fn complement(&self, range: Range<u64>) -> Ranges {
        self.gaps_in(range).into_iter().collect()
    }

    /// Adds the bytes of a range.
    pub fn insert(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let first = self.0.partition_point(|(_, end)| *end < range.start);
        let count = self.0[first..].partition_point(|(start, _)| *start <= range.end);
        let touched = &self.0[first..first + count];
        let start = touched.first().map_or(range.start, |(start, _)| range.start.min(*start));
        let end = touched.last().map_or(range.end, |(_, end)| range.end.max(*end));
        self.0.splice(first..first + count, [(start, end)]);
    }

    /// Removes the bytes of a range.
    pub fn remove(&mut self, range: Range<u64>) {
        if self.overlaps(range.clone()) {
            let kept = self.parts_of(0..range.start).chain(self.parts_of(range.end..u64::MAX));
            self.0 = kept.map(|part| (part.start, part.end)).collect();
        }
    }

    /// Removes the shortest ranges until `most` are left. Among equal ones the last goes first.
    pub fn keep_longest(&mut self, most: usize) {
        if self.0.len() > most {
            self.0.sort_by_key(|(start, end)| std::cmp::Reverse(end.saturating_sub(*start)));
            self.0.truncate(most);
            self.0.sort_unstable();
        }
    }

    /// Adds the bytes of the first among the shortest gaps between two ranges.
    pub fn close_shortest_gap(&mut self) {
        let gap_before = |at: &usize| self.0[*at].0.saturating_sub(self.0[at - 1].1);
        if let Some(at) = (1..self.0.len()).min_by_key(gap_before) {
            self.0[at - 1].1 = self.0.remove(at).1;
        }
    }
}

/// What the writes of one client have done to the [known holes](crate::meta::Attr::known_holes) of a file. The default
/// leaves none of them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HoleChanges {
    /// Bytes that no unflushed write has touched, whatever its outcome was.
    pub untouched: Ranges,
    /// Bytes that the bricks have durably made a hole.
    pub punched: Ranges,
}

impl HoleChanges {
    /// The holes of a file after these writes, which have extended it by the bytes of `growth`.
    pub fn applied_to(&self, holes: &Ranges, growth: Range<u64>) -> Ranges {
        let candidates = holes.iter().chain(self.punched.parts_of(0..growth.end)).chain([growth]);
        candidates.flat_map(|hole| self.untouched.parts_of(hole)).collect()
    }
}

impl Extend<Range<u64>> for Ranges {
    fn extend<I: IntoIterator<Item = Range<u64>>>(&mut self, ranges: I) {
        ranges.into_iter().for_each(|range| self.insert(range));
    }
}

impl FromIterator<Range<u64>> for Ranges {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(ranges: I) -> Ranges {
        let mut set = Ranges::default();
        set.extend(ranges);
        set
    }
}

impl From<Range<u64>> for Ranges {
    fn from(range: Range<u64>) -> Ranges {
        std::iter::once(range).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuzz::Random;

    #[test]
    fn set_equals_its_bitmap() {
        let mut set = Ranges::default();
        let mut bitmap = [false; 256];
        for step in Random(3).bytes(3 * 2000).chunks(3) {
            let start = usize::from(step[0]);
            let end = (start + usize::from(step[1] % 16)).min(bitmap.len());
            let range = start as u64..end as u64;
            assert_eq!(set.overlaps(range.clone()), bitmap[start..end].contains(&true));
            assert_eq!(set.gaps_in(range.clone()).is_empty(), !bitmap[start..end].contains(&false));
            let adds = step[2] % 2 == 0;
            if adds {
                set.insert(range);
            } else {
                set.remove(range);
            }
            bitmap[start..end].fill(adds);
            let expected: Vec<u64> =
                (0..).zip(bitmap).filter(|(_, is_set)| *is_set).map(|(at, _)| at).collect();
            assert_eq!(set.iter().flatten().collect::<Vec<_>>(), expected);
            assert!(set.0.windows(2).all(|pair| pair[0].1 < pair[1].0), "{set:?}");
        }
    }

    #[test]
    fn shortest_ranges_are_dropped_first() {
        let mut set = Ranges::from_iter([0..2, 10..11, 20..25, 30..32]);
        set.keep_longest(2);
        assert_eq!(set, Ranges::from_iter([0..2, 20..25]));
    }
}
