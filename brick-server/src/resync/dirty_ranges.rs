//! The dirty-range log: which bytes of a chunk were written since it was in the state that a peer has.
//!
//! Each replica logs every write and truncation with the chunk's previous state. The entries of a chunk point back to
//! each other, like the records of a transaction in ARIES (Mohan et al., 1992). Walking back to a peer's copy gives the
//! bytes that the peer lacks. Ceph's "clean regions" serve the same purpose.
//!
//! 1. Those bytes make the peer's copy equal (`what_is_told_makes_an_older_copy_equal`).
//! 2. Other changes, such as a patch or a raised version, need no entry. The walk ends at them
//!    (`the_log_ends_at_an_unlogged_change`).
//! 3. The log is bounded (`the_oldest_steps_give_way`). Without it, [digests](super::pieces) find the differences.
//! 4. An entry relates two contents, on any brick. A [saved log](super::dirty_range_saver) may therefore be ahead of
//!    the store (`steps_that_a_crash_has_undone_are_passed_over`).

use std::collections::{HashMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use store::Header;
use tokio::time::Instant;
use wire::brick::{ChunkSummary, Extent};
use wire::chunk::ChunkKey;
use wire::id::ChunkVersion;

/// Ranges that are closer are joined, because naming a range costs as much. The ranges of a MiB then fit into one
/// request header.
const JOINED_WITHIN: u32 = 8;

/// Identifies a copy of a chunk. The default stands for a chunk that does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Stamp {
    version: ChunkVersion,
    len: u32,
    digest: u64,
}

impl Stamp {
    /// Version, length and digest in little endian: 20 bytes.
    pub fn encode(&self) -> Bytes {
        [&self.version.0.to_le_bytes()[..], &self.len.to_le_bytes(), &self.digest.to_le_bytes()]
            .concat()
            .into()
    }

    /// The stamp of a local copy.
    pub fn of(copy: Option<&Header>) -> Stamp {
        copy.map_or_else(Stamp::default, |&Header { version, len, digest, .. }| Stamp {
            version,
            len,
            digest,
        })
    }

    /// The stamp of a listed copy.
    pub fn of_summary(copy: Option<&ChunkSummary>) -> Stamp {
        let stamp = |&ChunkSummary { version, len, digest, .. }| Stamp { version, len, digest };
        copy.map_or_else(Stamp::default, stamp)
    }
}

/// One change of a chunk. Its encoding is a disk format (`steps_are_golden`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirtyRange {
    /// The chunk.
    pub key: ChunkKey,
    /// The copy before the change.
    pub before: Stamp,
    /// The copy after it.
    pub made: Stamp,
    /// No byte outside this range has changed.
    pub bytes: Range<u32>,
    /// Some replica was not serving.
    pub was_missed: bool,
}

#[derive(Debug)]
struct Entry {
    step: DirtyRange,
    /// The number of the entry that made `before`, if there is one.
    previous: Option<u64>,
    at: Instant,
}

/// The log of one brick.
#[derive(Debug)]
pub struct DirtyRangeLog {
    most_steps: usize,
    /// Of all chunks, oldest first.
    steps: VecDeque<Entry>,
    /// Number of the first of those.
    first: u64,
    /// Number of the last step of each chunk that has one.
    ends: HashMap<ChunkKey, u64>,
}

impl DirtyRangeLog {
    /// A log of at most `most_steps` entries.
    pub fn new(most_steps: usize) -> DirtyRangeLog {
        DirtyRangeLog { most_steps, steps: VecDeque::new(), first: 0, ends: HashMap::new() }
    }

    /// Logs a change.
    pub fn append(&mut self, step: DirtyRange, now: Instant) {
        if self.steps.len() >= self.most_steps {
            self.forget_oldest();
        }
        let previous = self.back_from(step.key, step.before).next().map(|(number, _)| number);
        self.ends.insert(step.key, self.next_number());
        self.steps.push_back(Entry { step, previous, at: now });
    }

    /// The ranges that were written to turn `theirs` into `ours`, in order. `None` if the log does not know.
    pub fn between(&self, key: ChunkKey, theirs: Stamp, ours: Stamp) -> Option<Vec<Extent>> {
        let mut written = Vec::new();
        for (_, Entry { step, .. }) in self.back_from(key, ours) {
            written.push(step.bytes.start..step.bytes.end.min(ours.len));
            if step.before == theirs {
                return Some(in_order(written));
            }
        }
        None
    }

    /// Whether the chunk's last change is known to have happened while a replica was not serving.
    pub fn was_missed(&self, key: ChunkKey) -> bool {
        self.last_of(key).is_some_and(|(_, last)| last.step.was_missed)
    }

