//! Sends the small patches of many chunks to a syncing replica in one request.
//!
//! 1. The head holds a chunk's lock only while it [packs](push::pack) that chunk. If a write comes between, the patch
//!    is late and [changes nothing](super::patch).
//! 2. A chunk is done only if the replica has applied its patch and the head's copy is unchanged. The others are
//!    reconciled one by one (`what_changes_while_a_bundle_travels_is_levelled`).
//! 3. Batches start small and grow while they are fast, because writes queue behind them on a slow link
//!    (`batches_grow_while_they_are_applied_quickly`).
//! 4. A chunk that has changed since it was listed does not end a batch. Most have, where files are short-lived.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use wire::id::BrickId;
use wire::status::Status;

use super::passes::Lane;
use super::push::{self, Packed};
use super::set_reconciliation::Pair;
use super::{Resync, reconcile};
use crate::cluster::ChainView;

/// A larger patch gets its own requests.
const SMALL_BYTES: usize = 64 << 10;
/// A partial batch is sent when its first chunk has waited this long.
const PACKING_FOR: Duration = Duration::from_secs(1);
/// A batch that takes longer is too large.
const TOO_LONG: Duration = Duration::from_millis(150);
/// A batch that has waited this long for its turn is not sent. No request may outlive the
/// [tombstones](super::tombstones).
const STALE_AFTER: Duration = Duration::from_secs(30);
/// The most outdated chunks that one batch skips.
const MOST_PASSED_OVER: usize = 128;

/// The number of chunks in a full batch (rule 3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Size(usize);

impl Size {
    const FIRST: Size = Size(4);
    const LARGEST: usize = 128;
    /// This many bytes of patches count as one chunk.
    const WEIGHT_BYTES: usize = 2 << 10;

    fn is_reached_by(self, batch: &Batch) -> bool {
        batch.chunks.len().max(batch.all.weight / Size::WEIGHT_BYTES) >= self.0
    }

    /// The size after a batch that took this long.
    fn next(self, was_full: bool, took: Duration) -> Size {
        match took {
            _ if took >= TOO_LONG => Size(self.0.div_ceil(2)),
            _ if was_full && took < TOO_LONG / 3 => Size(Size::LARGEST.min(2 * self.0)),
            _ => self,
        }
    }
}

/// Chunks for one call.
#[derive(Default)]
struct Batch {
    /// Each chunk with the index of its last part, which makes the replica switch.
    chunks: Vec<(Pair, usize)>,
    all: Packed,
}

impl Batch {
    fn add(&mut self, pair: Pair, packed: Packed) {
        self.all.parts.extend(packed.parts);
        self.all.payload.extend(packed.payload);
        self.all.weight += packed.weight;
        self.chunks.push((pair, self.all.parts.len() - 1));
    }
}

/// Whether a chunk fits into a batch.
enum Fit {
    Yes(Packed),
    /// The chunk needs its own requests.
    No,
    /// The chunk was removed or written since it was listed.
    Outdated,
}

/// The result for some chunks. Each list is in key order.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The replica has them.
    pub given: Vec<Pair>,
    /// They were removed or written since they were listed. The replica gets such changes directly, so it may lack
    /// nothing.
    pub outdated: Vec<Pair>,
    /// They must be reconciled one by one.
    pub left: Vec<Pair>,
}

/// The batches of one pass.
pub struct Batches<'a> {
    resync: &'a Resync,
    view: &'a ChainView,
    to: BrickId,
    size: Size,
}

impl<'a> Batches<'a> {
    /// The batches for replica `to`.
    pub fn to(resync: &'a Resync, view: &'a ChainView, to: BrickId) -> Batches<'a> {
        Batches { resync, view, to, size: Size::FIRST }
    }

    /// Takes at least one chunk from the front of `different` and sends a batch. The batch ends before a chunk that
    /// does not fit, so that a nearly full replica gets older files first.
    pub async fn send_next(&mut self, different: &mut VecDeque<Pair>) -> Result<Outcome, Status> {
        let (mut batch, mut unfit, until) = (Batch::default(), None, Instant::now() + PACKING_FOR);
        let mut outdated = Vec::new();
        while let Some(pair) = different.pop_front() {
            match self.pack(&pair).await? {
                Fit::Yes(packed) => batch.add(pair, packed),
                Fit::No => unfit = Some(pair),
                Fit::Outdated => outdated.push(pair),
            }
            let is_full = self.size.is_reached_by(&batch) || outdated.len() >= MOST_PASSED_OVER;
            if unfit.is_some() || is_full || Instant::now() >= until {
                break;
            }
        }
        let mut outcome = if batch.chunks.is_empty() { Outcome::default() } else { self.send(batch).await? };
        outcome.left.extend(unfit);
        Ok(Outcome { outdated, ..outcome })
    }

    /// The patch of a chunk, if it is small and the chunk is still as it was listed.
    async fn pack(&self, pair: &Pair) -> Result<Fit, Status> {
        let _lock = self.resync.disk.lock(pair.key).await?;
        if pair.ours.is_none() || !self.is_as_listed(pair).await? {
            return Ok(Fit::Outdated);
        }
        if !pair.is_behind() {
            return Ok(Fit::No);
        }
        let packed = push::pack(self.resync, self.view, pair.key, self.to, pair.theirs, SMALL_BYTES).await?;
        Ok(packed.map_or(Fit::No, Fit::Yes))
    }

    async fn send(&mut self, batch: Batch) -> Result<Outcome, Status> {
        let Batches { resync, view, to, size } = *self;
        let Ok(turn) = timeout(STALE_AFTER, resync.passes.turn(to, Lane::Batches)).await else {
            let left = batch.chunks.into_iter().map(|(pair, _)| pair).collect();
            return Ok(Outcome { left, ..Outcome::default() });
        };
        let (was_full, sent, begun) = (size.is_reached_by(&batch), batch.all.payload.len(), Instant::now());
        let taken = push::deliver(resync, view, to, batch.all.parts, batch.all.payload.into()).await?;
        drop(turn);
        self.size = size.next(was_full, begun.elapsed());
        let mut outcome = Outcome::default();
        for (pair, last_part) in batch.chunks {
            match taken.get(last_part) == Some(&Ok(())) && self.is_as_listed(&pair).await? {
                true => outcome.given.push(pair),
                false => outcome.left.push(pair),
            }
        }
        resync.metrics.pushed_chunks.add(outcome.given.len() as u64);
        resync.cluster.pace(&resync.rate_limit, sent as u64).await;
        Ok(outcome)
    }

    async fn is_as_listed(&self, pair: &Pair) -> Result<bool, Status> {
        Ok(reconcile::equal(self.resync.disk.chunk(pair.key).await?.as_ref(), pair.ours.as_ref()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rule 3, with a replica that takes a fixed time per chunk.
    #[test]
    fn batches_grow_while_they_are_applied_quickly() {
        let settled = |each_us: usize| {
            let took = |size: Size| Duration::from_micros((size.0 * each_us) as u64);
            (0..20).fold(Size::FIRST, |size, _| size.next(true, took(size))).0
        };
        assert_eq!([300, 4000, 40_000, 900_000].map(settled), [128, 16, 2, 1]);
        assert_eq!(
            Size::FIRST.next(false, Duration::ZERO),
            Size::FIRST,
            "a short one says nothing of a full one"
        );
    }
}
