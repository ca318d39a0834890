//! The write-back cache of one file, as a state machine. It does no I/O and reads no clock.
//!
//! ```text
//!   write ──> dirty ──> in flight ──> acknowledged ──> durable ──> forgotten, once the stored size covers it
//!                        ^     │           │              │
//!                        │     v           v              v
//!                        └──── unsent <── a brick restarted, or the lease was lost
//! ```
//!
//! 1. Data is sent only under the write lease, and the lease ends only when the cache is clean or discarded. No other
//!    client can therefore write between a write and its replay.
//! 2. Two requests in flight never overlap.
//! 3. A flush follows the commit of the writes that it covers. The namespace therefore stores no size and no mtime for
//!    data that the bricks may lose.
//!
//! `simulation` checks all three with several clients and faults, against one register per byte.

mod attributes;
mod dirty;
mod holes;
#[cfg(test)]
mod simulation;
mod unstable;

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use wire::chunk::BLOCK_BYTES;
use wire::durability::{Holders, Verdict};
use wire::meta::{Attr, AttrChanges, FileState, MAX_FLUSHED_RANGES, Timestamp, WriteMode, Written};
use wire::ranges::Ranges;

pub(crate) use attributes::{Barrier, Flushing, joined};
pub(crate) use unstable::Content;

use super::lease::WriteLease;
use attributes::Unflushed;
use dirty::Dirty;
use holes::HoleLog;
use unstable::{Extent, Stage, Unstable, overlapping};

/// A file with more dirty bytes than this sends them, even if no piece is whole.
const MAX_DIRTY_BYTES: u64 = 8 << 20;

/// A request to send to the bricks. It lies within one chunk.
#[derive(Debug, Clone)]
pub(crate) struct Piece {
    pub(crate) offset: u64,
    pub(crate) content: Content,
    pub(crate) is_replay: bool,
}

/// What became of a [`Piece`].
#[derive(Debug, Clone)]
pub(crate) enum Outcome {
    Acknowledged {
        holders: Holders,
        allocated_delta_bytes: i64,
    },
    /// It may not have arrived, and has to be sent again.
    Retry,
    /// It is lost. The caller reports the error.
    Failed,
}

/// The acknowledged writes that a round of commits is to make durable.
#[derive(Debug)]
pub(crate) struct Uncommitted {
    /// The number of the last acknowledgement before the round.
    ack: u64,
    /// The round covers all writes up to this one. `None`: some had yet to be sent.
    covers: Option<u64>,
    /// [`Writeback::losses`] before the round.
    losses: u64,
    /// Their replicas, without repetitions.
    pub(crate) holders: Vec<Holders>,
}

#[derive(Debug)]
struct Flight {
    piece: Piece,
    write: u64,
    /// The part of [`Writeback::window_bytes`] that it takes.
    window_bytes: u64,
    /// [`Writeback::losses`] when it was sent.
    losses: u64,
    is_discarded: bool,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub(crate) struct Writeback {
    pub(crate) lease: WriteLease,
    pub(crate) holes: HoleLog,
    dirty: Dirty,
    flights: BTreeMap<u64, Flight>,
    /// The sum of their `window_bytes`. Scattered writes make thousands of flights, and each write needs the sum.
    flying_bytes: u64,
    unstable: Unstable,
    unflushed: Unflushed,
    /// The size and the number of truncations in the namespace's last reply under the lease.
    stored: (u64, u64),
    /// All writes up to this one are committed, since the lease was last lost.
    committed: u64,
    /// The data that the bricks have committed under the present grant, and that no flush has reported.
    committed_data: Ranges,
    acks: u64,
    losses: u64,
}

/// What the cache holds.
impl Writeback {
    /// Whether the lease can be released.
    pub(crate) fn is_clean(&self) -> bool {
        self.flights.is_empty() && self.has_no_writes()
    }

