//! A head gives a member what its copy of a chunk lacks. The caller holds the chunk's gate here.
//!
//! 1. Where the chunk's [trail](crate::chain::trails) leads back to the member's copy, no more travels than was written since
//!    (`resync_ships_the_bytes_that_were_written`).
//! 2. Otherwise digests of pieces of 64 KiB say where to look, those of [smaller units](crate::chain::sectors) what to send (`resync_ships_sectors`).
//! 3. Long writes are looked into by those digests, too: programs write again what is there (`what_was_written_as_it_was_does_not_travel`).
//! 4. A member that can't read what lies around the bytes that it is sent gets all of the chunk (`a_member_that_rotted_while_it_was_away_is_put_right`); so does one of
//!    which a digest has deceived (`a_unit_that_was_taken_for_equal_comes_all_the_same`).

use std::convert::identity;

use bytes::Bytes;
use wire::brick::{BrickReply, BrickRequest, ChunkSummary, Extent, PatchPart};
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

/// Digests are not asked for of so few bytes: the call costs some 300 on the link.
const NOT_WORTH_A_CALL: usize = 512;
/// What an extent takes of a header at most, in bytes.
const NAMING_BYTES: usize = 32;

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
    let push = Push::of(brick, place, key, to, theirs).await?;
    let mut sent = match push.known_ranges() {
        Some((ranges, found)) => push.send(&ranges, found).await,
        None => push.send_what_differs().await,
    };
    if sent == Err(Status::Corrupt) {
        sent = push.send(&everything(push.mine.len), Found::InDoubt).await;
    }
    sent.map_err(|status| if status == Status::Corrupt { Status::Busy } else { status })
}

/// All that a member lacks of a chunk, ready to be sent.
#[derive(Debug, Default)]
pub(super) struct Packed {
    pub(super) parts: Vec<PatchPart>,
    pub(super) payload: Vec<u8>,
    /// What both take of a call, roughly, in bytes.
    pub(super) weight: usize,
}

/// What [`push`] would send, if it is known to weigh no more than `most` bytes.
///
/// # Errors
/// As a status.
pub(super) async fn pack(
    brick: &Brick,
    place: &Place,
    key: ChunkKey,
    to: BrickId,
    theirs: Option<ChunkSummary>,
    most: usize,
) -> Result<Option<Packed>, Status> {
    let push = Push::of(brick, place, key, to, theirs).await?;
    let Some((ranges, found)) = push.known_ranges() else { return Ok(None) };
    let weight = sectors::bytes_in(&ranges) + NAMING_BYTES * (ranges.len() + push.extents.len());
    if weight > most {
        return Ok(None);
    }
    let mut packed = Packed { weight, ..Packed::default() };
    for part in push.parts(&ranges) {
        match push.filled(part, found).await {
            Ok((part, bytes)) if part.lost.is_empty() => {
                packed.parts.push(part);
                packed.payload.extend_from_slice(&bytes);
            }
            // With rot in one of the copies, more is sent than was written.
            Ok(_) | Err(Status::Corrupt) => return Ok(None),
            Err(status) => return Err(status),
        }
    }
    Ok(Some(packed))
}

/// Sends parts. Returns what became of the first of them, one at least.
///
/// # Errors
/// As a status.
pub(super) async fn deliver(
    brick: &Brick,
    place: &Place,
    to: BrickId,
    parts: Vec<PatchPart>,
    payload: Bytes,
) -> Result<Vec<Result<(), Status>>, Status> {
    brick.metrics.resync_bytes.add(payload.len() as u64);
    let sent = parts.len();
    match ask(brick, place, to, BrickRequest::Patch { chain: place.chain, parts }, payload).await? {
        (BrickReply::Patched(taken), _) if (1..=sent).contains(&taken.len()) => Ok(taken
            .into_iter()
            .map(|part| part.map_err(|status| refusal(brick, to, CallError::Status(status))))
            .collect()),
        _ => Err(Status::Busy),
    }
}

async fn ask(
    brick: &Brick,
    place: &Place,
    to: BrickId,
    request: BrickRequest,
    payload: Bytes,
) -> Result<(BrickReply, Bytes), Status> {
    brick.ask(place, to, request, payload).await.map_err(|error| refusal(brick, to, error))
}

/// What it means here that a member has not taken something.
fn refusal(brick: &Brick, to: BrickId, error: CallError) -> Status {
    tracing::debug!(brick = %brick.id, %to, %error, "a copy was not taken");
    match error {
        CallError::Status(status @ (Status::Behind(_) | Status::Corrupt)) => status,
        error => status_of_call(&error),
    }
}

