//! Which bytes of a chunk were written since it was as another member has it.
//!
//! Every member notes each change that it shows, with what the chunk was before. The steps of a chunk point back to each other, as the
//! records of a transaction do in ARIES (Mohan et al., 1992). Walking back to the copy of a member that was away gives what it has
//! missed, or lost with its memory, to the byte and without a question. Ceph's "clean regions" serve the same end.
//!
//! 1. The bytes that are told, laid over the other copy, make it equal (`what_is_told_makes_an_older_copy_equal`).
//! 2. Nobody has to report what else happens to a chunk (a cut, a copy from elsewhere, another number): the next step does not fit the last
//!    one then, and nothing is told of earlier copies (`a_trail_ends_where_something_else_happened`).
//! 3. It is in memory, and bounded (`the_oldest_steps_give_way`). Where nothing is told, [digests](super::pieces) find what differs.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;

use tokio::time::Instant;
use wire::brick::{ChunkSummary, Extent};
use wire::chunk::ChunkKey;
use wire::id::ChunkVersion;

use crate::store::Header;

/// Ranges that are fewer bytes apart are told as one: naming a range costs as much. So those of a MiB fit the header of one call.
const JOINED_WITHIN: u32 = 8;

/// What tells a copy of a chunk from every other one. The default is that there is none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stamp {
    version: ChunkVersion,
    len: u32,
    digest: u64,
}

impl Stamp {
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

#[derive(Debug)]
struct Step {
    key: ChunkKey,
    before: Stamp,
    bytes: Range<u32>,
    /// Number of the step that made the chunk what it was before, if one did.
    previous: Option<u64>,
    at: Instant,
}

/// The last step of a chunk.
#[derive(Debug, Clone, Copy)]
struct End {
    number: u64,
    /// What it made of the chunk.
    made: Stamp,
    /// A member was away.
    was_missed: bool,
}

/// See the module's head.
#[derive(Debug)]
pub struct Trails {
    most_steps: usize,
    /// Of all chunks, oldest first.
    steps: VecDeque<Step>,
    /// Number of the first of those.
    first: u64,
    /// Of each chunk that has a step.
    ends: HashMap<ChunkKey, End>,
}

impl Trails {
    /// That keeps so many steps at most.
    pub fn new(most_steps: usize) -> Trails {
        Trails { most_steps, steps: VecDeque::new(), first: 0, ends: HashMap::new() }
    }

    /// These bytes of a chunk were changed, and no others.
    pub fn note(&mut self, key: ChunkKey, (before, after): (Stamp, Stamp), bytes: Range<u32>, now: Instant) {
        if self.steps.len() >= self.most_steps {
            self.forget_oldest();
        }
        let end = End { number: self.first + self.steps.len() as u64, made: after, was_missed: false };
        let previous = self.ends.insert(key, end).filter(|last| last.made == before).map(|last| last.number);
        self.steps.push_back(Step { key, before, bytes, previous, at: now });
    }

    /// What was written to make `theirs` into `ours`, in order and within that; nothing if it is not known.
    pub fn between(&self, key: ChunkKey, theirs: Stamp, ours: Stamp) -> Option<Vec<Extent>> {
        let mut number = self.ends.get(&key).filter(|end| end.made == ours)?.number;
        let mut written = Vec::new();
        loop {
            let step = self.steps.get(usize::try_from(number.checked_sub(self.first)?).ok()?)?;
            written.push(step.bytes.start..step.bytes.end.min(ours.len));
            if step.before == theirs {
                return Some(in_order(written));
            }
            number = step.previous?;
        }
    }

    /// The last change of a chunk was made while a member was away.
    pub fn missed(&mut self, key: ChunkKey) {
        self.ends.entry(key).and_modify(|end| end.was_missed = true);
    }

    /// Whether that is remembered of a chunk.
    pub fn was_missed(&self, key: ChunkKey) -> bool {
        self.ends.get(&key).is_some_and(|end| end.was_missed)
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
        let Some(step) = self.steps.pop_front() else { return };
        if self.ends.get(&step.key).is_some_and(|end| end.number == self.first) {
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
    fn write(trails: &mut Trails, chunk: usize, to: u64, now: Instant) {
        let at = to as u32 * 100;
        trails.note(key(chunk), (stamp(to - 1, 9000), stamp(to, 9000)), at..at + 1, now);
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
                let stamps = (stamp(version - 1, before.len()), stamp(version, after.len()));
                trails.note(key(chunk), stamps, from as u32..(from + len) as u32, Instant::now());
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
        (0..2).for_each(|chunk| write(&mut trails, chunk, 1, Instant::now()));
        trails.missed(key(0));
        assert_eq!([0, 1, 2].map(|chunk| trails.was_missed(key(chunk))), [true, false, false]);
        write(&mut trails, 0, 2, Instant::now());
        assert!(!trails.was_missed(key(0)));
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
        trails.forget_before(after(3));
        assert_eq!((told(&trails, 0, 1, 4), told(&trails, 0, 2, 4)), (None, Some(vec![300, 400])));
        trails.forget_before(after(5));
        assert_eq!((trails.steps.capacity(), trails.ends.capacity()), (0, 0));
    }
}