    fn has_no_writes(&self) -> bool {
        let is_flying = self.flights.values().any(|flight| !flight.is_discarded);
        self.dirty.total() == 0 && !is_flying && self.unstable.is_empty() && !self.is_unflushed()
    }

    pub(crate) fn is_unflushed(&self) -> bool {
        self.needs_flush(&self.barrier())
    }

    pub(crate) fn needs_flush(&self, barrier: &Barrier) -> bool {
        self.unflushed.has(barrier)
    }

    pub(crate) fn has_deferred(&self) -> bool {
        self.unflushed.has_deferred()
    }

    /// The attribute changes that wait for the next flush.
    pub(crate) fn deferred(&self) -> AttrChanges {
        self.unflushed.deferred_changes()
    }

    /// All writes so far.
    pub(crate) fn barrier(&self) -> Barrier {
        self.unflushed.all
    }

    /// Whether the bricks have acknowledged all writes up to a barrier, apart from those that failed.
    pub(crate) fn has_sent(&self, barrier: &Barrier) -> bool {
        !self.dirty.holds(barrier.write)
            && self.flights.values().all(|flight| flight.write > barrier.write)
            && self.unstable.unsent().all(|(_, extent)| extent.write > barrier.write)
    }

    /// Whether the bricks have committed those writes.
    pub(crate) fn has_committed(&self, barrier: &Barrier) -> bool {
        self.committed >= barrier.write && self.has_sent(barrier)
    }

    /// Rule 3. A flush that truncates the file to `new_size` needs no commit of the data that it removes.
    pub(crate) fn may_flush(&self, barrier: &Barrier, new_size: Option<u64>) -> bool {
        let keeps_only_durable =
            |size| self.unstable.within(&(0..size)).all(|(_, extent)| extent.stage == Stage::Durable);
        self.has_committed(barrier) || (self.has_sent(barrier) && new_size.is_some_and(keeps_only_durable))
    }

    /// Whether there is dirty data, and the bricks have got none of the unflushed writes.
    pub(crate) fn is_all_dirty(&self) -> bool {
        self.dirty.total() > 0
            && self.flights.is_empty()
            && self.unstable.is_empty()
            && !self.unflushed.is_any_acknowledged()
    }

    pub(crate) fn has_due(&self) -> bool {
        self.dirty.has_due()
    }

    /// The bytes of new writes that the bricks have not acknowledged.
    pub(crate) fn window_bytes(&self) -> u64 {
        self.dirty.total() + self.flying_bytes
    }

    /// The memory that is kept for replays, in bytes.
    pub(crate) fn unstable_bytes(&self) -> u64 {
        self.unstable.cost()
    }

    /// The bytes that are not known to be durable.
    pub(crate) fn undurable_bytes(&self) -> u64 {
        let unstable = self
            .unstable
            .iter()
            .filter(|extent| extent.stage != Stage::Durable)
            .map(|extent| &extent.content);
        let flying =
            self.flights.values().filter(|flight| !flight.is_discarded).map(|flight| &flight.piece.content);
        self.dirty.total() + unstable.chain(flying).map(Content::data_bytes).sum::<u64>()
    }

    /// How often the lease was lost. The end of a session truncates the data past the stored size.
    pub(crate) fn losses(&self) -> u64 {
        self.losses
    }

    /// The end of the furthest unflushed write.
    pub(crate) fn end(&self) -> u64 {
        self.unflushed.end()
    }

    /// The answer to a glimpse.
    pub(crate) fn written(&self) -> Option<Written> {
        // Programs such as `tar --sparse` take a file without blocks for a hole.
        let buffered = self.window_bytes().next_multiple_of(u64::from(BLOCK_BYTES)).cast_signed();
        let written = self.unflushed.written()?;
        let mtime = self.unflushed.later_mtime().unwrap_or(written.mtime);
        Some(Written { mtime, allocated_delta_bytes: written.allocated_delta_bytes + buffered, ..written })
    }

