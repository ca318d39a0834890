//! Lists the existing chunks of a file in order. It pages through the file's chains, so a hole of any length costs one
//! request per chain and layer.
//!
//! 1. Every chunk that existed before the listing began, and exists until it passes, is given once, in
//!    order of index (`lanes_join_up_in_order`).
//! 2. The next page of a chain is fetched only when its last one is used up (`lanes_join_up_in_order`).
//! 3. A lost chain has every chunk in which the file [can have data](wire::data_map). A chain that does not serve is not asked
//!    unless it has such a chunk (`a_damaged_file_has_one_map`).

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use tokio::task::JoinSet;
use wire::brick::ChunkSummary;
use wire::id::Ino;
use wire::layer::Placement;

use super::{Rpc, Stack};
use crate::error::Error;
use crate::stuck::part_of_operation;

/// Chunks asked of a chain at first: most questions are answered by the next one.
const FIRST_PAGE: u32 = 16;
/// And at most.
const LARGEST_PAGE: u32 = 4096;

/// A chunk that exists in some layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Existing {
    pub(crate) index: u64,
    pub(crate) fill: Fill,
}

/// How much of a chunk holds data, according to its summary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fill {
    /// Nothing: it was punched.
    Empty,
    /// A part, which its extents describe. With several layers that can also be nothing or everything.
    Part,
    /// Everything.
    Whole,
    /// Its chain is lost or outdated, so nobody knows.
    Lost,
}

impl Existing {
    fn of(summary: &ChunkSummary, chunk_bytes: u32) -> Self {
        let fill = match summary.allocated_bytes {
            0 => Fill::Empty,
            all if all == chunk_bytes && summary.len == chunk_bytes => Fill::Whole,
            _ => Fill::Part,
        };
        Self { index: summary.key.index, fill }
    }
}

/// The fetched chunks of one chain.
#[derive(Debug, Default)]
struct Lane {
    found: VecDeque<Existing>,
    /// First index it was not asked for.
    from: u64,
    end: bool,
}

/// The answers of all chains of a file, joined. Pure.
#[derive(Debug)]
struct Lanes {
    lanes: Vec<Lane>,
    /// Chunks from here on are not wanted.
    until: u64,
}

impl Lanes {
    /// For chunks `from..until` of a file on `lanes` chains. Chunk `i` is in lane `i % lanes`.
    fn new(lanes: u64, from: u64, until: u64) -> Self {
        let lane = |number| {
            // Of a short run only some chains can have a chunk.
            let first = from + (number + lanes - from % lanes) % lanes;
            Lane { found: VecDeque::new(), from, end: first >= until }
        };
        Self { lanes: (0..lanes).map(lane).collect(), until }
    }

    /// Lanes that have to be asked before the next chunk is known, and from which index on.
    fn wanted(&self) -> Vec<(u64, u64)> {
        let dry = |lane: &Lane| lane.found.is_empty() && !lane.end;
        (0..)
            .zip(&self.lanes)
            .filter(|(_, lane)| dry(lane))
            .map(|(number, lane)| (number, lane.from))
            .collect()
    }

    /// An answer.
    fn fill(&mut self, number: u64, chunks: impl IntoIterator<Item = Existing>, end: bool) {
        let Some(lane) = self.lanes.get_mut(number as usize) else { return };
        let before = lane.from;
        for chunk in chunks {
            // Out of order or asked for before: nothing honest, and nothing to loop over.
            if chunk.index >= lane.from && chunk.index < self.until {
                lane.from = chunk.index + 1;
                lane.found.push_back(chunk);
            }
        }
        lane.end = end || lane.from == before || lane.from >= self.until;
    }

    /// Answers for a coded layer, which has one lane. The chunks before the index `whole` are full.
    fn fill_without_holes(&mut self, whole: u64) {
        for (lane, from) in self.wanted() {
            let chunk =
                |index| Existing { index, fill: if index < whole { Fill::Whole } else { Fill::Part } };
            self.fill(lane, (from..).take(LARGEST_PAGE as usize).map(chunk), false);
        }
    }

    /// Answers for a lost chain.
    fn fill_lost(&mut self, number: u64, indexes: impl Iterator<Item = u64>) {
        let chunks = indexes.take(LARGEST_PAGE as usize).map(|index| Existing { index, fill: Fill::Lost });
        self.fill(number, chunks, false);
    }

