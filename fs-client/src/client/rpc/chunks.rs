//! Lists the existing chunks of a file in order. It pages through the file's chains, so a hole of any length costs one
//! request per chain.
//!
//! 1. Every chunk that existed before the listing began, and exists until it passes, is given once, in
//!    order of index (`lanes_join_up_in_order`).
//! 2. The next page of a chain is fetched only when its last one is used up (`lanes_join_up_in_order`).

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::task::JoinSet;
use wire::brick::ChunkSummary;
use wire::id::Ino;
use wire::layout::FileLayout;

use super::Rpc;
use crate::error::Error;
use crate::stuck::part_of_operation;

/// Chunks asked of a chain at first: most questions are answered by the next one.
const FIRST_PAGE: u32 = 16;
/// And at most.
const LARGEST_PAGE: u32 = 4096;

/// A chunk that exists.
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
    /// A part, which its extents describe.
    Part,
    /// Everything.
    Whole,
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

    /// The next chunk; only to be asked when nothing is wanted.
    fn pop(&mut self) -> Option<Existing> {
        let next = |lane: &Lane| lane.found.front().map(|chunk| chunk.index);
        let lane =
            self.lanes.iter_mut().filter(|lane| !lane.found.is_empty()).min_by_key(|lane| next(lane))?;
        lane.found.pop_front()
    }
}

/// A listing of a file's chunks in progress.
pub(crate) struct ChunkListing {
    rpc: Arc<Rpc>,
    ino: Ino,
    layout: FileLayout,
    lanes: Lanes,
    page: u32,
}

impl ChunkListing {
    /// Of chunks `from..until`.
    ///
    /// # Errors
    /// The file's chains are unknown.
    pub(crate) async fn begin(
        rpc: &Arc<Rpc>,
        ino: Ino,
        layout: FileLayout,
        from: u64,
        until: u64,
    ) -> Result<Self, Error> {
        let mut chains = layout.chains(&rpc.map());
        if chains.is_none() {
            // The file is younger than the map: any question about it waits for a newer one.
            rpc.extents(ino, &layout, from).await?;
            chains = layout.chains(&rpc.map());
        }
        let chains = chains.ok_or_else(|| Error::unexpected("the namespace", "the table of a file"))?;
        let lanes = Lanes::new(chains, from, until);
        Ok(Self { rpc: rpc.clone(), ino, layout, lanes, page: FIRST_PAGE })
    }

    /// The indexes of the next chunks that exist. There are fewer than `most` only at the end.
    pub(crate) async fn next_indexes(&mut self, most: usize) -> Result<Vec<u64>, Error> {
        let mut indexes = Vec::new();
        while indexes.len() < most
            && let Some(chunk) = self.next().await?
        {
            indexes.push(chunk.index);
        }
        Ok(indexes)
    }

    /// The next chunk that exists.
    ///
    /// # Errors
    /// If a chain cannot be asked.
    pub(crate) async fn next(&mut self) -> Result<Option<Existing>, Error> {
        loop {
            let wanted = self.lanes.wanted();
            if wanted.is_empty() {
                return Ok(self.lanes.pop());
            }
            let mut calls = JoinSet::new();
            for (lane, from) in wanted {
                // A brick reads the chunks of all its chains to fill a page, so a short range gets a short page.
                let share = (self.lanes.until - from).div_ceil(self.lanes.lanes.len() as u64);
                let page = u32::try_from(share).map_or(self.page, |share| share.min(self.page));
                let (rpc, ino, layout) = (self.rpc.clone(), self.ino, self.layout);
                calls.spawn(part_of_operation(async move {
                    (lane, rpc.file_chunks(ino, &layout, lane, from, page).await)
                }));
            }
            while let Some(done) = calls.join_next().await {
                let (lane, answer) = done.map_err(|_| Error::Stopping)?;
                let (chunks, end) = answer?;
                let chunk_bytes = self.layout.chunk_bytes;
                self.lanes.fill(lane, chunks.iter().map(|chunk| Existing::of(chunk, chunk_bytes)), end);
            }
            self.page = (self.page * 4).min(LARGEST_PAGE);
        }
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
