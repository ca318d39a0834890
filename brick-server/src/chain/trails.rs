//! Which bytes of a chunk were written since it was as another member has it.
//!
//! Every member notes each change that it shows and each cut, with what the chunk was before. The steps of a chunk point back to each other, as the
//! records of a transaction do in ARIES (Mohan et al., 1992). Walking back to the copy of a member that was away gives what it has
//! missed, or lost with its memory, to the byte and without a question. Ceph's "clean regions" serve the same end.
//!
//! 1. The bytes that are told, laid over the other copy, make it equal (`what_is_told_makes_an_older_copy_equal`).
//! 2. Nobody has to report what else happens to a chunk (a copy from elsewhere, another number): the next step does not fit the last
//!    one then, and nothing is told of earlier copies (`a_trail_ends_where_something_else_happened`).
//! 3. It is bounded (`the_oldest_steps_give_way`). Where nothing is told, [digests](super::pieces) find what differs.
//! 4. A step is true of two contents, whoever has them. So those [of an earlier life](crate::background::trails) need not end where the
//!    store does (`steps_that_a_crash_has_undone_are_passed_over`).

use std::collections::{HashMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use wire::brick::{ChunkSummary, Extent};
use wire::chunk::ChunkKey;
use wire::id::ChunkVersion;

use crate::store::Header;

/// Ranges that are fewer bytes apart are told as one: naming a range costs as much. So those of a MiB fit the header of one call.
const JOINED_WITHIN: u32 = 8;

/// What tells a copy of a chunk from every other one. The default is that there is none.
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

    /// Of a copy here.
    pub fn of(copy: Option<&Header>) -> Stamp {
        copy.map_or_else(Stamp::default, |&Header { version, len, digest, .. }| Stamp {
            version,
            len,
            digest,
        })
    }

    /// Of one that somebody tells of.
    pub fn told(copy: Option<&ChunkSummary>) -> Stamp {
        let stamp = |&ChunkSummary { version, len, digest, .. }| Stamp { version, len, digest };
        copy.map_or_else(Stamp::default, stamp)
    }
}

/// One change of a chunk. It goes to the disk as it is (`steps_are_golden`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// The chunk.
    pub key: ChunkKey,
    /// What it was,
    pub before: Stamp,
    /// and what it became.
    pub made: Stamp,
    /// No others were changed.
    pub bytes: Range<u32>,
    /// A member was away.
    pub was_missed: bool,
}

#[derive(Debug)]
struct Noted {
    step: Step,
    /// Number of the step that made the chunk what it was before, if one did.
    previous: Option<u64>,
    at: Instant,
}

/// See the module's head.
#[derive(Debug)]
pub struct Trails {
    most_steps: usize,
    /// Of all chunks, oldest first.
    steps: VecDeque<Noted>,
    /// Number of the first of those.
    first: u64,
    /// Number of the last step of each chunk that has one.
    ends: HashMap<ChunkKey, u64>,
}

impl Trails {
    /// That keeps so many steps at most.
    pub fn new(most_steps: usize) -> Trails {
        Trails { most_steps, steps: VecDeque::new(), first: 0, ends: HashMap::new() }
    }

    /// A chunk was changed.
    pub fn note(&mut self, step: Step, now: Instant) {
        if self.steps.len() >= self.most_steps {
            self.forget_oldest();
        }
        let previous = self.back_from(step.key, step.before).next().map(|(number, _)| number);
        self.ends.insert(step.key, self.next_number());
        self.steps.push_back(Noted { step, previous, at: now });
    }

    /// What was written to make `theirs` into `ours`, in order and within that; nothing if it is not known.
    pub fn between(&self, key: ChunkKey, theirs: Stamp, ours: Stamp) -> Option<Vec<Extent>> {
        let mut written = Vec::new();
        for (_, Noted { step, .. }) in self.back_from(key, ours) {
            written.push(step.bytes.start..step.bytes.end.min(ours.len));
            if step.before == theirs {
                return Some(in_order(written));
            }
        }
        None
    }

    /// Whether the last change of a chunk is known to have been made while a member was away.
    pub fn was_missed(&self, key: ChunkKey) -> bool {
        self.last_of(key).is_some_and(|(_, last)| last.step.was_missed)
    }

    /// The number that the next step gets.
    pub fn next_number(&self) -> u64 {
        self.first + self.steps.len() as u64
    }

    /// So many steps at most, from a number on or from the oldest; and the number of the one behind them.
    pub fn since(&self, number: u64, most: usize) -> (Vec<Step>, u64) {
        let from = number.max(self.first);
        let steps: Vec<_> =
            (from..).map_while(|number| Some(self.numbered(number)?.1.step.clone())).take(most).collect();
        let next = from + steps.len() as u64;
        (steps, next)
    }

    /// The steps that have led to a copy, with their numbers, the latest first.
    fn back_from(&self, key: ChunkKey, copy: Stamp) -> impl Iterator<Item = (u64, &Noted)> {
        std::iter::successors(self.last_of(key), |(_, later)| self.numbered(later.previous?))
            .skip_while(move |(_, noted)| noted.step.made != copy)
    }

    fn last_of(&self, key: ChunkKey) -> Option<(u64, &Noted)> {
        self.numbered(*self.ends.get(&key)?)
    }

