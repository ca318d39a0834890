//! Streams: large files that are read without the kernel's page cache, on mounts that enable this. The page cache takes
//! a fifth of the processor time of a read, and most large files are read once, in order. This module does part of its
//! work for other access patterns. `docs/internals/fuse.md` has the reasons and the costs.
//!
//! 1. A handle is a stream only if no other handle on this client has the file open, because many readers share the
//!    kernel's pages (`tests`: `readers_share_pages`).
//! 2. A stream's cached data is used only in the version of the inode that it was read in
//!    (`what_is_kept_is_what_the_file_had`).
//! 3. At most the configured number of streams exist, and each caches at most [`KEPT_BYTES`]
//!    (`what_was_used_last_is_kept`).
//! 4. A file that a stream has read at random uses the page cache while the client remembers that (`tests`:
//!    `who_jumps_about_gets_pages_next_time`).

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use wire::chunk::BLOCK_BYTES;
use wire::id::Ino;

use super::{PIECE_BYTES, part_of};

/// Shortest file that is streamed.
const LEAST_BYTES: u64 = 64 << 20;
/// The limit on a stream's cached data, not counting read-ahead.
const KEPT_BYTES: u64 = 32 << 20;
/// A reader that reads at this many new positions counts as random.
const JUMPS: u64 = 1000;
/// Files of which that is remembered.
const MOST_REMEMBERED: usize = 1024;
const BLOCK: u64 = BLOCK_BYTES as u64;

/// Decides which handles become streams.
#[derive(Debug)]
pub(crate) struct Streams {
    places: Arc<Semaphore>,
    /// The latest last.
    jumped_in: Mutex<VecDeque<Ino>>,
}

impl Streams {
    pub(crate) fn new(most: u16) -> Self {
        Self { places: Arc::new(Semaphore::new(most.into())), jumped_in: Mutex::default() }
    }

    /// Whether another stream can begin. Most mounts allow none.
    pub(crate) fn has_place(&self) -> bool {
        self.places.available_permits() > 0
    }

    /// A stream for a file of this size, if that is likely to pay.
    pub(crate) fn begin(&self, ino: Ino, size: u64) -> Option<Stream> {
        if size < LEAST_BYTES || self.remembers(ino) {
            return None;
        }
        Some(Stream { recent: Mutex::default(), _place: self.places.clone().try_acquire_owned().ok()? })
    }

    /// What a stream reads for a range within one piece: the range, and what it will likely want next.
    pub(crate) fn widen(&self, (ino, stream): (Ino, &Stream), range: &Range<u64>, size: u64) -> Range<u64> {
        let (wider, has_jumped_about) = stream.recent.lock().widen(range, size);
        if has_jumped_about {
            self.remember(ino);
        }
        wider
    }

    fn remember(&self, ino: Ino) {
        let mut jumped_in = self.jumped_in.lock();
        if jumped_in.len() == MOST_REMEMBERED {
            jumped_in.pop_front();
        }
        jumped_in.push_back(ino);
    }

    fn remembers(&self, ino: Ino) -> bool {
        self.jumped_in.lock().contains(&ino)
    }
}

/// The state of a handle that is a stream.
#[derive(Debug)]
pub(crate) struct Stream {
    recent: Mutex<Recent>,
    _place: OwnedSemaphorePermit,
}

impl Stream {
    /// The bytes, if they are kept.
    pub(crate) fn find(&self, version: u64, range: &Range<u64>) -> Option<Bytes> {
        self.recent.lock().find(version, range)
    }

    /// Caches the data of a read.
    pub(crate) fn keep(&self, version: u64, range: Range<u64>, bytes: Bytes) {
        self.recent.lock().keep(version, range, bytes);
    }
}

/// Parts of a file as they were read from bricks; the one that was not used for longest goes first. Pure.
#[derive(Debug, Default)]
struct Recent {
    /// Of the inode.
    version: u64,
    /// By where they begin.
    parts: BTreeMap<u64, Part>,
    /// Where they begin, by when they were used last.
    uses: BTreeMap<u64, u64>,
    clock: u64,
    bytes: u64,
    jumps: u64,
}

#[derive(Debug)]
struct Part {
    end: u64,
    /// Zeros follow.
    bytes: Bytes,
    used: u64,
}

impl Recent {
    fn find(&mut self, version: u64, range: &Range<u64>) -> Option<Bytes> {
        let (start, part) = self.parts.range_mut(..=range.start).next_back()?;
        if version != self.version || part.end < range.end {
            return None;
        }
        self.clock += 1;
        self.uses.remove(&std::mem::replace(&mut part.used, self.clock));
        self.uses.insert(self.clock, *start);
        Some(part_of(&part.bytes, *start, range))
    }

