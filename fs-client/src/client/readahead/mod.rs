//! Reading ahead of a sequential reader. Each handle has one [`Readahead`], which does no I/O.
//!
//! 1. A piece is used only in the version of the content that it was requested in (`reads_ahead_never_show_old_bytes`).
//! 2. It is in proportion to what was read in order, in however small steps (`a_glance_reads_little_ahead`).
//! 3. A reader that skips most bytes is not sequential until it has read [`SLACK_BYTES`]
//!    (`page_faults_in_a_library_read_nothing_ahead`).

mod files;
mod stream;

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use tokio::sync::watch;
use wire::fair::OwnedPermit;

pub(crate) use files::{FIRST_BYTES, Fetch, Leased, MAX_WINDOW, NextFiles};
pub(crate) use stream::{Stream, Streams};

use super::rpc::PIECE_BYTES;
use crate::error::Error;

/// Kernel threads hand in the requests of one stream out of order, as far as the kernel itself reads ahead, and
/// twice that while one part is waited for and the next one asked for: a read this near to where the last one
/// ended still belongs to it.
const SLACK_BYTES: u64 = 8 * PIECE_BYTES;
/// Reads in a row before reading ahead begins.
const STREAK: u32 = 2;
/// Least that is read ahead.
const LEAST_BYTES: u64 = 256 << 10;
/// Most that is read ahead, for each byte that was read in order.
const AHEAD_A_BYTE: u64 = 8;
/// The granularity at which the consumed parts of a piece are recorded.
const PAGE_BYTES: u64 = 4096;

/// The result of a slot's read. `None` while it is in flight.
pub(crate) type Outcome = Option<Result<Bytes, Error>>;

/// A range of a file, out of what was read from `start` on. The result is short where that read was.
pub(crate) fn part_of(read: &Bytes, start: u64, range: &Range<u64>) -> Bytes {
    let inside = |at: u64| ((at - start) as usize).min(read.len());
    read.slice(inside(range.start)..inside(range.end))
}

/// A piece being read or read ahead.
#[derive(Debug)]
pub(crate) struct Slot {
    outcome: watch::Receiver<Outcome>,
    pub(crate) version: u64,
    /// How much of the piece was within the file.
    pub(crate) len: u64,
    /// Its pages whose last byte was not handed out yet.
    left: Vec<bool>,
    _room: Option<OwnedPermit>,
}

impl Slot {
    /// Of a read of `len` bytes that begins now.
    pub(crate) fn new(
        outcome: watch::Receiver<Outcome>,
        version: u64,
        len: u64,
        room: Option<OwnedPermit>,
    ) -> Slot {
        let left = vec![true; len.div_ceil(PAGE_BYTES) as usize];
        Slot { outcome, version, len, left, _room: room }
    }
}

/// The pieces read ahead for one handle, by number of the piece in the file.
#[derive(Debug, Default)]
pub(crate) struct Readahead {
    /// Where a sequential reader would go on.
    next: u64,
    streak: u32,
    /// Of the reads in that streak.
    streak_bytes: u64,
    /// Where that streak began.
    start: u64,
    pub(crate) slots: BTreeMap<u64, Slot>,
}

impl Readahead {
    /// Forgets everything.
    pub(crate) fn clear(&mut self) {
        self.slots.clear();
    }

    /// The outcome to wait for, if a range within one piece was requested in this version.
    pub(crate) fn find(&self, range: &Range<u64>, version: u64) -> Option<watch::Receiver<Outcome>> {
        let piece = range.start / PIECE_BYTES;
        let slot = self.slots.get(&piece)?;
        let is_within = range.end <= piece * PIECE_BYTES + slot.len;
        (slot.version == version && is_within).then(|| slot.outcome.clone())
    }

    /// Notes that a range within one piece was handed out. A piece that was handed out whole is not kept.
    pub(crate) fn took(&mut self, range: &Range<u64>) {
        let piece = range.start / PIECE_BYTES;
        let Some(slot) = self.slots.get_mut(&piece) else { return };
        let (from, to) = (range.start - piece * PIECE_BYTES, range.end - piece * PIECE_BYTES);
        let until = if to >= slot.len { slot.left.len() } else { (to / PAGE_BYTES) as usize };
        if let Some(pages) = slot.left.get_mut((from / PAGE_BYTES) as usize..until) {
            pages.fill(false);
        }
        if !slot.left.contains(&true) {
            self.slots.remove(&piece);
        }
    }

