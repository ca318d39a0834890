//! A head gives a syncing member many chunks in one call, where it lacks little of each: a call for each would cost more than the change.
//!
//! 1. A chunk's gate is held while it is [packed](push::pack), not until the bundle is taken: no writer waits for other chunks. To a writer that
//!    comes between, the bundle is a call that comes late, and those [change nothing](super::patch).
//! 2. A chunk counts as given only if the member has taken it, and it is the same here afterwards. All others are left to be levelled one by one,
//!    under their gates (`what_changes_while_a_bundle_travels_is_levelled`).
//! 3. Bundles begin small, and grow while they are taken quickly, as TCP's window does: writers wait behind them on a slow link
//!    (`bundles_grow_while_they_are_taken_quickly`).
//! 4. A chunk that is not here as the survey has listed it ends no bundle: where files come and go, most are so.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use wire::id::BrickId;
use wire::status::Status;

use crate::brick::{Brick, Place};
use crate::chain::spans::Pair;
use crate::chain::syncs::Lane;
use crate::ops::copy;
use crate::ops::push::{self, Packed};

/// A chunk of which more has to be sent is worth calls of its own, in bytes.
const SMALL_BYTES: usize = 64 << 10;
/// A bundle that is not full is sent when its first chunk has waited so long.
const PACKING_FOR: Duration = Duration::from_secs(1);
/// One that takes longer to travel and be taken is too large.
const TOO_LONG: Duration = Duration::from_millis(150);
/// One that has waited so long for its turn is not sent: no call may come later than [tombstones](crate::chain::tombstones) stand.
const STALE_AFTER: Duration = Duration::from_secs(30);
/// So many chunks are passed over for one bundle at most.
const MOST_PASSED_OVER: usize = 128;

/// Rule 3: when a bundle is full, in chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Size(usize);

impl Size {
    const FIRST: Size = Size(4);
    const LARGEST: usize = 128;
    /// A chunk counts as one more for so many bytes that are sent.
    const WEIGHT_BYTES: usize = 2 << 10;

    fn is_reached_by(self, bundle: &Bundle) -> bool {
        bundle.chunks.len().max(bundle.all.weight / Size::WEIGHT_BYTES) >= self.0
    }

    /// After a bundle that took so long.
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
struct Bundle {
    /// Each with the number of its last part: with that the member switches over.
    chunks: Vec<(Pair, usize)>,
    all: Packed,
}

impl Bundle {
    fn add(&mut self, pair: Pair, packed: Packed) {
        self.all.parts.extend(packed.parts);
        self.all.payload.extend(packed.payload);
        self.all.weight += packed.weight;
        self.chunks.push((pair, self.all.parts.len() - 1));
    }
}

/// Whether a chunk goes into a bundle.
enum Fit {
    Yes(Packed),
    /// It is worth calls of its own, or needs them.
    No,
    /// It is gone here, or has changed since the survey.
    Outdated,
}

/// What became of some chunks; each list in order.
#[derive(Debug, Default)]
pub struct Dealt {
    /// The member has them.
    pub given: Vec<Pair>,
    /// They are gone here, or have changed since the survey. The member is told of such things, so it may lack nothing.
    pub outdated: Vec<Pair>,
    /// They have to be levelled one by one.
    pub left: Vec<Pair>,
}

/// The bundles of one pass.
pub struct Bundles<'a> {
    brick: &'a Brick,
    place: &'a Place,
    to: BrickId,
    size: Size,
}

impl<'a> Bundles<'a> {
    /// For this member.
    pub fn to(brick: &'a Brick, place: &'a Place, to: BrickId) -> Bundles<'a> {
        Bundles { brick, place, to, size: Size::FIRST }
    }

    /// Takes the first of the chunks that differ, one at least, and sends a bundle of them. It ends before a chunk that is not fit for one, so
    /// that a member that is short of room gets them in the order of their keys, older files first.
    ///
    /// # Errors
    /// As a status.
    pub async fn deal(&mut self, different: &mut VecDeque<Pair>) -> Result<Dealt, Status> {
        let (mut bundle, mut unfit, until) = (Bundle::default(), None, Instant::now() + PACKING_FOR);
        let mut outdated = Vec::new();
        while let Some(pair) = different.pop_front() {
            match self.pack(&pair).await? {
                Fit::Yes(packed) => bundle.add(pair, packed),
                Fit::No => unfit = Some(pair),
                Fit::Outdated => outdated.push(pair),
            }
            let is_full = self.size.is_reached_by(&bundle) || outdated.len() >= MOST_PASSED_OVER;
            if unfit.is_some() || is_full || Instant::now() >= until {
                break;
            }
        }
        let mut dealt = if bundle.chunks.is_empty() { Dealt::default() } else { self.send(bundle).await? };
        dealt.left.extend(unfit);
        Ok(Dealt { outdated, ..dealt })
    }

    /// What the member lacks of a chunk, if that is little and the survey still tells of this copy.
    async fn pack(&self, pair: &Pair) -> Result<Fit, Status> {
        let _gate = self.brick.alone(pair.key).await?;
        if pair.ours.is_none() || !self.is_as_listed(pair).await? {
            return Ok(Fit::Outdated);
        }
        if !pair.is_behind() {
            return Ok(Fit::No);
        }
        let packed = push::pack(self.brick, self.place, pair.key, self.to, pair.theirs, SMALL_BYTES).await?;
        Ok(packed.map_or(Fit::No, Fit::Yes))
    }

    async fn send(&mut self, bundle: Bundle) -> Result<Dealt, Status> {
        let Bundles { brick, place, to, size } = *self;
        let Ok(turn) = timeout(STALE_AFTER, brick.syncs.turn(to, Lane::Bundles)).await else {
            let left = bundle.chunks.into_iter().map(|(pair, _)| pair).collect();
            return Ok(Dealt { left, ..Dealt::default() });
        };
        let (was_full, sent, begun) = (size.is_reached_by(&bundle), bundle.all.payload.len(), Instant::now());
        let taken = push::deliver(brick, place, to, bundle.all.parts, bundle.all.payload.into()).await?;
        drop(turn);
        self.size = size.next(was_full, begun.elapsed());
        let mut dealt = Dealt::default();
        for (pair, last_part) in bundle.chunks {
            match taken.get(last_part) == Some(&Ok(())) && self.is_as_listed(&pair).await? {
                true => dealt.given.push(pair),
                false => dealt.left.push(pair),
            }
        }
        brick.metrics.pushed_chunks.add(dealt.given.len() as u64);
        brick.copying.passed(sent as u64).await;
        Ok(dealt)
    }

    async fn is_as_listed(&self, pair: &Pair) -> Result<bool, Status> {
        Ok(copy::equal(self.brick.chunk(pair.key).await?.as_ref(), pair.ours.as_ref()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rule 3, with a member that takes so long for each chunk.
    #[test]
    fn bundles_grow_while_they_are_taken_quickly() {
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
