//! The index's write buffer: committed changes that the index does not have yet.
//!
//! The engine flushes the buffer when it has grown, and at each checkpoint. If another program has filled the disk, the
//! index rejects the flush. The changes then stay here, and a [spill](super::spill) replaces the journal segment.
//!
//! 1. Buffer and index together answer like an index that has every change (`buffer_and_index_act_as_one`).
//! 2. The buffer holds only the latest value of each header and group, so overwrites do not make it grow
//!    (`store_works_without_free_disk_space`).
//! 3. It is flushed in slices, so that no commit waits long and any freed space helps. The mark moves with the last
//!    slice. After a crash, the changes since the mark cover whichever slices the index has
//!    (`buffer_and_index_act_as_one`, `crashes_keep_what_was_committed`).
//! 4. A spill applies only to an index that has all slices flushed before it (`spill_needs_the_earlier_slices`).
//!
//! There is one writer. Readers check the buffer first and hold no lock while they query the index. A change that
//! leaves the buffer in between is found in the index.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use wire::chunk::ChunkKey;
use wire::id::ChainId;

use super::record::{change_at, push_change};
use super::spill::Spill;
use crate::index::record::{Group, Header};
use crate::index::{Index, IndexChange, IndexError};

/// The cost to the index of removing a chunk's groups, expressed in bytes of changes.
const WIPE_BYTES: u64 = 2 << 10;
/// The page size up to which a listing grows while it skips removed chunks.
const PAGE: usize = 4096;

/// The record that a change affects. The changes of one chunk are applied in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Wipe,
    Header,
    Group(u32),
}

impl Part {
    const LAST: Part = Part::Group(u32::MAX);
}

/// The size of a set of changes.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Size {
    /// Their bytes in a spill.
    bytes: u64,
    /// Their cost to the index, expressed in bytes.
    weight: u64,
}

impl Size {
    fn of(part: Part, encoded: &[u8]) -> Size {
        let bytes = encoded.len() as u64;
        Size { bytes, weight: if part == Part::Wipe { WIPE_BYTES } else { bytes } }
    }

    fn add(&mut self, more: Size) {
        *self = Size { bytes: self.bytes + more.bytes, weight: self.weight + more.weight };
    }

    fn take(&mut self, less: Size) {
        *self = Size { bytes: self.bytes - less.bytes, weight: self.weight - less.weight };
    }
}

#[derive(Debug, Default)]
struct Changes {
    /// The changes in the journal's encoding. A decoded [`Group`] takes four times the memory.
    encoded: BTreeMap<(ChunkKey, Part), Box<[u8]>>,
    size: Size,
    /// Their weight when the index last rejected a flush, or 0 if it has accepted one since.
    rejected_at: u64,
    /// The index's [progress](Index::progress) that they build on.
    base: u64,
    /// The index has all of the journal's records up to this one.
    after: u64,
    /// With these changes it has those up to this one.
    upto: u64,
}

/// The changes of one flush.
struct Slice {
    changes: Vec<IndexChange>,
    size: Size,
    /// Where the rest begins, if there is any.
    rest: Option<(ChunkKey, Part)>,
}

fn decode(encoded: &[u8]) -> Result<IndexChange, IndexError> {
    let found = change_at(encoded, 0).map(|(change, _)| change);
    found.ok_or_else(|| IndexError::Failed("a change in the write buffer is malformed".to_owned()))
}

impl Changes {
    fn of(&self, key: ChunkKey, from: Part) -> impl Iterator<Item = (Part, &[u8])> {
        self.encoded.range((key, from)..=(key, Part::LAST)).map(|((_, part), encoded)| (*part, &**encoded))
    }