    /// The number of the next entry.
    pub fn next_number(&self) -> u64 {
        self.first + self.steps.len() as u64
    }

    /// Up to `most` entries from `number` on, and the number that follows them.
    pub fn since(&self, number: u64, most: usize) -> (Vec<DirtyRange>, u64) {
        let from = number.max(self.first);
        let steps: Vec<_> =
            (from..).map_while(|number| Some(self.numbered(number)?.1.step.clone())).take(most).collect();
        let next = from + steps.len() as u64;
        (steps, next)
    }

    /// The entries that led to a copy, with their numbers, newest first.
    fn back_from(&self, key: ChunkKey, copy: Stamp) -> impl Iterator<Item = (u64, &Entry)> {
        std::iter::successors(self.last_of(key), |(_, later)| self.numbered(later.previous?))
            .skip_while(move |(_, entry)| entry.step.made != copy)
    }

    fn last_of(&self, key: ChunkKey) -> Option<(u64, &Entry)> {
        self.numbered(*self.ends.get(&key)?)
    }

    fn numbered(&self, number: u64) -> Option<(u64, &Entry)> {
        Some((number, self.steps.get(usize::try_from(number.checked_sub(self.first)?).ok()?)?))
    }

    /// Expires the entries from before `then`.
    pub fn forget_before(&mut self, then: Instant) {
        while self.steps.front().is_some_and(|step| step.at < then) {
            self.forget_oldest();
        }
        if self.steps.len() < self.steps.capacity() / 4 {
            self.steps.shrink_to(2 * self.steps.len());
            self.ends.shrink_to(2 * self.ends.len());
        }
    }

    fn forget_oldest(&mut self) {
        let Some(Entry { step, .. }) = self.steps.pop_front() else { return };
        if self.ends.get(&step.key) == Some(&self.first) {
            self.ends.remove(&step.key);
        }
        self.first += 1;
    }
}

