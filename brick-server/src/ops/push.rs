//! A head gives a member what its copy of a chunk lacks. The caller holds the chunk's gate here.
//!
//! 1. Where the chunk's [trail](crate::chain::trails) leads back to the member's copy, no more travels than was written since
//!    (`resync_ships_the_bytes_that_were_written`).
//! 2. Otherwise digests of pieces of 64 KiB say where to look, those of [smaller units](crate::chain::sectors) what to send (`resync_ships_sectors`).
//! 3. Long writes are looked into by those digests, too: programs write again what is there (`what_was_written_as_it_was_does_not_travel`).
//! 4. A member that can't read what it was to keep gets all of the chunk (`a_member_that_rotted_while_it_was_away_is_put_right`).

use bytes::Bytes;
use tokio::time::Instant;
use wire::brick::{BrickReply, BrickRequest, ChunkSummary, Extent};
use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::id::BrickId;
use wire::net::CallError;
use wire::status::Status;

use crate::brick::{Brick, Place, lock};
use crate::chain::sectors::{self, Window};
use crate::chain::trails::Stamp;
use crate::ops::copy::{
    Theirs, differing, everything, our_pieces, read_for_copy, status_of_call, their_pieces,
};
use crate::ops::{inspect, patch};
use crate::store::PIECE_BYTES;

/// What is known of the ranges outside of which two copies are equal.
#[derive(Debug, Clone, Copy)]
enum Found {
    /// They were written to.
    Written,
    /// Something in them differs.
    Differing,
    /// Something in one of the copies is beyond repair: all of them is sent.
    InDoubt,
}

impl Found {
    /// Whether asking for digests of a range may spare more than it costs.
    fn is_worth_a_look(self, range: &Extent) -> bool {
        match self {
            Found::Written => range.len >= BLOCK_BYTES,
            Found::Differing => true,
            Found::InDoubt => false,
        }
    }
}

/// See the module's head. `theirs`: what the member holds. Returns the bytes of data that were sent.
///
/// # Errors
/// As a status; the member has the whole copy or what it had. [`Status::Behind`]: it has buried this version, and those up to that one.
pub(super) async fn push(
    brick: &Brick,
    place: &Place,
    key: ChunkKey,
    to: BrickId,
    theirs: Option<ChunkSummary>,
) -> Result<u64, Status> {
    lock(&brick.copied).mark(key);
    let (Some(header), extents) = brick.disk(move |store| store.extents(key)).await? else {
        return Err(Status::Busy);
    };
    let push = Push { brick, place, to, mine: inspect::summary(key, &header), extents: &extents, theirs };
    let is_same = theirs.is_some_and(|theirs| (theirs.digest, theirs.len) == (header.digest, header.len));
    let written = match is_same {
        // Whatever was written: a number alone a full brick takes too.
        true => Some(Vec::new()),
        false => lock(&brick.trails).between(key, Stamp::told(theirs.as_ref()), Stamp::of(Some(&header))),
    };
    let mut sent = match written {
        Some(ranges) => push.send(&ranges, Found::Written).await,
        None => push.send_what_differs().await,
    };
    if sent == Err(Status::Corrupt) {
        sent = push.send(&everything(header.len), Found::InDoubt).await;
    }
    sent.map_err(|status| if status == Status::Corrupt { Status::Busy } else { status })
}

/// A copy on its way.
struct Push<'a> {
    brick: &'a Brick,
    place: &'a Place,
    to: BrickId,
    mine: ChunkSummary,
    /// Where that has blocks.
    extents: &'a [Extent],
    theirs: Option<ChunkSummary>,
}

