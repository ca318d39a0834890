//! Finds the layers whose data may be unreadable, from the map and the listings of the bricks. It does no I/O.
//! [`super::unreadable`] then decides which files show such data.
//!
//! 1. A block of a coded layer is unreadable only if more than m fragments lack its position
//!    (`coded_block_is_lost_beyond_the_parity`).
//! 2. Known data that a serving chain lacks is absent (`known_data_without_a_chunk_is_absent`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use wire::brick::ChunkSummary;
use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::coded::{CodedLayout, HEADER_BYTES};
use wire::id::{BrickId, ChainId, Ino};
use wire::layer::{Layer, Placement};
use wire::layout::FileLayout;
use wire::map::ClusterMap;
use wire::meta::InodeSummary;
use wire::ranges::Ranges;

use super::fragments;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Why reads of a file fail, from the most lasting cause on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    /// Its chain is lost, or too many fragments are.
    GivenUp,
    /// Its chain has continued from a replica that had missed its writes.
    Outdated,
    /// The bricks have freed it, as after a rollback of the namespace.
    Absent,
    /// No copy of a block matches its checksum.
    Corrupt,
    /// Bricks that have it are down.
    Unavailable,
}

impl Cause {
    /// The word in JSON.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Cause::GivenUp => "given_up",
            Cause::Outdated => "outdated",
            Cause::Absent => "absent",
            Cause::Corrupt => "corrupt",
            Cause::Unavailable => "unavailable",
        }
    }
}

/// What the listings show of a layer that may have unreadable data.
#[derive(Debug, Clone)]
pub(super) struct Suspect {
    pub(super) summary: InodeSummary,
    /// The known data of a replicated layer that no listing has.
    pub(super) absent: Ranges,
    /// The indexes of a coded layer's fragments that are whole.
    whole: Ranges,
}

impl Suspect {
    /// Whether reads of it would fail if it had no chunks. Otherwise they would give zeros.
    pub(super) fn is_judged(&self, map: &ClusterMap) -> bool {
        let chains = self.summary.layer().placement.chains(map, 0..self.summary.size);
        !self.absent.is_empty()
            || self.summary.coded.is_some()
            || chains.iter().any(|chain| map.is_lost(*chain))
    }
}

/// The state of the search.
#[derive(Debug, Default)]
pub(super) struct Damage {
    /// The layers on these chains are collected too.
    pub(super) watched_chains: BTreeSet<ChainId>,
    /// The unreadable bytes of each chunk that has corrupt blocks.
    pub(super) corrupt: BTreeMap<ChunkKey, Ranges>,
    /// The fragments that exist in part, with the bytes that they have.
    pub(super) partial: BTreeMap<ChunkKey, Ranges>,
    /// For each layer whose listing has not ended, its bytes, or the indexes of its whole fragments.
    listed: BTreeMap<Ino, Ranges>,
    /// The result, by data number.
    pub(super) suspects: BTreeMap<Ino, Suspect>,
}

impl Damage {
    /// Notes the copies of a chunk of this layer.
    pub(super) fn add(&mut self, map: &ClusterMap, file: &InodeSummary, copies: &[(BrickId, ChunkSummary)]) {
        let Some(key) = copies.first().map(|(_, copy)| copy.key) else { return };
        let chain = match &*file.coded {
            Some(layout) => fragments::chain_of(map, layout, key.index),
            None => file.layout.chain(map, key.index),
        };
        let head = chain.and_then(|chain| map.chains.get(&chain)?.head());
        let Some((_, copy)) = copies.iter().find(|(brick, _)| Some(*brick) == head) else { return };
        let listed = self.listed.entry(key.ino).or_default();
        match &*file.coded {
            Some(layout) if copy.len.min(copy.allocated_bytes) >= layout.fragment_bytes() => {
                listed.insert(key.index..key.index + 1);
            }
            Some(_) => drop(self.partial.insert(key, Ranges::default())),
            None => {
                let start = key.index.saturating_mul(file.layout.chunk_bytes.into());
                listed.insert(start..start.saturating_add(copy.len.into()));
            }
        }
    }