    /// Widens a range within one piece of a file of `size` bytes to whole blocks. A read that continues a cached part
    /// doubles its size, as Linux's read-ahead does. Also returns whether this read shows the reader to be random.
    fn widen(&mut self, range: &Range<u64>, size: u64) -> (Range<u64>, bool) {
        let start = range.start / BLOCK * BLOCK;
        let before = self.parts.range(..=range.start).next_back().filter(|(_, part)| part.end >= range.start);
        let len = before.map_or(0, |(start, part)| 2 * (part.end - start));
        let piece_end = (start / PIECE_BYTES + 1) * PIECE_BYTES;
        let end = range.end.max(start + len).next_multiple_of(BLOCK).min(piece_end).min(size);
        self.jumps += u64::from(before.is_none());
        (start..end, before.is_none() && self.jumps == JUMPS)
    }

    /// Caches data that was requested in `version`, unless a later version is known.
    fn keep(&mut self, version: u64, range: Range<u64>, bytes: Bytes) {
        if version < self.version {
            return;
        }
        if version > self.version {
            *self = Recent { version, jumps: self.jumps, ..Recent::default() };
        }
        // They would hide it.
        while let Some((&start, _)) = self.parts.range(range.clone()).next() {
            self.forget(start);
        }
        self.clock += 1;
        self.bytes += cost(&range);
        self.uses.insert(self.clock, range.start);
        self.parts.insert(range.start, Part { end: range.end, bytes, used: self.clock });
        while self.bytes > KEPT_BYTES
            && let Some((_, &start)) = self.uses.first_key_value()
        {
            self.forget(start);
        }
    }

    fn forget(&mut self, start: u64) {
        if let Some(part) = self.parts.remove(&start) {
            self.uses.remove(&part.used);
            self.bytes -= cost(&(start..part.end));
        }
    }
}

/// The accounted size of a part, in bytes.
fn cost(range: &Range<u64>) -> u64 {
    (range.end - range.start).max(BLOCK)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// A range of a file whose bytes encode their offset and version.
    fn content(version: u64, range: &Range<u64>) -> Bytes {
        range.clone().map(|at| (at % 251 + version) as u8).collect()
    }

    /// Reads as a stream does; how many bytes had to come from bricks.
    fn read(recent: &mut Recent, range: Range<u64>) -> u64 {
        if recent.find(0, &range).is_some() {
            return 0;
        }
        let (wider, _) = recent.widen(&range, 1 << 40);
        recent.keep(0, wider.clone(), Bytes::new());
        wider.end - wider.start
    }

    proptest! {
        /// Rule 2, also for replies that arrive after a change. Each read covers the wanted range and stays within one
        /// piece.
        #[test]
        fn what_is_kept_is_what_the_file_had(
            steps in prop::collection::vec((0..60_000u64, 1..9_000u64, 0..10u8), 1..100),
        ) {
            let (mut recent, mut version, size) = (Recent::default(), 1, MIB + 35_000);
            for (at, len, what) in steps {
                let start = MIB - 30_000 + at;
                let range = start..(start + len).min(if start < MIB { MIB } else { size });
                version += u64::from(what == 0);
                if let Some(found) = recent.find(version, &range) {
                    prop_assert_eq!(found, content(version, &range));
                    continue;
                }
                let (wider, _) = recent.widen(&range, size);
                prop_assert!(wider.start <= range.start && range.end <= wider.end && wider.end <= size);
                prop_assert_eq!(wider.start / MIB, (wider.end - 1) / MIB);
                let asked_in = version - u64::from(what == 1);
                recent.keep(asked_in, wider.clone(), content(asked_in, &wider));
                prop_assert!(asked_in < version || recent.find(version, &range).is_some());
            }
        }
    }

    /// Rule 3.
    #[test]
    fn what_was_used_last_is_kept() {
        let (mut recent, index) = (Recent::default(), 0..100);
        for nth in 1..100 {
            assert_eq!(read(&mut recent, index.clone()), if nth == 1 { BLOCK } else { 0 });
            assert_eq!(read(&mut recent, 2 * nth * MIB..(2 * nth + 1) * MIB), MIB);
            assert!(recent.bytes <= KEPT_BYTES && recent.uses.len() == recent.parts.len());
        }
        assert_eq!(read(&mut recent, 180 * MIB..181 * MIB), 0);
        assert_eq!(read(&mut recent, 2 * MIB..3 * MIB), MIB);
    }

    #[test]
    fn the_last_files_that_were_jumped_in_are_remembered() {
        let (streams, last) = (Streams::new(1), MOST_REMEMBERED as u64);
        (0..=last).for_each(|ino| streams.remember(Ino(ino)));
        assert_eq!([0, 1, last].map(|ino| streams.remembers(Ino(ino))), [false, true, true]);
    }

    /// Columns that are read side by side in small steps take few calls and little more than their bytes, and are no jumps.
    #[test]
    fn who_goes_on_is_given_more_and_more() {
        let mut recent = Recent::default();
        let steps = (0..2 * MIB).step_by(512).flat_map(|at| [at, 100 * MIB + at, 200 * MIB + at]);
        let fetched: Vec<u64> = steps.map(|at| read(&mut recent, at..at + 512)).filter(|n| *n > 0).collect();
        assert!(fetched.len() < 60 && fetched.iter().sum::<u64>() == 6 * MIB, "{fetched:?}");
        assert_eq!(recent.jumps, 3);
    }
}