    /// Adds the unflushed writes and attribute changes to stored attributes.
    pub(crate) fn apply_to(&self, attr: &mut Attr) {
        self.unflushed.apply_to(attr);
        attr.allocated_bytes += self.window_bytes().next_multiple_of(u64::from(BLOCK_BYTES));
    }

    /// The data in a range that the bricks may not have, oldest first. A read lays it over what the bricks return.
    pub(crate) fn overlay(&self, range: &Range<u64>) -> Vec<(u64, Bytes)> {
        // A shared write is committed before it returns, and another client may have overwritten it since.
        if range.is_empty() || self.lease.is(WriteMode::Shared) {
            return Vec::new();
        }
        // Committed extents count too: the namespace may truncate them before the client learns that its session has
        // ended.
        let unstable = self.unstable.within(range);
        let flying = self.flights_within(range).filter(|(_, flight)| !flight.is_discarded);
        let older = unstable.map(|(at, extent)| extent.content.within(at, range));
        let newer = flying.map(|(at, flight)| flight.piece.content.within(at, range));
        older.chain(newer).chain(self.dirty.overlapping(range.start, range.end)).collect()
    }

    fn flights_within(&self, range: &Range<u64>) -> impl Iterator<Item = (u64, &Flight)> {
        overlapping(&self.flights, range, |flight| flight.piece.content.len())
    }
}

/// Operations of programs. The caller holds the lease.
impl Writeback {
    pub(crate) fn write(&mut self, offset: u64, data: &[u8], now: Timestamp) {
        let write = self.unflushed.wrote(offset + data.len() as u64, now);
        self.dirty.insert(offset, data, write);
        self.holes.touch(offset..offset + data.len() as u64);
        if self.dirty.total() > MAX_DIRTY_BYTES {
            self.hurry();
        }
    }

    /// Punches a hole in each range. A range lies within one chunk and within the file. All earlier writes are sent.
    pub(crate) fn punch(&mut self, ranges: impl IntoIterator<Item = Range<u64>>, now: Timestamp) {
        debug_assert!(self.has_sent(&self.barrier()));
        let write = self.unflushed.wrote(0, now);
        for Range { start, end } in ranges {
            let stage = Stage::Unsent { is_replay: false };
            self.unstable.insert(start, Extent { content: Content::Zeros(end - start), write, stage });
        }
    }

    /// Records a change that needs no data sent: the file grows to `end`, or has committed clones up to there.
    pub(crate) fn modify(&mut self, end: u64, allocated_delta_bytes: i64, now: Timestamp) {
        self.unflushed.wrote(end, now);
        self.unflushed.acknowledged(end, allocated_delta_bytes);
    }

    /// Records attribute changes for the next flush.
    pub(crate) fn defer(&mut self, changes: &AttrChanges, at: Timestamp) {
        self.unflushed.defer(changes, at);
    }

    /// The namespace has refused the deferred changes.
    pub(crate) fn drop_deferred(&mut self) {
        self.unflushed.drop_deferred();
    }
}

/// Requests to the bricks and the namespace, and their replies.
impl Writeback {
    /// Makes all dirty data due.
    pub(crate) fn hurry(&mut self) {
        self.dirty.hurry();
    }

    /// The pieces to send now. Each is in flight until [`Writeback::landed`].
    pub(crate) fn take_pieces(&mut self) -> Vec<Piece> {
        let mut pieces = Vec::new();
        if self.lease.grant().is_none() {
            return pieces;
        }
        let is_free = |(at, extent): &(u64, &Extent)| {
            self.flights_within(&(*at..at + extent.content.len())).next().is_none()
        };
        for offset in self.unstable.unsent().filter(is_free).map(|(at, _)| at).collect::<Vec<_>>() {
            let Some(Extent { content, write, stage }) = self.unstable.remove(offset) else { continue };
            let is_replay = stage == Stage::Unsent { is_replay: true };
            pieces.push(self.launch(Piece { offset, content, is_replay }, write, 0));
        }
        let flights = &self.flights;
        let is_blocked = |start, end| {
            overlapping(flights, &(start..end), |flight| flight.piece.content.len()).next().is_some()
        };
        for (offset, bytes, write) in self.dirty.take_due(is_blocked) {
            let window_bytes = bytes.len() as u64;
            pieces.push(self.launch(
                Piece { offset, content: Content::Data(bytes), is_replay: false },
                write,
                window_bytes,
            ));
        }
        pieces
    }