    fn numbered(&self, number: u64) -> Option<(u64, &Noted)> {
        Some((number, self.steps.get(usize::try_from(number.checked_sub(self.first)?).ok()?)?))
    }

    /// Nobody will ask for what was written before then.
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
        let Some(Noted { step, .. }) = self.steps.pop_front() else { return };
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
    fn step(chunk: usize, to: u64) -> Step {
        let (at, before, made) = (to as u32 * 100, stamp(to - 1, 9000), stamp(to, 9000));
        Step { key: key(chunk), before, made, bytes: at..at + 1, was_missed: false }
    }

    fn write(trails: &mut Trails, chunk: usize, to: u64, now: Instant) {
        trails.note(step(chunk, to), now);
    }

    fn told(trails: &Trails, chunk: usize, from: u64, to: u64) -> Option<Vec<u32>> {
        let ranges = trails.between(key(chunk), stamp(from, 9000), stamp(to, 9000))?;
        Some(ranges.iter().map(|range| range.offset).collect())
    }

    proptest! {
        /// Rule 1, from every copy that there was, and no byte is told that is far from all that was written since.
        #[test]
        fn what_is_told_makes_an_older_copy_equal(
            changes in prop::collection::vec((0usize..3, 0usize..400, 1usize..40, any::<bool>()), 1..40),
        ) {
            let mut trails = Trails::new(64);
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
                trails.note(Step { key: key(chunk), before, made, bytes, was_missed: false }, Instant::now());
                copies[chunk].push(after);
            }
            for (chunk, copies) in copies.iter().enumerate() {
                let (ours, older) = copies.split_last().unwrap();
                for (version, theirs) in (0u64..).zip(older) {
                    let now = stamp(older.len() as u64, ours.len());
                    let ranges = trails.between(key(chunk), stamp(version, theirs.len()), now).unwrap();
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
    fn a_trail_ends_where_something_else_happened() {
        let mut trails = Trails::new(64);
        for version in [1, 2, 4, 5] {
            write(&mut trails, 0, version, Instant::now());
        }
        assert_eq!(told(&trails, 0, 3, 5), Some(vec![400, 500]));
        assert_eq!([0, 1, 2].map(|from| told(&trails, 0, from, 5)), [None, None, None]);
        let (theirs, ours) = (stamp(3, 9000), stamp(5, 9000));
        for (theirs, ours) in [
            (Stamp { digest: 1, ..theirs }, ours),
            (Stamp { len: 1, ..theirs }, ours),
            (stamp(6, 9000), ours),
            (theirs, Stamp { len: 1, ..ours }),
            (theirs, stamp(6, 9000)),
        ] {
            assert_eq!(trails.between(key(0), theirs, ours), None, "{theirs:?} {ours:?}");
        }
    }

    #[test]
    fn a_chunk_counts_as_missed_until_all_take_a_change() {
        let mut trails = Trails::new(64);
        trails.note(Step { was_missed: true, ..step(0, 1) }, Instant::now());
        write(&mut trails, 1, 1, Instant::now());
        assert_eq!([0, 1, 2].map(|chunk| trails.was_missed(key(chunk))), [true, false, false]);
        write(&mut trails, 0, 2, Instant::now());
        assert!(!trails.was_missed(key(0)));
    }

    /// Rule 4: the store came back with version 3.
    #[test]
    fn steps_that_a_crash_has_undone_are_passed_over() {
        let mut trails = Trails::new(64);
        (1..=5).for_each(|version| write(&mut trails, 0, version, Instant::now()));
        assert_eq!((told(&trails, 0, 1, 3), told(&trails, 0, 4, 3)), (Some(vec![200, 300]), None));
        trails.note(Step { before: stamp(3, 9000), ..step(0, 9) }, Instant::now());
        assert_eq!((told(&trails, 0, 2, 9), told(&trails, 0, 4, 9)), (Some(vec![300, 900]), None));
    }

    #[test]
    fn steps_are_golden() {
        let (before, made) = (Stamp { digest: 5, ..stamp(3, 4) }, Stamp { digest: 8, ..stamp(6, 7) });
        let step = Step { key: key(2), before, made, bytes: 9..10, was_missed: true };
        assert_eq!(postcard::to_stdvec(&step).unwrap(), [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 1]);
    }

    /// Rule 3.
    #[test]
    fn the_oldest_steps_give_way() {
        let (mut trails, start) = (Trails::new(3), Instant::now());
        let after = |seconds| start + Duration::from_secs(seconds);
        write(&mut trails, 1, 1, start);
        (1..=4).for_each(|version| write(&mut trails, 0, version, after(version)));
        assert_eq!((told(&trails, 1, 0, 1), told(&trails, 0, 0, 4)), (None, None));
        assert_eq!(told(&trails, 0, 1, 4), Some(vec![200, 300, 400]));
        assert_eq!(trails.since(0, 2), (vec![step(0, 2), step(0, 3)], 4));
        assert_eq!(trails.since(4, 2), (vec![step(0, 4)], 5));
        trails.forget_before(after(3));
        assert_eq!((told(&trails, 0, 1, 4), told(&trails, 0, 2, 4)), (None, Some(vec![300, 400])));
        trails.forget_before(after(5));
        assert_eq!((trails.steps.capacity(), trails.ends.capacity()), (0, 0));
    }
}