    /// Notes a read; returns the numbers of the pieces to be read ahead now.
    pub(crate) fn note(&mut self, offset: u64, len: u64, size: u64, most: u64) -> Range<u64> {
        let end = offset + len;
        let near = offset <= self.next.saturating_add(SLACK_BYTES)
            && self.next <= offset.saturating_add(SLACK_BYTES);
        if !near || (self.streak == 0 && offset != self.next) {
            self.streak = u32::from(offset == 0);
            self.streak_bytes = len;
            self.start = offset;
            self.next = end;
            self.clear();
            return 0..0;
        }
        self.streak = self.streak.saturating_add(1);
        self.streak_bytes = self.streak_bytes.saturating_add(len);
        self.next = self.next.max(end);
        let passed = self.next.saturating_sub(SLACK_BYTES) / PIECE_BYTES;
        self.slots.retain(|piece, _| *piece >= passed);
        let most = most.min(self.streak_bytes.saturating_mul(AHEAD_A_BYTE));
        let skips = self.streak_bytes < SLACK_BYTES.min((self.next - self.start) / 4 * 3);
        if self.streak < STREAK || self.streak_bytes < LEAST_BYTES || skips {
            return 0..0;
        }
        let ahead = (len.max(LEAST_BYTES) << (self.streak - STREAK).min(8)).min(most);
        let until = (self.next + ahead).min(size);
        if until <= self.next {
            return 0..0;
        }
        self.next / PIECE_BYTES..until.div_ceil(PIECE_BYTES)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A stream is noticed at its second read, and the window grows to its limit.
    #[test]
    fn a_stream_is_noticed_and_the_window_grows() {
        let mut ahead = Readahead::default();
        let size = 100 * MIB;
        assert!(ahead.note(0, 128 << 10, size, 8 * MIB).is_empty());
        assert_eq!(ahead.note(128 << 10, 128 << 10, size, 8 * MIB), 0..1);
        let mut widest = 0;
        for nth in 2..200 {
            let pieces = ahead.note(nth * (128 << 10), 128 << 10, size, 8 * MIB);
            widest = widest.max(pieces.end - pieces.start);
        }
        assert!((8..=9).contains(&widest), "{widest}");
    }

    /// A stream that is handed in out of order, by threads that wait for slow bricks, asks for each piece once.
    #[test]
    fn a_disordered_stream_asks_for_each_piece_once() {
        let (step, size) = (256 << 10, 64 * MIB);
        for seed in 0..50u64 {
            let mut ahead = Readahead::default();
            let (_done, outcome) = watch::channel::<Outcome>(None);
            let mut reads: Vec<u64> = (0..size / step).map(|nth| nth * step).collect();
            // Shuffle each of the kernel's read-ahead batches, except the first.
            for (nth, batch) in reads.chunks_mut((4 * MIB / step) as usize).enumerate().skip(1) {
                let turn = (seed * 31 + nth as u64 * 7) % batch.len() as u64;
                batch.rotate_left(turn as usize);
                if seed % 2 == 1 {
                    batch.reverse();
                }
            }
            let (mut asked, mut alone) = (0, 0);
            for offset in reads {
                for number in ahead.note(offset, step, size, 8 * MIB) {
                    ahead.slots.entry(number).or_insert_with(|| {
                        asked += 1;
                        Slot::new(outcome.clone(), 0, MIB, None)
                    });
                }
                match ahead.find(&(offset..offset + step), 0) {
                    Some(_) => ahead.took(&(offset..offset + step)),
                    None => alone += 1,
                }
            }
            assert!(asked <= 64 && alone <= 8, "seed {seed}: {asked} pieces, {alone} reads of their own");
        }
    }

    /// Rule 2.
    #[test]
    fn a_glance_reads_little_ahead() {
        let mut ahead = Readahead::default();
        let mut note = |nth: u64| ahead.note(nth * 4096, 4096, 1000 * MIB, 32 * MIB).end;
        assert_eq!((0..50).map(&mut note).max(), Some(0));
        assert_eq!((50..256).map(&mut note).max(), Some(9));
    }

    /// The kernel's reads around the page faults in one of NumPy's libraries, in KiB.
    #[test]
    fn page_faults_in_a_library_read_nothing_ahead() {
        let mut ahead = Readahead::default();
        let offsets = [0, 9368, 9888, 16, 512, 3148, 2008, 7944, 7680, 1984, 2724, 1652, 1360, 7212];
        let lens = [16, 512, 276, 496, 512, 512, 512, 512, 264, 24, 424, 332, 292, 468];
        for (offset, len) in offsets.into_iter().zip(lens) {
            assert!(ahead.note(offset << 10, len << 10, 10 * MIB, 32 * MIB).is_empty(), "at {offset}");
        }
    }

    #[test]
    fn a_long_reader_may_skip() {
        let mut ahead = Readahead::default();
        let first = (0..20).find(|nth| !ahead.note(nth * 2 * MIB, MIB, 1000 * MIB, 32 * MIB).is_empty());
        assert_eq!(first, Some(7));
    }

    /// A shell reads a page for each line, and goes back to the end of that.
    #[test]
    fn a_piece_stays_until_all_of_it_was_read() {
        let (mut ahead, len) = (Readahead::default(), MIB - 10);
        ahead.slots.insert(1, Slot::new(watch::channel(None).1, 0, len, None));
        let last = (0..len).step_by(100).find(|at| {
            ahead.took(&(MIB + at..MIB + len.min(at + 4096)));
            ahead.slots.is_empty()
        });
        assert_eq!(last, Some((len - 4096).next_multiple_of(100)));
    }

    /// Jumping about reads nothing ahead; nor does the end of the file.
    #[test]
    fn random_reads_read_nothing_ahead() {
        let mut ahead = Readahead::default();
        for nth in 0..50u64 {
            let offset = (nth * 7919 % 100) * 10 * MIB;
            assert!(ahead.note(offset, 4096, 1000 * MIB, 8 * MIB).is_empty());
        }
        let mut ahead = Readahead::default();
        assert!(ahead.note(0, MIB, MIB, 8 * MIB).is_empty());
        assert!(ahead.note(MIB, 0, MIB, 8 * MIB).is_empty());
    }
}