impl Push<'_> {
    /// Compares the pieces of both copies. [`Status::Corrupt`]: also if one of them has blocks beyond repair.
    async fn send_what_differs(&self) -> Result<u64, Status> {
        let Push { brick, place, to, mine, theirs, .. } = *self;
        let (_, ours) = our_pieces(brick, place, mine.key).await?;
        let ranges = match theirs {
            None => differing(&ours, &[], mine.len),
            Some(_) if mine.len <= PIECE_BYTES => everything(mine.len),
            Some(_) => {
                let Theirs { chunk, digests, .. } = their_pieces(brick, place, mine.key, to).await?;
                if Stamp::told(chunk.as_ref()) != Stamp::told(theirs.as_ref()) {
                    return Err(Status::Busy);
                }
                differing(&ours, &digests.ok_or(Status::Corrupt)?, mine.len)
            }
        };
        self.send(&ranges, Found::Differing).await
    }

    /// Sends what differs within these ranges. [`Status::Corrupt`]: the member can't make this copy of that and its own.
    async fn send(&self, ranges: &[Extent], found: Found) -> Result<u64, Status> {
        let Push { brick, place, mine, theirs, .. } = *self;
        let mut batches = sectors::batches(ranges);
        if batches.is_empty() {
            batches.push(Vec::new());
        }
        let (last, mut sent) = (batches.len() - 1, 0);
        let lineage = lock(&brick.lineages).of(mine.key, mine.version, Instant::now());
        for (at, batch) in batches.into_iter().enumerate() {
            let hull = sectors::hull(&batch);
            let (read, lost) = read_for_copy(brick, place, mine.key, hull).await?;
            if read.version != mine.version {
                return Err(Status::Busy);
            }
            let ours = Window::new(hull, read.data);
            let ranges = if lost.is_empty() { self.narrowed(&ours, batch, found).await? } else { vec![hull] };
            let payload = ours.gather(&ranges);
            let request = BrickRequest::Patch {
                chain: place.chain,
                to: mine,
                base: patch::base_of(theirs.as_ref()),
                ranges,
                first: (at == 0).then(|| self.extents.to_vec()),
                last: at == last,
                lost,
                lineage: lineage.clone().filter(|_| at == last),
            };
            brick.metrics.resync_bytes.add(payload.len() as u64);
            sent += payload.len() as u64;
            self.ask(request, payload).await?;
        }
        brick.metrics.pushed_chunks.add(1);
        Ok(sent)
    }

    /// What has to be sent of a batch of ranges. That the member's copy is another one by now is found out when they are sent.
    async fn narrowed(&self, ours: &Window, batch: Vec<Extent>, found: Found) -> Result<Vec<Extent>, Status> {
        if self.theirs.is_none() {
            return Ok(ours.without_zeros(&batch));
        }
        let (mut long, short): (Vec<_>, Vec<_>) =
            batch.into_iter().partition(|range| found.is_worth_a_look(range));
        for unit_bytes in sectors::UNITS {
            let (asked, rest) =
                long.into_iter().partition(|range| sectors::is_worth_comparing(range, unit_bytes));
            long = sectors::merged(self.differing_units(ours, asked, unit_bytes).await?, rest);
        }
        Ok(sectors::merged(long, short))
    }

    /// The units of these ranges in which the member's copy differs.
    async fn differing_units(
        &self,
        ours: &Window,
        ranges: Vec<Extent>,
        unit_bytes: u32,
    ) -> Result<Vec<Extent>, Status> {
        if ranges.is_empty() {
            return Ok(ranges);
        }
        let (chain, key, window) = (self.place.chain, self.mine.key, ours.clone());
        // Hashing is for the threads of the disk.
        let (salt, ours) = self.brick.disk(move |_| Ok((window.key(), window))).await?;
        let request = BrickRequest::Digests { chain, key, ranges: ranges.clone(), unit_bytes, salt };
        let (_, theirs) = self.ask(request, Bytes::new()).await?;
        self.brick.metrics.resync_bytes.add(theirs.len() as u64);
        let found = self.brick.disk(move |_| Ok(ours.differing(&ranges, unit_bytes, &salt, &theirs))).await?;
        found.ok_or(Status::Busy)
    }

    async fn ask(&self, request: BrickRequest, payload: Bytes) -> Result<(BrickReply, Bytes), Status> {
        let Push { brick, place, to, mine, .. } = *self;
        brick.ask(place, to, request, payload).await.map_err(|error| {
            tracing::debug!(brick = %brick.id, chunk = %mine.key, %to, %error, "a copy was not taken");
            match error {
                CallError::Status(status @ (Status::Behind(_) | Status::Corrupt)) => status,
                error => status_of_call(&error),
            }
        })
    }
}