    fn put(&mut self, change: &IndexChange, scratch: &mut Vec<u8>) {
        let (key, part) = match change {
            IndexChange::Wipe(key) => (*key, Part::Wipe),
            IndexChange::Header(key, _) => (*key, Part::Header),
            IndexChange::Group(key, number, _) => (*key, Part::Group(*number)),
        };
        if part == Part::Wipe {
            let groups: Vec<Part> = self.of(key, Part::Group(0)).map(|(part, _)| part).collect();
            for group in groups {
                self.remove(key, group);
            }
        }
        scratch.clear();
        push_change(scratch, change);
        self.size.add(Size::of(part, scratch));
        if let Some(before) = self.encoded.insert((key, part), scratch[..].into()) {
            self.size.take(Size::of(part, &before));
        }
    }

    fn remove(&mut self, key: ChunkKey, part: Part) {
        if let Some(gone) = self.encoded.remove(&(key, part)) {
            self.size.take(Size::of(part, &gone));
        }
    }

    /// The first changes up to about `weight`. A chunk's changes stay together, so that the index has one version of
    /// it.
    fn slice(&self, weight: u64) -> Result<Slice, IndexError> {
        let (mut slice, mut last) = (Slice { changes: Vec::new(), size: Size::default(), rest: None }, None);
        for (&(key, part), encoded) in &self.encoded {
            if last.replace(key).is_some_and(|last| last != key) && slice.size.weight >= weight {
                slice.rest = Some((key, part));
                break;
            }
            slice.changes.push(decode(encoded)?);
            slice.size.add(Size::of(part, encoded));
        }
        Ok(slice)
    }

    fn get(&self, key: ChunkKey, part: Part) -> Result<Option<IndexChange>, IndexError> {
        self.encoded.get(&(key, part)).map(|encoded| decode(encoded)).transpose()
    }

    fn has(&self, key: ChunkKey, part: Part) -> bool {
        self.encoded.contains_key(&(key, part))
    }

    /// Up to `max` headers after `after`. `None` marks a removed chunk.
    fn headers(
        &self,
        after: Option<ChunkKey>,
        max: usize,
    ) -> Result<BTreeMap<ChunkKey, Option<Header>>, IndexError> {
        let from = after.map_or(Unbounded, |key| Excluded((key, Part::LAST)));
        let mut page = BTreeMap::new();
        for (_, encoded) in
            self.encoded.range((from, Unbounded)).filter(|((_, part), _)| *part == Part::Header).take(max)
        {
            if let IndexChange::Header(key, header) = decode(encoded)? {
                page.insert(key, header);
            }
        }
        Ok(page)
    }
}

/// An index, and the changes that it lacks. Every method that can fail gives the index's [`IndexError`].
#[derive(Debug)]
pub struct WriteBuffer<I> {
    index: I,
    changes: RwLock<Changes>,
}

impl<I: Index> WriteBuffer<I> {
    /// Wraps an index, and loads the newest spill that applies to it.
    pub fn open(index: I, spills: &[Option<Spill>]) -> Result<WriteBuffer<I>, IndexError> {
        let (applied, base) = (index.applied()?, index.progress()?);
        let mut changes = Changes { base, after: applied, upto: applied, ..Changes::default() };
        let fitting = spills.iter().flatten().filter(|spill| spill.base <= base && spill.upto > applied);
        if let Some(spill) = fitting.max_by_key(|spill| spill.upto) {
            let (mut at, mut scratch) = (0, Vec::new());
            while at < spill.changes.len() {
                let malformed = || IndexError::Failed("the spill file is malformed".to_owned());
                let (change, end) = change_at(&spill.changes, at).ok_or_else(malformed)?;
                changes.put(&change, &mut scratch);
                at = end;
            }
            changes.upto = spill.upto;
        }
        Ok(WriteBuffer { index, changes: RwLock::new(changes) })
    }

