//! The head sends a replica the bytes that its copy of a chunk lacks. The caller holds the chunk lock.
//!
//! 1. If the [dirty-range log](super::dirty_ranges) reaches back to that copy, at most the written bytes are sent
//!    (`resync_ships_the_bytes_that_were_written`).
//! 2. Otherwise digests of 64 KiB pieces, and then of [smaller units](super::sectors), find the differences
//!    (`resync_ships_sectors`).
//! 3. Digests also narrow long logged writes, because programs rewrite unchanged bytes
//!    (`what_was_written_as_it_was_does_not_travel`).
//! 4. A replica gets the whole chunk if it cannot read the surrounding bytes
//!    (`a_member_that_rotted_while_it_was_away_is_put_right`), or after a digest collision
//!    (`a_unit_that_was_taken_for_equal_comes_all_the_same`).

use std::convert::identity;

use bytes::Bytes;
use store::PIECE_BYTES;
use wire::brick::{BrickReply, BrickRequest, ChunkSummary, Extent, Mask, PatchPart};
use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::id::BrickId;
use wire::net::CallError;
use wire::status::Status;
use wire::version::Since;

use super::digests::{Theirs, differing, everything, our_pieces, read_for_copy, their_pieces};
use super::dirty_ranges::Stamp;
use super::sectors::{self, Window};
use super::{Resync, patch};
use crate::cluster::ChainView;
use crate::disk::summary;
use crate::error::status_of_call;

/// Fewer bytes are sent without comparing digests, because a request costs about 300 bytes.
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
    /// One copy has a block that cannot be repaired, so the ranges are sent whole.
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

/// Patches the replica's copy `theirs`, and returns the bytes of data that were sent. After an error the replica has
/// its old copy or the whole new one.
///
/// # Errors
/// [`Status::Behind`] with the version of the replica's tombstone, if that covers this version.
pub(super) async fn push(
    resync: &Resync,
    view: &ChainView,
    key: ChunkKey,
    to: BrickId,
    theirs: Option<ChunkSummary>,
) -> Result<u64, Status> {
    let push = Push::of(resync, view, key, to, theirs).await?;
    let mut sent = match push.known_ranges() {
        Some((ranges, found)) => push.send(&ranges, found).await,
        None => push.send_what_differs().await,
    };
    if sent == Err(Status::Corrupt) {
        sent = push.send(&everything(push.mine.len), Found::InDoubt).await;
    }
    sent.map_err(|status| if status == Status::Corrupt { Status::Busy } else { status })
}

/// The complete patch of one chunk.
#[derive(Debug, Default)]
pub(super) struct Packed {
    pub(super) parts: Vec<PatchPart>,
    pub(super) payload: Vec<u8>,
    /// The approximate size in a request, in bytes.
    pub(super) weight: usize,
}

/// The patch that [`push`] would send, if it is known to weigh at most `most` bytes.
pub(super) async fn pack(
    resync: &Resync,
    view: &ChainView,
    key: ChunkKey,
    to: BrickId,
    theirs: Option<ChunkSummary>,
    most: usize,
) -> Result<Option<Packed>, Status> {
    let push = Push::of(resync, view, key, to, theirs).await?;
    let Some((ranges, found)) = push.known_ranges() else { return Ok(None) };
    let weight = sectors::bytes_in(&ranges)
        + NAMING_BYTES * (ranges.len() + push.extents.len() + push.mask.words().count());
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
            // A corrupt block makes the patch larger than the logged writes.
            Ok(_) | Err(Status::Corrupt) => return Ok(None),
            Err(status) => return Err(status),
        }
    }
    Ok(Some(packed))
}

/// Sends parts. Returns the results of the first of them, at least one.
pub(super) async fn deliver(
    resync: &Resync,
    view: &ChainView,
    to: BrickId,
    parts: Vec<PatchPart>,
    payload: Bytes,
) -> Result<Vec<Result<(), Status>>, Status> {
    resync.metrics.resync_bytes.add(payload.len() as u64);
    let sent = parts.len();
    match ask(resync, view, to, BrickRequest::Patch { chain: view.chain, parts }, payload).await? {
        (BrickReply::Patched(taken), _) if (1..=sent).contains(&taken.len()) => Ok(taken
            .into_iter()
            .map(|part| part.map_err(|status| rejection(resync, to, CallError::Status(status))))
            .collect()),
        _ => Err(Status::Busy),
    }
}

async fn ask(
    resync: &Resync,
    view: &ChainView,
    to: BrickId,
    request: BrickRequest,
    payload: Bytes,
) -> Result<(BrickReply, Bytes), Status> {
    resync.cluster.ask(view, to, request, payload).await.map_err(|error| rejection(resync, to, error))
}

/// The status for a patch that the replica has not applied.
fn rejection(resync: &Resync, to: BrickId, error: CallError) -> Status {
    tracing::debug!(brick = %resync.cluster.id, %to, %error, "a replica rejected a patch");
    match error {
        CallError::Status(status @ (Status::Behind(_) | Status::Corrupt)) => status,
        error => status_of_call(&error),
    }
}