    fn launch(&mut self, piece: Piece, write: u64, window_bytes: u64) -> Piece {
        let flight =
            Flight { piece: piece.clone(), write, window_bytes, losses: self.losses, is_discarded: false };
        self.flying_bytes += window_bytes;
        self.flights.insert(piece.offset, flight);
        piece
    }

    /// Whether the piece in flight at this offset may still be sent.
    pub(crate) fn is_wanted(&self, offset: u64) -> bool {
        self.flights.get(&offset).is_some_and(|flight| !flight.is_discarded && flight.losses == self.losses)
    }

    /// Ends a flight. Returns whether data is lost by it.
    pub(crate) fn landed(&mut self, offset: u64, outcome: Outcome) -> bool {
        let is_current = self.is_wanted(offset);
        let flight = self.flights.remove(&offset);
        self.flying_bytes -= flight.as_ref().map_or(0, |flight| flight.window_bytes);
        let Some(flight) = flight.filter(|flight| !flight.is_discarded) else {
            return false;
        };
        let Flight { piece: Piece { content, is_replay, .. }, write, .. } = flight;
        let stage = match outcome {
            Outcome::Acknowledged { holders, allocated_delta_bytes } => {
                self.unflushed
                    .acknowledged(offset + content.len(), if is_replay { 0 } else { allocated_delta_bytes });
                self.acks += 1;
                if is_current {
                    Stage::Acknowledged { holders, ack: self.acks }
                } else {
                    Stage::Unsent { is_replay: true }
                }
            }
            Outcome::Failed if is_current => return true,
            Outcome::Failed | Outcome::Retry => Stage::Unsent { is_replay },
        };
        self.unstable.insert(offset, Extent { content, write, stage });
        false
    }

    /// What a round of commits has to cover for the writes up to a barrier.
    pub(crate) fn uncommitted(&self, barrier: &Barrier) -> Uncommitted {
        let mut all: Vec<Holders> = Vec::new();
        for extent in self.unstable.iter().filter(|extent| extent.write <= barrier.write) {
            if let Stage::Acknowledged { holders, .. } = &extent.stage
                && !all.contains(holders)
            {
                all.push(holders.clone());
            }
        }
        let covers = self.has_sent(barrier).then_some(barrier.write);
        Uncommitted { ack: self.acks, covers, losses: self.losses, holders: all }
    }

    /// Applies the verdicts of that round.
    pub(crate) fn committed(&mut self, round: &Uncommitted, judge: impl Fn(&Holders) -> Verdict) {
        let is_durable = round.holders.iter().all(|holders| judge(holders) == Verdict::Durable);
        if let Some(write) = round.covers.filter(|_| is_durable && round.losses == self.losses) {
            self.committed = self.committed.max(write);
        }
        let is_confirmed = |stage: &Stage| {
            matches!(stage, Stage::Acknowledged { holders, ack }
                if *ack <= round.ack && round.holders.contains(holders) && judge(holders) == Verdict::Durable)
        };
        let mut data = Ranges::default();
        let mut holes = Ranges::default();
        for (at, extent) in
            self.unstable.within(&(0..u64::MAX)).filter(|(_, extent)| is_confirmed(&extent.stage))
        {
            let confirmed = if extent.content.data_bytes() > 0 { &mut data } else { &mut holes };
            confirmed.insert(at..at + extent.content.len());
        }
        self.add_committed_data(data.iter());
        self.holes.add_punched(&holes);
        let size = self.stored.0;
        self.unstable.advance(|stage, end| match &stage {
            Stage::Acknowledged { holders, ack } if *ack <= round.ack && round.holders.contains(holders) => {
                match judge(holders) {
                    Verdict::Durable => (end > size).then_some(Stage::Durable),
                    Verdict::Replay => Some(Stage::Unsent { is_replay: true }),
                    Verdict::Unknown => Some(stage),
                }
            }
            _ => Some(stage),
        });
    }