    /// The index of the next chunk; only to be asked when nothing is wanted.
    fn peek(&self) -> Option<u64> {
        self.lanes.iter().filter_map(|lane| lane.found.front()).map(|chunk| chunk.index).min()
    }

    /// The next chunk; only to be asked when nothing is wanted.
    fn pop(&mut self) -> Option<Existing> {
        let next = |lane: &Lane| lane.found.front().map(|chunk| chunk.index);
        let lane =
            self.lanes.iter_mut().filter(|lane| !lane.found.is_empty()).min_by_key(|lane| next(lane))?;
        lane.found.pop_front()
    }
}

/// The chunks of one layer.
struct LayerListing {
    data: Ino,
    placement: Placement,
    /// Higher layers hide it from this offset on.
    visible_end: u64,
    lanes: Lanes,
}

/// A listing of a file's chunks in progress.
pub(crate) struct ChunkListing {
    rpc: Arc<Rpc>,
    stack: Arc<Stack>,
    /// From the top.
    layers: Vec<LayerListing>,
    page: u32,
    has_lost_chunks: bool,
}

impl ChunkListing {
    /// Of the chunks with these indexes.
    ///
    /// # Errors
    /// The file's chains are unknown.
    pub(crate) async fn begin(rpc: &Arc<Rpc>, stack: Stack, indexes: Range<u64>) -> Result<Self, Error> {
        let (visible, mut layers) = (stack.visible().zip(stack.placements()).collect::<Vec<_>>(), Vec::new());
        for ((data, visible_end), placement) in visible {
            let (chains, end) = match placement {
                Placement::Replicated(layout) => {
                    if layout.chains(&rpc.map()).is_none() {
                        // The layer is younger than the map: any question about it waits for a newer one.
                        rpc.file_chunks((&stack, data, layout), 0, 0, 1).await?;
                    }
                    (layout.chains(&rpc.map()), visible_end)
                }
                Placement::Coded(layout) => (Some(1), visible_end.min(layout.size)),
            };
            let chains = chains.ok_or_else(|| Error::unexpected("the namespace", "the table of a file"))?;
            let until = indexes.end.min(end.div_ceil(stack.layout.chunk_bytes.into()));
            layers.push(LayerListing {
                data,
                placement,
                visible_end,
                lanes: Lanes::new(chains, indexes.start, until),
            });
        }
        Ok(Self { rpc: rpc.clone(), stack: Arc::new(stack), layers, page: FIRST_PAGE, has_lost_chunks: true })
    }

    /// Leaves out the chunks of lost chains.
    pub(crate) fn without_lost(self) -> Self {
        Self { has_lost_chunks: false, ..self }
    }

    /// The next chunks that exist. There are fewer than `most` only at the end.
    pub(crate) async fn next_batch(&mut self, most: usize) -> Result<Vec<Existing>, Error> {
        let mut chunks = Vec::new();
        while chunks.len() < most {
            self.fetch().await?;
            let Some(chunk) = self.pop() else { break };
            chunks.push(chunk);
        }
        Ok(chunks)
    }

