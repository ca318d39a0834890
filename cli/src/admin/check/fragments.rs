//! The check of coded layers: each fragment is on the chain of its position, is whole, and none is absent.
//!
//! 1. A fragment on a chain that is down or lost is not reported, because a rebuild restores it
//!    (`only_serving_chains_lack_fragments`).
//! 2. The copy of a conversion that has not succeeded has no allocated bytes. Nothing reads it, so it may lack anything
//!    (the same test).

use std::collections::BTreeMap;

use wire::brick::ChunkSummary;
use wire::chunk::ChunkKey;
use wire::coded::CodedLayout;
use wire::id::{BrickId, ChainId, Ino};
use wire::map::{Chain, ClusterMap};
use wire::meta::InodeSummary;

use super::findings::{Findings, Problem};
use crate::term::show::counted;

/// The chain of a chunk of a coded layer.
pub(super) fn chain_of(map: &ClusterMap, layout: &CodedLayout, index: u64) -> Option<ChainId> {
    let (stripe, position) = layout.code.fragment_of(index);
    map.group(layout.group_of(stripe))?.chains.get(position).copied().filter(|_| index < layout.chunks())
}

/// Whether a rebuild is filling a chain, or has removed it. Its chunks are not checked.
pub(super) fn is_in_transit(map: &ClusterMap, layout: &CodedLayout, chain: ChainId) -> bool {
    let mut groups = layout.groups().iter().filter_map(|id| map.group(*id));
    map.is_lost(chain) || groups.any(|group| group.rebuilds.values().any(|new| *new == chain))
}

/// The whole fragments that the head of each chain has listed, for the layers whose listing has not ended.
#[derive(Default)]
pub(super) struct Seen(BTreeMap<Ino, BTreeMap<ChainId, u64>>);

impl Seen {
    /// Counts a chunk of a coded layer.
    pub(super) fn add(
        &mut self,
        map: &ClusterMap,
        layout: &CodedLayout,
        key: ChunkKey,
        copies: &[(BrickId, ChunkSummary)],
    ) {
        let Some(chain) = chain_of(map, layout, key.index).and_then(|id| map.chains.get(&id)) else { return };
        let is_whole = |(brick, copy): &(BrickId, ChunkSummary)| {
            Some(*brick) == chain.head()
                && copy.len == layout.fragment_bytes()
                && copy.allocated_bytes >= copy.len
        };
        *self.0.entry(key.ino).or_default().entry(chain.id).or_default() +=
            u64::from(copies.iter().any(is_whole));
    }

    /// Reports the fragments that a file lacks. All its chunks must have been added.
    pub(super) fn finish(&mut self, map: &ClusterMap, file: &InodeSummary, findings: &mut Findings) {
        let seen = self.0.remove(&file.ino).unwrap_or_default();
        let is_in_use = file.allocated_bytes > 0 && !file.open_for_write && !file.truncating;
        let Some(layout) = file.coded.filter(|_| is_in_use) else { return };
        let mut expected = BTreeMap::<ChainId, u64>::new();
        for (first, id) in (0..).zip(layout.groups()) {
            let Some(group) = map.group(*id) else {
                findings.add_problem(
                    file.ino,
                    format!("misplaced: the group {id} of file {} does not exist", file.ino),
                );
                continue;
            };
            let stripes = layout.stripes().saturating_sub(first).div_ceil(layout.groups().len() as u64);
            group.chains.iter().for_each(|chain| *expected.entry(*chain).or_default() += stripes);
        }
        for (chain, count) in expected {
            let head = map.chains.get(&chain).and_then(Chain::head).filter(|head| map.is_alive(*head));
            let absent = count.saturating_sub(seen.get(&chain).copied().unwrap_or(0));
            if let Some(head) = head.filter(|_| absent > 0) {
                let absent = counted(absent, "fragment", "fragments");
                let what =
                    format!("incomplete: chain {chain} on brick {head} lacks {absent} of file {}", file.ino);
                findings.lacking.insert(Problem { what: what.clone(), file: Some(file.ino) });
                findings.add_problem(file.ino, what);
                findings.incomplete.insert(chain);
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::coded::MAX_PIECE_BYTES;
    use wire::version::Since;

    use super::super::tests::{chunk, file};
    use super::*;
    use health::testing::{CODE, FRAGMENTS, GROUP, map_without};

    /// Two stripes.
    fn layout() -> CodedLayout {
        CodedLayout::new(CODE, 4 * u64::from(MAX_PIECE_BYTES), &[GROUP]).unwrap()
    }

    #[test]
    fn only_serving_chains_lack_fragments() {
        let (layout, whole) = (layout(), layout().fragment_bytes());
        let incomplete = |down: &[u32], lengths: [u32; 6], open_for_write| {
            let (map, mut seen, mut findings) = (map_without(down), Seen::default(), Findings::default());
            for (index, len) in (0..).zip(lengths).filter(|(_, len)| *len > 0) {
                let copies =
                    [(BrickId(index as u32 % 3), ChunkSummary { allocated_bytes: len, ..chunk(2, 1, len) })];
                seen.add(&map, &layout, ChunkKey { ino: Ino(2), index }, &copies);
            }
            seen.finish(
                &map,
                &InodeSummary { coded: Since(Some(layout)), open_for_write, ..file(2) },
                &mut findings,
            );
            assert_eq!(findings.can_repair(), !findings.problems.is_empty());
            Vec::from_iter(findings.incomplete)
        };
        assert!(incomplete(&[], [whole; 6], false).is_empty());
        let damaged = [whole, whole, 4096, whole, 0, whole];
        assert_eq!(incomplete(&[], damaged, false), FRAGMENTS[1..]);
        assert_eq!(incomplete(&[2], damaged, false), [FRAGMENTS[1]]);
        assert!(incomplete(&[], damaged, true).is_empty(), "a conversion is writing it");
        let abandoned = InodeSummary { coded: Since(Some(layout)), allocated_bytes: 0, ..file(2) };
        let mut findings = Findings::default();
        Seen::default().finish(&map_without(&[]), &abandoned, &mut findings);
        assert!(findings.problems.is_empty());
    }
}