/// One transfer of a chunk.
struct Push<'a> {
    resync: &'a Resync,
    view: &'a ChainView,
    to: BrickId,
    mine: ChunkSummary,
    /// The extents of `mine`.
    extents: Vec<Extent>,
    /// Its mask.
    mask: Mask,
    theirs: Option<ChunkSummary>,
}

impl<'a> Push<'a> {
    async fn of(
        resync: &'a Resync,
        view: &'a ChainView,
        key: ChunkKey,
        to: BrickId,
        theirs: Option<ChunkSummary>,
    ) -> Result<Push<'a>, Status> {
        resync.copied.lock().mark(key);
        let ((Some(header), extents), mask) =
            resync.disk.run(move |store| Ok((store.extents(key)?, store.mask(key)?))).await?
        else {
            return Err(Status::Busy);
        };
        // A patched copy has no last writer.
        let mine = ChunkSummary { writer: None, ..summary(key, &header) };
        Ok(Push { resync, view, to, mine, extents, mask, theirs })
    }

    /// The ranges outside of which both copies are equal, unless their pieces have to be compared for that.
    fn known_ranges(&self) -> Option<(Vec<Extent>, Found)> {
        let Push { resync, mine, theirs, .. } = *self;
        if theirs.is_some_and(|theirs| (theirs.digest, theirs.len) == (mine.digest, mine.len)) {
            // The bytes are equal, so only the version is sent. A full brick accepts that.
            return Some((Vec::new(), Found::Written));
        }
        match resync.dirty_ranges.lock().between(
            mine.key,
            Stamp::of_summary(theirs.as_ref()),
            Stamp::of_summary(Some(&mine)),
        ) {
            Some(written) => Some((written, Found::Written)),
            None => (mine.len <= PIECE_BYTES).then(|| (everything(mine.len), Found::Differing)),
        }
    }

    /// Compares the pieces of both copies. [`Status::Corrupt`]: also if one of them has blocks beyond repair.
    async fn send_what_differs(&self) -> Result<u64, Status> {
        let Push { resync, view, to, mine, theirs, .. } = *self;
        let (_, ours) = our_pieces(resync, view, mine.key).await?;
        let ranges = match theirs {
            None => differing(&ours, &[], mine.len),
            Some(_) => {
                let Theirs { chunk, digests, .. } = their_pieces(resync, view, mine.key, to).await?;
                if Stamp::of_summary(chunk.as_ref()) != Stamp::of_summary(theirs.as_ref()) {
                    return Err(Status::Busy);
                }
                differing(&ours, &digests.ok_or(Status::Corrupt)?, mine.len)
            }
        };
        self.send(&ranges, Found::Differing).await
    }

    /// Sends the differences within these ranges. [`Status::Corrupt`] means that the replica cannot build the copy from
    /// them.
    async fn send(&self, ranges: &[Extent], found: Found) -> Result<u64, Status> {
        let mut sent = 0;
        for part in self.parts(ranges) {
            let (part, payload) = self.filled(part, found).await?;
            sent += payload.len() as u64;
            deliver(self.resync, self.view, self.to, vec![part], payload)
                .await?
                .into_iter()
                .try_for_each(identity)?;
        }
        self.resync.metrics.pushed_chunks.add(1);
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
            mask: Since(if at == 0 { self.mask.clone() } else { Mask::default() }),
            last: at == last,
            lost: Vec::new(),
        };
        batches.into_iter().enumerate().map(part).collect()
    }

    /// What has to be sent of a part, and its bytes.
    async fn filled(&self, part: PatchPart, found: Found) -> Result<(PatchPart, Bytes), Status> {
        let hull = sectors::hull(&part.ranges);
        let (read, lost) = read_for_copy(self.resync, self.view, self.mine.key, hull).await?;
        if read.version != self.mine.version {
            return Err(Status::Busy);
        }
        let ours = Window::new(hull, read.data);
        let ranges =
            if lost.is_empty() { self.narrowed(&ours, part.ranges, found).await? } else { vec![hull] };
        let payload = ours.gather(&ranges);
        Ok((PatchPart { ranges, lost, ..part }, payload))
    }

    /// The bytes of a batch of ranges that differ. If the replica's copy has changed, it rejects the patch later.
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

    /// The units of these ranges in which the replica's copy differs.
    async fn differing_units(
        &self,
        ours: &Window,
        ranges: Vec<Extent>,
        unit_bytes: u32,
    ) -> Result<Vec<Extent>, Status> {
        if sectors::bytes_in(&ranges) <= NOT_WORTH_A_CALL {
            return Ok(ranges);
        }
        let (chain, key, window) = (self.view.chain, self.mine.key, ours.clone());
        // The disk threads do the hashing.
        let (salt, ours) = self.resync.disk.run(move |_| Ok((window.key(), window))).await?;
        let request = BrickRequest::Digests { chain, key, ranges: ranges.clone(), unit_bytes, salt };
        let (_, theirs) = ask(self.resync, self.view, self.to, request, Bytes::new()).await?;
        self.resync.metrics.resync_bytes.add(theirs.len() as u64);
        let found =
            self.resync.disk.run(move |_| Ok(ours.differing(&ranges, unit_bytes, &salt, &theirs))).await?;
        found.ok_or(Status::Busy)
    }
}