    /// Judges a layer. All its chunks must have been added.
    pub(super) fn finish(&mut self, map: &ClusterMap, file: &InodeSummary, is_corrupt: bool) {
        let listed = self.listed.remove(&file.ino).unwrap_or_default();
        let mut suspect =
            Suspect { summary: file.clone(), absent: Ranges::default(), whole: Ranges::default() };
        match *file.coded {
            Some(_) => suspect.whole = listed,
            None => suspect.absent = file.data.iter().flat_map(|known| listed.gaps_in(known)).collect(),
        }
        let layer = file.layer();
        let is_suspect = is_corrupt
            || !suspect.absent.is_empty()
            || map.has_outdated(&layer, file.size)
            || self.is_watched(map, &layer, file.size)
            || self.unreadable(map, &suspect, file.size, Cause::Unavailable).next().is_some();
        if is_suspect {
            self.suspects.insert(file.ino, suspect);
        }
    }

    /// Whether a layer has bytes that no brick can bring back.
    pub(super) fn is_lost(&self, map: &ClusterMap, data: Ino) -> bool {
        let is_lost = |suspect: &Suspect| {
            self.unreadable(map, suspect, suspect.summary.size, Cause::Absent).next().is_some()
        };
        self.suspects.get(&data).is_some_and(is_lost)
    }

    /// Whether the first bytes of a layer are on a watched chain.
    pub(super) fn is_watched(&self, map: &ClusterMap, layer: &Layer, bytes: u64) -> bool {
        let chains = || layer.placement.chains(map, 0..bytes);
        !self.watched_chains.is_empty() && chains().iter().any(|chain| self.watched_chains.contains(chain))
    }

    /// The bytes of a layer before `end` that cannot be read for this cause or a more lasting one. Each range lies within
    /// one chunk of a replicated layer.
    pub(super) fn unreadable<'a>(
        &'a self,
        map: &'a ClusterMap,
        suspect: &'a Suspect,
        end: u64,
        cause: Cause,
    ) -> Box<dyn Iterator<Item = Range<u64>> + 'a> {
        let view = View { damage: self, map, suspect, cause };
        let ranges: Box<dyn Iterator<Item = Range<u64>>> = match suspect.summary.layer().placement {
            Placement::Replicated(layout) => Box::new(view.in_chunks(layout, end)),
            Placement::Coded(layout) => {
                let stripes = end.min(layout.size).div_ceil(layout.stripe_bytes().max(1));
                let ranges = (0..stripes).flat_map(move |stripe| view.in_stripe(&layout, stripe));
                Box::new(ranges.map(move |range| range.start..range.end.min(layout.size)))
            }
        };
        Box::new(ranges.map(move |range| range.start..range.end.min(end)).filter(|range| !range.is_empty()))
    }
}

/// One layer, with the causes up to one.
#[derive(Clone, Copy)]
struct View<'a> {
    damage: &'a Damage,
    map: &'a ClusterMap,
    suspect: &'a Suspect,
    cause: Cause,
}

impl<'a> View<'a> {
    fn fails(&self, chain: ChainId) -> bool {
        self.map.is_lost(chain) || (self.cause >= Cause::Unavailable && !self.map.is_served(chain))
    }

    fn key(&self, index: u64) -> ChunkKey {
        ChunkKey { ino: self.suspect.summary.ino, index }
    }