fn in_order(mut written: Vec<Range<u32>>) -> Vec<Extent> {
    written.sort_unstable_by_key(|range| range.start);
    let mut ranges: Vec<Extent> = Vec::new();
    for Range { start, end } in written.into_iter().filter(|range| !range.is_empty()) {
        match ranges.last_mut() {
            Some(last) if start < last.end() + JOINED_WITHIN => last.len = end.max(last.end()) - last.offset,
            _ => ranges.push(Extent { offset: start, len: end - start }),
        }
    }
    ranges
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;
    use wire::id::Ino;

    use super::*;

    fn key(index: usize) -> ChunkKey {
        ChunkKey { ino: Ino(1), index: index as u64 }
    }

    fn stamp(version: u64, len: usize) -> Stamp {
        Stamp { version: ChunkVersion(version), len: len as u32, digest: 0 }
    }

    /// The step to a version writes one byte, at a hundred times its number.
    fn step(chunk: usize, to: u64) -> DirtyRange {
        let (at, before, made) = (to as u32 * 100, stamp(to - 1, 9000), stamp(to, 9000));
        DirtyRange { key: key(chunk), before, made, bytes: at..at + 1, was_missed: false }
    }

    fn write(log: &mut DirtyRangeLog, chunk: usize, to: u64, now: Instant) {
        log.append(step(chunk, to), now);
    }

    fn told(log: &DirtyRangeLog, chunk: usize, from: u64, to: u64) -> Option<Vec<u32>> {
        let ranges = log.between(key(chunk), stamp(from, 9000), stamp(to, 9000))?;
        Some(ranges.iter().map(|range| range.offset).collect())
    }

    proptest! {
        /// Rule 1, from every copy that there was, and no byte is told that is far from all that was written since.
        #[test]
        fn what_is_told_makes_an_older_copy_equal(
            changes in prop::collection::vec((0usize..3, 0usize..400, 1usize..40, any::<bool>()), 1..40),
        ) {
            let mut log = DirtyRangeLog::new(64);
            // Of each chunk, by version: for each byte, the version that wrote it.
            let mut copies = vec![vec![Vec::<u64>::new()]; 3];
            for (chunk, from, len, extends) in changes {
                let (version, before) = (copies[chunk].len() as u64, copies[chunk].last().unwrap());
                let mut after = before.clone();
                // A hole does not.
                after.resize(if extends { before.len().max(from + len) } else { before.len() }, 0);
                after.iter_mut().skip(from).take(len).for_each(|byte| *byte = version);
                let (before, made) = (stamp(version - 1, before.len()), stamp(version, after.len()));
                let bytes = from as u32..(from + len) as u32;
                log.append(DirtyRange { key: key(chunk), before, made, bytes, was_missed: false }, Instant::now());
                copies[chunk].push(after);
            }
            for (chunk, copies) in copies.iter().enumerate() {
                let (ours, older) = copies.split_last().unwrap();
                for (version, theirs) in (0u64..).zip(older) {
                    let now = stamp(older.len() as u64, ours.len());
                    let ranges = log.between(key(chunk), stamp(version, theirs.len()), now).unwrap();
                    prop_assert!(ranges.windows(2).all(|two| two[0].end() + JOINED_WITHIN <= two[1].offset));
                    let mut copy = theirs.clone();
                    copy.resize(ours.len(), 0);
                    for range in ranges.iter().map(|range| range.offset as usize..range.end() as usize) {
                        // Or beyond the end, where a hole was made before it grew.
                        let may_differ = |at: usize| ours[at] > version || at >= theirs.len();
                        prop_assert!(may_differ(range.start) && may_differ(range.end - 1));
                        copy[range.clone()].copy_from_slice(&ours[range]);
                    }
                    prop_assert_eq!(&copy, ours);
                }
            }
        }
    }

    /// Rule 2.
    #[test]
    fn the_log_ends_at_an_unlogged_change() {
        let mut log = DirtyRangeLog::new(64);
        for version in [1, 2, 4, 5] {
            write(&mut log, 0, version, Instant::now());
        }
        assert_eq!(told(&log, 0, 3, 5), Some(vec![400, 500]));
        assert_eq!([0, 1, 2].map(|from| told(&log, 0, from, 5)), [None, None, None]);
        let (theirs, ours) = (stamp(3, 9000), stamp(5, 9000));
        for (theirs, ours) in [
            (Stamp { digest: 1, ..theirs }, ours),
            (Stamp { len: 1, ..theirs }, ours),
            (stamp(6, 9000), ours),
            (theirs, Stamp { len: 1, ..ours }),
            (theirs, stamp(6, 9000)),
        ] {
            assert_eq!(log.between(key(0), theirs, ours), None, "{theirs:?} {ours:?}");
        }
    }

    #[test]
    fn a_chunk_counts_as_missed_until_all_take_a_change() {
        let mut log = DirtyRangeLog::new(64);
        log.append(DirtyRange { was_missed: true, ..step(0, 1) }, Instant::now());
        write(&mut log, 1, 1, Instant::now());
        assert_eq!([0, 1, 2].map(|chunk| log.was_missed(key(chunk))), [true, false, false]);
        write(&mut log, 0, 2, Instant::now());
        assert!(!log.was_missed(key(0)));
    }

    /// Rule 4: the store came back with version 3.
    #[test]
    fn steps_that_a_crash_has_undone_are_passed_over() {
        let mut log = DirtyRangeLog::new(64);
        (1..=5).for_each(|version| write(&mut log, 0, version, Instant::now()));
        assert_eq!((told(&log, 0, 1, 3), told(&log, 0, 4, 3)), (Some(vec![200, 300]), None));
        log.append(DirtyRange { before: stamp(3, 9000), ..step(0, 9) }, Instant::now());
        assert_eq!((told(&log, 0, 2, 9), told(&log, 0, 4, 9)), (Some(vec![300, 900]), None));
    }

    #[test]
    fn steps_are_golden() {
        let (before, made) = (Stamp { digest: 5, ..stamp(3, 4) }, Stamp { digest: 8, ..stamp(6, 7) });
        let step = DirtyRange { key: key(2), before, made, bytes: 9..10, was_missed: true };
        assert_eq!(postcard::to_vec(&step).unwrap(), [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 1]);
    }

    /// Rule 3.
    #[test]
    fn the_oldest_steps_give_way() {
        let (mut log, start) = (DirtyRangeLog::new(3), Instant::now());
        let after = |seconds| start + Duration::from_secs(seconds);
        write(&mut log, 1, 1, start);
        (1..=4).for_each(|version| write(&mut log, 0, version, after(version)));
        assert_eq!((told(&log, 1, 0, 1), told(&log, 0, 0, 4)), (None, None));
        assert_eq!(told(&log, 0, 1, 4), Some(vec![200, 300, 400]));
        assert_eq!(log.since(0, 2), (vec![step(0, 2), step(0, 3)], 4));
        assert_eq!(log.since(4, 2), (vec![step(0, 4)], 5));
        log.forget_before(after(3));
        assert_eq!((told(&log, 0, 1, 4), told(&log, 0, 2, 4)), (None, Some(vec![300, 400])));
        log.forget_before(after(5));
        assert_eq!((log.steps.capacity(), log.ends.capacity()), (0, 0));
    }
}