    fn read_changes(&self) -> RwLockReadGuard<'_, Changes> {
        self.changes.read()
    }

    fn change(&self) -> RwLockWriteGuard<'_, Changes> {
        self.changes.write()
    }

    /// See [`Index::header`].
    pub fn header(&self, key: ChunkKey) -> Result<Option<Header>, IndexError> {
        let known = self.read_changes().get(key, Part::Header)?;
        match known {
            Some(IndexChange::Header(_, header)) => Ok(header),
            _ => self.index.header(key),
        }
    }

    /// See [`Index::group`].
    pub fn group(&self, key: ChunkKey, number: u32) -> Result<Option<Group>, IndexError> {
        let changes = self.read_changes();
        let (known, is_wiped) = (changes.get(key, Part::Group(number))?, changes.has(key, Part::Wipe));
        drop(changes);
        match known {
            Some(IndexChange::Group(_, _, group)) => Ok(Some(group).filter(|group| !group.is_empty())),
            _ if is_wiped => Ok(None),
            _ => self.index.group(key, number),
        }
    }

    /// See [`Index::cached`].
    pub fn cached(&self, key: ChunkKey, group: Option<u32>) -> Option<IndexChange> {
        let changes = self.changes.try_read()?;
        let known = changes.get(key, group.map_or(Part::Header, Part::Group)).ok()?;
        let wiped = || {
            let number = group.filter(|_| changes.has(key, Part::Wipe))?;
            Some(IndexChange::Group(key, number, Group::default()))
        };
        let known = known.or_else(wiped);
        drop(changes);
        known.or_else(|| self.index.cached(key, group))
    }

    /// Whether [`WriteBuffer::cached`] would find the record. It decodes none of the buffer.
    pub fn is_cached(&self, key: ChunkKey, group: Option<u32>) -> bool {
        let Some(changes) = self.changes.try_read() else { return false };
        let is_here = match group {
            Some(number) => changes.has(key, Part::Group(number)) || changes.has(key, Part::Wipe),
            None => changes.has(key, Part::Header),
        };
        drop(changes);
        is_here || self.index.cached(key, group).is_some()
    }

    /// See [`Index::groups`].
    pub fn groups(&self, key: ChunkKey) -> Result<Vec<(u32, Group)>, IndexError> {
        let (mut known, mut is_wiped) = (BTreeMap::new(), false);
        for (_, encoded) in self.read_changes().of(key, Part::Wipe) {
            match decode(encoded)? {
                IndexChange::Wipe(_) => is_wiped = true,
                IndexChange::Header(..) => {}
                IndexChange::Group(_, number, group) => drop(known.insert(number, group)),
            }
        }
        if !is_wiped {
            let stored = self.index.groups(key)?;
            if known.is_empty() {
                return Ok(stored);
            }
            for (number, group) in stored {
                known.entry(number).or_insert(group);
            }
        }
        Ok(known.into_iter().filter(|(_, group)| !group.is_empty()).collect())
    }

    /// See [`Index::headers`].
    pub fn headers(
        &self,
        chain: Option<ChainId>,
        mut after: Option<ChunkKey>,
        max: usize,
    ) -> Result<Vec<(ChunkKey, Header)>, IndexError> {
        let (mut out, mut step) = (Vec::new(), max);
        while out.len() < max {
            let mut page = self.read_changes().headers(after, step)?;
            for (key, header) in self.index.headers(chain, after, step)? {
                page.entry(key).or_insert(Some(header));
            }
            let is_last = page.len() < step;
            // Both pages are complete up to the first `step` keys.
            for (key, header) in page.into_iter().take(step) {
                out.extend(header.filter(|header| header.is_of(chain)).map(|header| (key, header)));
                after = Some(key);
            }
            if is_last {
                break;
            }
            // Many consecutive chunks may have been removed.
            step = step.saturating_mul(2).min(max.max(PAGE));
        }
        out.truncate(max);
        Ok(out)
    }

    /// See [`Index::each_group`]; in no order.
    pub fn each_group(&self, see: &mut dyn FnMut(ChunkKey, u32, &Group)) -> Result<(), IndexError> {
        let changes = self.read_changes();
        self.index.each_group(&mut |key, number, group| {
            if !changes.has(key, Part::Wipe) && !changes.has(key, Part::Group(number)) {
                see(key, number, group);
            }
        })?;
        for encoded in changes.encoded.values() {
            match decode(encoded)? {
                IndexChange::Group(key, number, group) if !group.is_empty() => see(key, number, &group),
                _ => {}
            }
        }
        Ok(())
    }

    /// The last journal record in the buffer or the index, or 0.
    pub fn applied(&self) -> u64 {
        self.read_changes().upto
    }

    /// Adds the changes of the next journal record.
    pub fn note(&self, record: &[IndexChange], seq: u64) {
        let (mut changes, mut scratch) = (self.change(), Vec::new());
        record.iter().for_each(|change| changes.put(change, &mut scratch));
        changes.upto = seq;
    }

    /// Whether the weight has reached `bytes`, or has grown by `bytes` since the index rejected a flush.
    pub fn has_grown(&self, bytes: u64) -> bool {
        let changes = self.read_changes();
        changes.size.weight >= changes.rejected_at + bytes
    }

    /// The size of the changes in a spill, or `None` if the index is up to date.
    pub fn pending_bytes(&self) -> Option<u64> {
        let changes = self.read_changes();
        (changes.after != changes.upto).then_some(changes.size.bytes)
    }

    /// Writes a slice with a weight of about `bytes` to the index. If that fails, the slice stays in the buffer.
    pub fn flush_to_index(&self, bytes: u64) -> Result<(), IndexError> {
        if self.pending_bytes().is_none() {
            return Ok(());
        }
        let changes = self.read_changes();
        let slice = changes.slice(bytes)?;
        let mark = if slice.rest.is_some() { changes.after } else { changes.upto };
        drop(changes);
        let written = self.index.write(&slice.changes, mark).and_then(|()| self.index.progress());
        let mut changes = self.change();
        changes.rejected_at = changes.size.weight;
        (changes.base, changes.after, changes.rejected_at) = (written?, mark, 0);
        changes.size.take(slice.size);
        let rest = slice.rest.map(|rest| changes.encoded.split_off(&rest)).unwrap_or_default();
        let taken = std::mem::replace(&mut changes.encoded, rest);
        // Readers need not wait while its memory is freed.
        drop(changes);
        drop(taken);
        Ok(())
    }

    /// All changes, as a spill.
    pub fn spill(&self) -> Spill {
        let changes = self.read_changes();
        let encoded: Vec<&[u8]> = changes.encoded.values().map(|encoded| &**encoded).collect();
        Spill { base: changes.base, upto: changes.upto, changes: encoded.concat().into() }
    }

    /// See [`Index::written_bytes`].
    pub fn written_bytes(&self) -> u64 {
        self.index.written_bytes()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;
    use wire::id::{ChunkVersion, Ino};

    use super::*;
    use crate::index::memory::MemIndex;
    use crate::index::record::Slot;

    const CHUNKS: u64 = 8;
    const GROUPS: u32 = 3;

    #[derive(Debug, Clone)]
    enum Step {
        Note(Vec<IndexChange>),
        /// Flushes a slice of this weight. `Some`: the index is full, and the flag says whether it still applies the
        /// slice.
        Flush(u64, Option<bool>),
        /// Only the index and the spills survive.
        Restart,
    }

    fn key(index: u64) -> ChunkKey {
        ChunkKey { ino: Ino(1), index }
    }

    fn change() -> impl Strategy<Value = IndexChange> {
        let header = |digest| {
            let (chain, version) = (ChainId(digest as u32 % 2), ChunkVersion(1));
            Header { chain, version, len: 1, blocks: 1, digest, delta_blocks: 0, writer: None }
        };
        let group = |checksum: Option<u32>| {
            let mut group = Group::default();
            group.slots[0] = checksum.map(|checksum| Slot { position: 1, checksum });
            group
        };
        prop_oneof![
            1 => (0..CHUNKS).prop_map(|n| IndexChange::Wipe(key(n))),
            3 => (0..CHUNKS, any::<Option<u64>>()).prop_map(move |(n, of)| IndexChange::Header(key(n), of.map(header))),
            4 => (0..CHUNKS, 0..GROUPS, any::<Option<u32>>())
                .prop_map(move |(n, number, checksum)| IndexChange::Group(key(n), number, group(checksum))),
        ]
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => prop::collection::vec(change(), 0..6).prop_map(Step::Note),
            3 => (0..4000u64, any::<Option<bool>>()).prop_map(|(bytes, rejection)| Step::Flush(bytes, rejection)),
            1 => Just(Step::Restart),
        ]
    }

    fn compare(buffer: &WriteBuffer<MemIndex>, model: &MemIndex) {
        assert_eq!(buffer.applied(), model.applied().unwrap());
        for key in (0..CHUNKS).map(key) {
            assert_eq!(buffer.header(key).unwrap(), model.header(key).unwrap());
            assert_eq!(buffer.groups(key).unwrap(), model.groups(key).unwrap());
            for number in 0..GROUPS {
                assert_eq!(buffer.group(key, number).unwrap(), model.group(key, number).unwrap());
            }
            for (after, max) in [(None, key.index as usize), (Some(key), 1), (Some(key), 3)] {
                for chain in [None, Some(ChainId(1))] {
                    assert_eq!(
                        buffer.headers(chain, after, max).unwrap(),
                        model.headers(chain, after, max).unwrap()
                    );
                }
            }
        }
        let (mut found, mut wanted) = (Vec::new(), Vec::new());
        buffer.each_group(&mut |key, number, group| found.push((key, number, *group))).unwrap();
        model.each_group(&mut |key, number, group| wanted.push((key, number, *group))).unwrap();
        found.sort_by_key(|(key, number, _)| (*key, *number));
        assert_eq!(found, wanted);
        let (changes, mut size) = (buffer.read_changes(), Size::default());
        changes.encoded.iter().for_each(|((_, part), encoded)| size.add(Size::of(*part, encoded)));
        assert_eq!(changes.size, size);
    }

    /// Rule 4.
    #[test]
    fn spill_needs_the_earlier_slices() {
        let index = MemIndex::default();
        let (buffer, older) = (WriteBuffer::open(index.clone(), &[]).unwrap(), index.crash());
        buffer.note(&[IndexChange::Wipe(key(0)), IndexChange::Wipe(key(1))], 1);
        buffer.flush_to_index(1).unwrap();
        assert_eq!((index.applied().unwrap(), buffer.pending_bytes()), (0, Some(17)));
        let spills = [Some(buffer.spill())];
        assert_eq!([index, older].map(|index| WriteBuffer::open(index, &spills).unwrap().applied()), [1, 0]);
    }

    proptest! {
        /// Rules 1 and 3.
        #[test]
        fn buffer_and_index_act_as_one(steps in prop::collection::vec(step(), 0..40)) {
            let (index, model) = (MemIndex::default(), MemIndex::default());
            let mut buffer = WriteBuffer::open(index.clone(), &[]).unwrap();
            let mut spills = Vec::new();
            for step in steps {
                match step {
                    Step::Note(record) => {
                        let seq = buffer.applied() + 1;
                        buffer.note(&record, seq);
                        model.write(&record, seq).unwrap();
                    }
                    Step::Flush(bytes, None) => {
                        index.accept_all();
                        buffer.flush_to_index(bytes).unwrap();
                        let is_level = index.applied().unwrap() == buffer.applied();
                        prop_assert_eq!(buffer.pending_bytes().is_none(), is_level);
                    }
                    Step::Flush(bytes, Some(is_applied)) => {
                        index.reject_after(0, IndexError::NoSpace("full".to_owned()), is_applied);
                        prop_assert_eq!(buffer.flush_to_index(bytes).is_err(), buffer.pending_bytes().is_some());
                        prop_assert!(!buffer.has_grown(1));
                    }
                    Step::Restart => {
                        spills.push(Some(buffer.spill()));
                        buffer = WriteBuffer::open(index.clone(), &spills).unwrap();
                    }
                }
                compare(&buffer, &model);
            }
        }
    }
}