    fn in_chunks(self, layout: FileLayout, end: u64) -> impl Iterator<Item = Range<u64>> + 'a {
        let chunk_bytes = u64::from(layout.chunk_bytes.max(1));
        let has_failed_chain = layout.chains_of(self.map, 0..end).any(|chain| self.fails(chain));
        let chunks = if has_failed_chain { end.div_ceil(chunk_bytes) } else { 0 };
        let failed = (0..chunks)
            .filter(move |index| layout.chain(self.map, *index).is_some_and(|chain| self.fails(chain)))
            .map(move |index| index * chunk_bytes..(index + 1) * chunk_bytes);
        let corrupt = self.damage.corrupt.range(self.key(0)..=self.key(u64::MAX));
        let corrupt = corrupt.filter(move |_| self.cause >= Cause::Corrupt).flat_map(move |(key, bytes)| {
            let start = key.index * chunk_bytes;
            bytes.iter().map(move |range| start + range.start..start + range.end)
        });
        corrupt.chain(failed)
    }

    /// The bytes that a fragment cannot supply.
    fn lacks(&self, layout: &CodedLayout, index: u64) -> Ranges {
        let all = 0..u64::from(layout.fragment_bytes());
        let mut lacks = match fragments::chain_of(self.map, layout, index) {
            Some(chain) if self.fails(chain) => all.into(),
            Some(chain) if !self.map.is_served(chain) || self.suspect.whole.overlaps(index..index + 1) => {
                Ranges::default()
            }
            _ => match self.damage.partial.get(&self.key(index)) {
                Some(present) => present.gaps_in(all).into_iter().collect(),
                None => all.into(),
            },
        };
        let corrupt = self.damage.corrupt.get(&self.key(index)).filter(|_| self.cause >= Cause::Corrupt);
        lacks.extend(corrupt.iter().flat_map(|bytes| bytes.iter()));
        lacks
    }

    /// Rule 1.
    fn in_stripe(&self, layout: &CodedLayout, stripe: u64) -> Vec<Range<u64>> {
        let code = layout.code;
        let lacks: Vec<Ranges> =
            (0..code.width()).map(|position| self.lacks(layout, code.chunk_of(stripe, position))).collect();
        let parity = usize::from(code.parity);
        if lacks.iter().filter(|bytes| !bytes.is_empty()).count() <= parity {
            return Vec::new();
        }
        let mut unreadable = Ranges::default();
        for offset in (0..u64::from(layout.piece_bytes)).step_by(BLOCK as usize) {
            let block = u64::from(HEADER_BYTES) + offset..u64::from(HEADER_BYTES) + offset + BLOCK;
            let positions = (0..).zip(&lacks).filter(|(_, bytes)| bytes.overlaps(block.clone()));
            let positions: Vec<u64> = positions.map(|(position, _)| position).collect();
            for position in positions.iter().filter(|at| positions.len() > parity && **at < code.data.into())
            {
                let start =
                    stripe * layout.stripe_bytes() + position * u64::from(layout.piece_bytes) + offset;
                unreadable.insert(start..start + BLOCK);
            }
        }
        unreadable.iter().collect()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::version::Since;

    use super::super::tests::{chunk, file};
    use super::*;
    use health::testing::{CODE, FRAGMENTS, GROUP, SINGLE, map_without};

    #[test]
    fn coded_block_is_lost_beyond_the_parity() {
        let layout = CodedLayout::new(CODE, 8 * BLOCK, &[GROUP]).unwrap();
        let coded = InodeSummary { coded: Since(Some(layout)), size: layout.size, ..file(2) };
        let unreadable = |map: &ClusterMap, cause| {
            let mut damage = Damage::default();
            // The second block of the second piece.
            damage.corrupt.insert(ChunkKey { ino: Ino(2), index: 1 }, (2 * BLOCK..3 * BLOCK).into());
            for index in 0..3 {
                let len = layout.fragment_bytes();
                let copy = ChunkSummary {
                    key: ChunkKey { ino: Ino(2), index },
                    allocated_bytes: len,
                    ..chunk(2, 1, len)
                };
                damage.add(map, &coded, &[(BrickId(index as u32), copy)]);
            }
            damage.finish(map, &coded, true);
            let found =
                damage.suspects.values().flat_map(|suspect| damage.unreadable(map, suspect, u64::MAX, cause));
            found.map(|range| range.start / BLOCK).collect::<Vec<_>>()
        };
        assert!(unreadable(&map_without(&[]), Cause::Unavailable).is_empty());
        let mut map = map_without(&[0]);
        assert_eq!(unreadable(&map, Cause::Unavailable), [1, 5]);
        assert!(unreadable(&map, Cause::Corrupt).is_empty(), "the brick can return");
        map.chains.get_mut(&FRAGMENTS[0]).unwrap().members.clear();
        assert_eq!(unreadable(&map, Cause::Corrupt), [1, 5]);
        assert!(unreadable(&map, Cause::GivenUp).is_empty());
    }

    #[test]
    fn known_data_without_a_chunk_is_absent() {
        let mut map = map_without(&[]);
        let suspect = |map: &ClusterMap, len| {
            let mut damage = Damage::default();
            let file = InodeSummary { data: Ranges::from(0..100).into(), ..file(2) };
            damage.add(map, &file, &[(BrickId(3), chunk(2, 1, len))]);
            damage.finish(map, &file, false);
            damage.suspects.remove(&Ino(2)).map(|suspect| suspect.absent)
        };
        assert_eq!(suspect(&map, 100), None);
        assert_eq!(suspect(&map, 60), Some((60..100).into()));
        map.chains.get_mut(&SINGLE).unwrap().members.clear();
        assert!(suspect(&map, 100).is_some());
    }
}
