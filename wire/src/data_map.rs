//! Where a file can have data, and which of it is lost. Reads, seeks, clones, jobs and `check` all decide that here
//! (`docs/internals/loss.md`).
//!
//! 1. A file needs only the chains of its chunks outside its [known holes](crate::meta::Attr::known_holes)
//!    (`a_file_needs_the_chains_of_its_chunks`).

use std::ops::Range;

use crate::id::ChainId;
use crate::layer::Placement;
use crate::map::ClusterMap;
use crate::ranges::Ranges;

/// The bytes of a range in which a file can have data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PossibleData(Vec<Range<u64>>);

impl PossibleData {
    /// All bytes of a range but the known holes.
    pub fn new(bytes: Range<u64>, known_holes: &Ranges) -> PossibleData {
        PossibleData(known_holes.gaps_in(bytes))
    }

    /// The ranges, in order.
    pub fn parts(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.0.iter().cloned()
    }

    /// Whether the whole range is a hole.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The chains that have these bytes of a layer. A chain can appear several times.
    pub fn chains<'a>(
        &'a self,
        map: &'a ClusterMap,
        layer: &'a Placement,
    ) -> impl Iterator<Item = ChainId> + 'a {
        self.parts().flat_map(|part| layer.chains(map, part))
    }

    /// The indexes of the chunks that lie in one of a layer's `lanes` chains, in order. Chunk `i` is in lane `i % lanes`.
    pub fn chunks_in_lane(&self, chunk_bytes: u32, lane: u64, lanes: u64) -> impl Iterator<Item = u64> + '_ {
        let chunk_bytes = u64::from(chunk_bytes.max(1));
        let mut unseen = 0;
        self.parts().flat_map(move |part| {
            let from = (part.start / chunk_bytes).max(unseen);
            unseen = part.end.div_ceil(chunk_bytes);
            let first = from + (lane + lanes - from % lanes) % lanes;
            (first..unseen).step_by(lanes as usize)
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_file_needs_the_chains_of_its_chunks(
            holes in proptest::collection::vec((0..200_u64, 1..60_u64), 0..6),
            bytes in (0..100_u64, 100..200_u64),
            lanes in 1..5_u64,
        ) {
            let holes: Ranges = holes.into_iter().map(|(start, len)| start..start + len).collect();
            let data = PossibleData::new(bytes.0..bytes.1, &holes);
            for lane in 0..lanes {
                let mut chunks = Vec::from_iter((bytes.0..bytes.1).filter(|at| !holes.overlaps(*at..at + 1)).map(|at| at / 10));
                chunks.dedup();
                chunks.retain(|index| index % lanes == lane);
                prop_assert_eq!(Vec::from_iter(data.chunks_in_lane(10, lane, lanes)), chunks);
            }
        }
    }
}
