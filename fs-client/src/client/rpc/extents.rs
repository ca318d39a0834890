//! Sets of bytes within a chunk. Each is a list of sorted, disjoint extents (`sets_equal_their_bitmaps`).

use std::ops::Range;

use wire::brick::Extent;

/// The extent of a range, unless that is empty.
pub(super) fn extent(bytes: Range<u32>) -> Option<Extent> {
    (!bytes.is_empty()).then(|| Extent { offset: bytes.start, len: bytes.end - bytes.start })
}

/// The bytes of a set that lie in a range.
pub(super) fn within(set: &[Extent], bytes: Range<u32>) -> Vec<Extent> {
    set.iter().filter_map(|part| extent(part.offset.max(bytes.start)..part.end().min(bytes.end))).collect()
}

/// The bytes of a set that are not in `removed`.
pub(crate) fn without(set: &[Extent], removed: &[Extent]) -> Vec<Extent> {
    let mut left = Vec::new();
    for part in set {
        let (mut at, first) = (part.offset, removed.partition_point(|gap| gap.end() <= part.offset));
        for gap in removed[first..].iter().take_while(|gap| gap.offset < part.end()) {
            left.extend(extent(at..gap.offset));
            at = gap.end();
        }
        left.extend(extent(at..part.end()));
    }
    left
}

/// The set of the bytes in any of these extents. No two of its extents are adjacent.
pub(super) fn union(mut extents: Vec<Extent>) -> Vec<Extent> {
    extents.sort_unstable_by_key(|part| part.offset);
    extents.dedup_by(|next, last| {
        let touches = next.offset <= last.end();
        if touches {
            last.len = last.end().max(next.end()) - last.offset;
        }
        touches
    });
    extents
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set_of(bits: u32) -> Vec<Extent> {
        union(
            (0..6).rev().filter(|bit| bits >> bit & 1 == 1).filter_map(|bit| extent(bit..bit + 1)).collect(),
        )
    }

    #[test]
    fn sets_equal_their_bitmaps() {
        assert_eq!(set_of(0b10_1110), [Extent { offset: 1, len: 3 }, Extent { offset: 5, len: 1 }]);
        for (a, b) in (0..64).flat_map(|a| (0..64).map(move |b| (a, b))) {
            assert_eq!(without(&set_of(a), &set_of(b)), set_of(a & !b));
            assert_eq!(union([set_of(a), set_of(b)].concat()), set_of(a | b));
            assert_eq!(within(&set_of(a), 2..5), set_of(a & 0b1_1100));
        }
    }
}
