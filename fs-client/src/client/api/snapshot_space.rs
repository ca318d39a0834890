//! Measures the space that the deletion of each snapshot frees. It asks the bricks only about the blocks that were
//! replaced or removed, and reads no data.
//!
//! 1. A block that a clone shares on a brick does not count (`space_of_snapshots_is_reported`).

use std::collections::BTreeMap;
use std::ops::Range;

use futures_util::FutureExt;
use futures_util::future::try_join_all;
use wire::brick::LayerQuery;
use wire::id::SnapshotId;
use wire::layer::{Layer, Placement};
use wire::meta::volume::{Descent, FamilyLayer};
use wire::ranges::Ranges;
use wire::version::Added;

use super::Client;
use crate::client::rpc::{ChunkListing, Existing, Fill, Stack};
use crate::error::Error;

/// The most families that are measured at a time.
const FAMILIES_AT_ONCE: usize = 32;
/// The most runs of adjacent chunks of a layer that are listed at a time.
const RUNS_AT_ONCE: usize = 8;
/// The most chunks of a run that are examined at a time.
const CHUNKS_AT_ONCE: usize = 32;

impl Client {
    /// The bytes in one copy of these families that only one snapshot shows.
    ///
    /// # Errors
    /// The bricks do not answer.
    pub(crate) async fn sole_bytes(
        &self,
        families: &[Vec<FamilyLayer>],
    ) -> Result<BTreeMap<SnapshotId, u64>, Error> {
        let mut sums: BTreeMap<SnapshotId, u64> = BTreeMap::new();
        for batch in families.chunks(FAMILIES_AT_ONCE) {
            let measured: Vec<_> = batch.iter().map(|family| self.measure_family(family).boxed()).collect();
            for (snapshot, bytes) in try_join_all(measured).await?.into_iter().flatten() {
                *sums.entry(snapshot).or_default() += bytes;
            }
        }
        Ok(sums)
    }

    async fn measure_family(&self, family: &[FamilyLayer]) -> Result<Vec<(SnapshotId, u64)>, Error> {
        let mut descent = Descent::default();
        let mut found = Vec::new();
        for member in family {
            let inherited = Ranges::from(member.inherited());
            let covered = self.blocks_of(member.layer, &inherited, LayerQuery::Covered).await?;
            // A brick cannot distinguish the sharing of a merge from that of a clone.
            let query = if member.is_merging { LayerQuery::Data } else { LayerQuery::Unshared(Added(())) };
            for (snapshot, sole) in descent.step(member, &covered) {
                found.push((snapshot, self.blocks_of(member.layer, &sole, query).await?.bytes()));
            }
        }
        Ok(found)
    }

    /// Those of the `wanted` blocks of one layer that a query finds. A coded layer has all blocks below its size.
    async fn blocks_of(&self, layer: Layer, wanted: &Ranges, query: LayerQuery) -> Result<Ranges, Error> {
        let layout = match layer.placement {
            Placement::Replicated(layout) if layout.is_valid() => layout,
            Placement::Replicated(_) => return Err(Error::unexpected("the namespace", "a valid layout")),
            Placement::Coded(layout) => return Ok(wanted.within(0..layout.size).touched_blocks()),
        };
        let stack = Stack::plain(layer.data, layout);
        let chunk_bytes = u64::from(layout.chunk_bytes);
        let indexes: Ranges =
            wanted.iter().map(|bytes| bytes.start / chunk_bytes..bytes.end.div_ceil(chunk_bytes)).collect();
        let runs: Vec<Range<u64>> = indexes.iter().collect();
        let mut blocks = Ranges::default();
        for batch in runs.chunks(RUNS_AT_ONCE) {
            let asked: Vec<_> =
                batch.iter().map(|run| self.blocks_in_run(&stack, run.clone(), query).boxed()).collect();
            for found in try_join_all(asked).await? {
                blocks.extend(found.iter().flat_map(|bytes| wanted.parts_of(bytes)));
            }
        }
        Ok(blocks)
    }

    async fn blocks_in_run(
        &self,
        stack: &Stack,
        indexes: Range<u64>,
        query: LayerQuery,
    ) -> Result<Ranges, Error> {
        let mut listing = ChunkListing::begin(self.rpc(), stack.clone(), indexes).await?.without_lost();
        let mut blocks = Ranges::default();
        loop {
            let chunks = listing.next_batch(CHUNKS_AT_ONCE).await?;
            let asked: Vec<_> =
                chunks.iter().map(|chunk| self.blocks_in_chunk(stack, *chunk, query).boxed()).collect();
            for found in try_join_all(asked).await? {
                blocks.extend(found.iter());
            }
            if chunks.len() < CHUNKS_AT_ONCE {
                return Ok(blocks);
            }
        }
    }

    async fn blocks_in_chunk(
        &self,
        stack: &Stack,
        chunk: Existing,
        query: LayerQuery,
    ) -> Result<Ranges, Error> {
        let start = stack.start_of(chunk.index);
        if chunk.fill == Fill::Whole && !matches!(query, LayerQuery::Unshared(_)) {
            return Ok(Ranges::from(start..stack.start_of(chunk.index + 1)));
        }
        let extents = self.rpc().ask_top(stack, chunk.index, query).await?;
        Ok(extents
            .iter()
            .map(|extent| start + u64::from(extent.offset)..start + u64::from(extent.end()))
            .collect())
    }
}