    /// Asks the chains until the next chunk is known.
    async fn fetch(&mut self) -> Result<(), Error> {
        loop {
            let mut calls = JoinSet::new();
            let chunk_bytes = self.stack.layout.chunk_bytes;
            let map = self.rpc.map();
            let rest_of = |lanes: &Lanes, from: u64| {
                self.stack.possible_data(self.stack.start_of(from)..self.stack.start_of(lanes.until))
            };
            for (depth, LayerListing { data, placement, lanes, .. }) in self.layers.iter_mut().enumerate() {
                let layout = match *placement {
                    Placement::Replicated(layout) => layout,
                    Placement::Coded(layout) => {
                        let first_hole =
                            self.stack.holes.ranges.iter().next().map_or(u64::MAX, |hole| hole.start);
                        lanes.fill_without_holes(layout.size.min(first_hole) / u64::from(chunk_bytes));
                        continue;
                    }
                };
                for (lane, from) in lanes.wanted() {
                    let count = lanes.lanes.len() as u64;
                    if layout.chain(&map, lane).is_some_and(|chain| !map.is_served(chain))
                        && rest_of(lanes, from).chunks_in_lane(chunk_bytes, lane, count).next().is_none()
                    {
                        lanes.fill(lane, [], true);
                        continue;
                    }
                    // A brick reads the chunks of all its chains to fill a page, so a short range gets a short page.
                    let share = (lanes.until - from).div_ceil(count);
                    let page = u32::try_from(share).map_or(self.page, |share| share.min(self.page));
                    let (rpc, stack, data) = (self.rpc.clone(), self.stack.clone(), *data);
                    calls.spawn(part_of_operation(async move {
                        (depth, lane, from, rpc.file_chunks((&stack, data, layout), lane, from, page).await)
                    }));
                }
            }
            if calls.is_empty() {
                return Ok(());
            }
            while let Some(done) = calls.join_next().await {
                let (depth, lane, from, answer) = done.map_err(|_| Error::Stopping)?;
                let lanes = &mut self.layers[depth].lanes;
                match answer {
                    Err(Error::Lost { .. }) if self.has_lost_chunks => {
                        let count = lanes.lanes.len() as u64;
                        lanes.fill_lost(lane, rest_of(lanes, from).chunks_in_lane(chunk_bytes, lane, count));
                    }
                    Err(Error::Lost { .. }) => lanes.fill(lane, [], true),
                    answer => {
                        let (chunks, end) = answer?;
                        lanes.fill(lane, chunks.iter().map(|chunk| Existing::of(chunk, chunk_bytes)), end);
                    }
                }
            }
            self.page = (self.page * 4).min(LARGEST_PAGE);
        }
    }

    /// Takes the next chunk from every layer that has it.
    fn pop(&mut self) -> Option<Existing> {
        let index = self.layers.iter().filter_map(|layer| layer.lanes.peek()).min()?;
        let chunk_end = (index + 1).saturating_mul(self.stack.layout.chunk_bytes.into());
        let mut fill = None;
        for layer in self.layers.iter_mut().filter(|layer| layer.lanes.peek() == Some(index)) {
            fill = Some(match (fill, layer.lanes.pop()?.fill) {
                (Some(Fill::Whole), _) => Fill::Whole,
                (Some(Fill::Lost), _) | (_, Fill::Lost) => Fill::Lost,
                (None, Fill::Whole) if layer.visible_end >= chunk_end => Fill::Whole,
                (None | Some(Fill::Empty), Fill::Empty) => Fill::Empty,
                _ => Fill::Part,
            });
        }
        Some(Existing { index, fill: fill? })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// For any number of chains and any page size, the listing has the existing chunks in order, and fetches none
        /// twice.
        #[test]
        fn lanes_join_up_in_order(
            chunks in proptest::collection::btree_set(0u64..400, 0..80),
            lanes in 1u64..8,
            from in 0u64..420,
            until in 0u64..420,
            page in 1usize..9,
        ) {
            let mut listing = Lanes::new(lanes, from, until);
            let mut asked: BTreeSet<(u64, u64)> = BTreeSet::new();
            let mut out = Vec::new();
            loop {
                let wanted = listing.wanted();
                for (lane, at) in &wanted {
                    prop_assert!(asked.insert((*lane, *at)), "asked twice");
                    let rest: Vec<u64> =
                        chunks.iter().copied().filter(|i| i % lanes == *lane && i >= at).collect();
                    let told = rest.iter().take(page).map(|i| Existing { index: *i, fill: Fill::Part });
                    listing.fill(*lane, told, rest.len() <= page);
                }
                if wanted.is_empty() {
                    match listing.pop() {
                        Some(chunk) => out.push(chunk.index),
                        None => break,
                    }
                }
            }
            let expected: Vec<u64> = chunks.iter().copied().filter(|i| (from..until).contains(i)).collect();
            prop_assert_eq!(out, expected);
        }
    }

    /// A chain that answers nonsense ends the listing instead of being asked for ever.
    #[test]
    fn answers_that_lead_nowhere_end() {
        let mut lanes = Lanes::new(1, 5, 100);
        lanes.fill(0, [Existing { index: 2, fill: Fill::Whole }], false);
        assert!(lanes.wanted().is_empty());
        assert_eq!(lanes.pop(), None);
    }
}