/// A copy on its way.
struct Push<'a> {
    brick: &'a Brick,
    place: &'a Place,
    to: BrickId,
    mine: ChunkSummary,
    /// Where that has blocks.
    extents: Vec<Extent>,
    theirs: Option<ChunkSummary>,
}

impl<'a> Push<'a> {
    async fn of(
        brick: &'a Brick,
        place: &'a Place,
        key: ChunkKey,
        to: BrickId,
        theirs: Option<ChunkSummary>,
    ) -> Result<Push<'a>, Status> {
        lock(&brick.copied).mark(key);
        let (Some(header), extents) = brick.disk(move |store| store.extents(key)).await? else {
            return Err(Status::Busy);
        };
        // A copy that is taken over has no writer.
        let mine = ChunkSummary { writer: None, ..inspect::summary(key, &header) };
        Ok(Push { brick, place, to, mine, extents, theirs })
    }

    /// The ranges outside of which both copies are equal, unless their pieces have to be compared for that.
    fn known_ranges(&self) -> Option<(Vec<Extent>, Found)> {
        let Push { brick, mine, theirs, .. } = *self;
        if theirs.is_some_and(|theirs| (theirs.digest, theirs.len) == (mine.digest, mine.len)) {
            // Whatever was written: a number alone a full brick takes too.
            return Some((Vec::new(), Found::Written));
        }
        match lock(&brick.trails).between(mine.key, Stamp::told(theirs.as_ref()), Stamp::told(Some(&mine))) {
            Some(written) => Some((written, Found::Written)),
            None => (mine.len <= PIECE_BYTES).then(|| (everything(mine.len), Found::Differing)),
        }
    }

    /// Compares the pieces of both copies. [`Status::Corrupt`]: also if one of them has blocks beyond repair.
    async fn send_what_differs(&self) -> Result<u64, Status> {
        let Push { brick, place, to, mine, theirs, .. } = *self;
        let (_, ours) = our_pieces(brick, place, mine.key).await?;
        let ranges = match theirs {
            None => differing(&ours, &[], mine.len),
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
        let mut sent = 0;
        for part in self.parts(ranges) {
            let (part, payload) = self.filled(part, found).await?;
            sent += payload.len() as u64;
            deliver(self.brick, self.place, self.to, vec![part], payload)
                .await?
                .into_iter()
                .try_for_each(identity)?;
        }
        self.brick.metrics.pushed_chunks.add(1);
        Ok(sent)
    }

    /// The parts for these ranges, one at least, before anything is read.
    fn parts(&self, ranges: &[Extent]) -> Vec<PatchPart> {
        let mut batches = sectors::batches(ranges);
        if batches.is_empty() {
            batches.push(Vec::new());
        }
        let last = batches.len() - 1;
        let part = |(at, ranges)| PatchPart {
            to: self.mine,
            base: patch::base_of(self.theirs.as_ref()),
            ranges,
            first: (at == 0).then(|| self.extents.clone()),
            last: at == last,
            lost: Vec::new(),
        };
        batches.into_iter().enumerate().map(part).collect()
    }

    /// What has to be sent of a part, and its bytes.
    async fn filled(&self, part: PatchPart, found: Found) -> Result<(PatchPart, Bytes), Status> {
        let hull = sectors::hull(&part.ranges);
        let (read, lost) = read_for_copy(self.brick, self.place, self.mine.key, hull).await?;
        if read.version != self.mine.version {
            return Err(Status::Busy);
        }
        let ours = Window::new(hull, read.data);
        let ranges =
            if lost.is_empty() { self.narrowed(&ours, part.ranges, found).await? } else { vec![hull] };
        let payload = ours.gather(&ranges);
        Ok((PatchPart { ranges, lost, ..part }, payload))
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
        if sectors::bytes_in(&ranges) <= NOT_WORTH_A_CALL {
            return Ok(ranges);
        }
        let (chain, key, window) = (self.place.chain, self.mine.key, ours.clone());
        // Hashing is for the threads of the disk.
        let (salt, ours) = self.brick.disk(move |_| Ok((window.key(), window))).await?;
        let request = BrickRequest::Digests { chain, key, ranges: ranges.clone(), unit_bytes, salt };
        let (_, theirs) = ask(self.brick, self.place, self.to, request, Bytes::new()).await?;
        self.brick.metrics.resync_bytes.add(theirs.len() as u64);
        let found = self.brick.disk(move |_| Ok(ours.differing(&ranges, unit_bytes, &salt, &theirs))).await?;
        found.ok_or(Status::Busy)
    }
}