    /// What to flush for the writes up to a barrier.
    pub(crate) fn flushing(&self, barrier: &Barrier) -> Flushing {
        self.unflushed.flushing(barrier)
    }

    /// Records bytes that the bricks have committed, for the next flush.
    pub(crate) fn add_committed_data(&mut self, ranges: impl IntoIterator<Item = Range<u64>>) {
        self.committed_data.extend(ranges);
        self.committed_data.keep_longest(MAX_FLUSHED_RANGES);
    }

    /// Whether a flush may report data in this range.
    pub(crate) fn has_committed_data(&self, range: Range<u64>) -> bool {
        self.committed_data.overlaps(range)
    }

    /// The committed data that a flush reports. The end of a session would remove any that is past the stored size.
    pub(crate) fn committed_data(&self, flushing: &Flushing) -> Ranges {
        let end = flushing.written.map_or(0, |written| written.end.max(self.stored.0));
        self.committed_data.within(0..end)
    }

    /// No later flush reports these bytes, unless they are written again.
    pub(crate) fn drop_committed_data(&mut self, ranges: impl IntoIterator<Item = Range<u64>>) {
        ranges.into_iter().for_each(|range| self.committed_data.remove(range));
    }

    /// The namespace has stored a flush. [`Writeback::stored`] follows.
    pub(crate) fn flushed(&mut self, flushing: &Flushing) {
        self.unflushed.flushed(flushing);
        if self.unflushed.written().is_none() {
            self.holes = HoleLog::default();
        }
    }

    /// The namespace has stored all data up to a flush inline.
    pub(crate) fn stored_inline(&mut self, flushing: &Flushing) {
        if flushing.write == self.barrier().write {
            self.dirty = Dirty::default();
        }
        self.dirty.renumber_after(flushing.write);
    }

    /// Takes the file's state from a reply to a grant or a flush. A truncation that it shows is this client's own, and
    /// came after all writes that were sent. That holds even if the reply to the truncation was lost.
    pub(crate) fn stored(&mut self, file: &FileState) {
        let (size, truncations) = (file.attr.size, file.versions.truncations);
        if std::mem::replace(&mut self.stored, (size, truncations)).1 != truncations {
            self.unstable.cut(&(size..u64::MAX));
            self.committed_data.remove(size..u64::MAX);
            self.unflushed.truncated(size, self.dirty.end());
        }
        self.unstable.advance(|stage, end| (stage != Stage::Durable || end > size).then_some(stage));
    }

    /// The client cannot rely on its grant any more. Returns false if that leaves writes which cannot be resumed.
    pub(crate) fn lose_lease(&mut self) -> bool {
        (self.losses, self.committed) = (self.losses + 1, 0);
        if self.has_no_writes() {
            self.lease.end();
            return true;
        }
        self.unstable.advance(|stage, _| {
            Some(if matches!(stage, Stage::Unsent { .. }) {
                stage
            } else {
                Stage::Unsent { is_replay: true }
            })
        });
        self.lease.lose()
    }

    /// Drops all writes. A lost lease ends with them.
    pub(crate) fn discard(&mut self) {
        (self.dirty, self.unstable) = Default::default();
        self.flights.values_mut().for_each(|flight| flight.is_discarded = true);
        self.unflushed.discard();
        if self.lease.is_lost() {
            self.lease.end();
        }
    }
}
