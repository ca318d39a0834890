//! The overlay: index changes that are not in the journal yet.
//!
//! It has at most two generations. The *active* one takes changes, and the *frozen* one is being committed. A reader
//! checks the active one, then the frozen one, then the write buffer and the index.
//!
//! 1. A generation is frozen as a whole, so the durable versions of each chunk are a prefix of its history
//!    (`crashes_keep_what_was_committed`).
//! 2. The blocks that a generation replaces become free only when it is durable (`crashes_keep_what_was_committed`).

use std::collections::BTreeMap;
use std::sync::Arc;

use wire::chunk::ChunkKey;

use crate::blocks::allocator::Run;
use crate::index::IndexChange;
use crate::index::record::{Group, Header};

/// One chunk's changes in a generation.
#[derive(Debug, Default)]
pub struct DirtyChunk {
    /// The new header, or `None` if the chunk was removed.
    pub header: Option<Header>,
    /// Whether the chunk's groups in lower layers count as empty.
    pub masks: bool,
    /// Groups that changed.
    pub groups: BTreeMap<u32, Group>,
}

/// One layer of changes.
#[derive(Debug, Default)]
pub struct Generation {
    chunks: BTreeMap<ChunkKey, DirtyChunk>,
    entries: usize,
    /// The blocks that lose one owner when this generation is durable.
    pub freed: Vec<Run>,
    /// The blocks that this generation allocated and still uses, each with its chunk and its number in the chunk.
    pub fresh: BTreeMap<u64, (ChunkKey, u32)>,
    /// Whether any of its data went directly to the data files.
    pub direct: bool,
    /// The bytes of data that it wrote.
    pub written_bytes: u64,
}

impl Generation {
    /// Whether it changes nothing.
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty() && self.freed.is_empty()
    }

    /// The number of its records, as a measure of its memory.
    pub fn entries(&self) -> usize {
        self.entries
    }

    /// Sets the header of a chunk; the groups in `groups` change with it. With `masks`, all
    /// other groups become empty.
    pub fn put(
        &mut self,
        key: ChunkKey,
        header: Option<Header>,
        masks: bool,
        groups: impl IntoIterator<Item = (u32, Group)>,
    ) {
        let chunk = self.chunks.entry(key).or_insert_with(|| {
            self.entries += 1;
            DirtyChunk::default()
        });
        chunk.header = header;
        if masks {
            self.entries -= chunk.groups.len();
            chunk.masks = true;
            chunk.groups.clear();
        }
        for (number, group) in groups {
            if chunk.groups.insert(number, group).is_none() {
                self.entries += 1;
            }
        }
    }

    /// The changes of a chunk, if it has any.
    pub fn get(&self, key: ChunkKey) -> Option<&DirtyChunk> {
        self.chunks.get(&key)
    }

    /// The changed chunks after `after`, in order.
    pub fn after(&self, after: Option<ChunkKey>) -> impl Iterator<Item = (ChunkKey, Option<Header>)> + '_ {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = after.map_or(Unbounded, Excluded);
        self.chunks.range((from, Unbounded)).map(|(key, chunk)| (*key, chunk.header))
    }

    /// The generation as index changes, grouped by chunk.
    pub fn changes(&self) -> impl Iterator<Item = (ChunkKey, impl Iterator<Item = IndexChange> + '_)> + '_ {
        self.chunks.iter().map(|(&key, chunk)| {
            let wipe = chunk.masks.then_some(IndexChange::Wipe(key));
            let groups = chunk.groups.iter().map(move |(&n, &group)| IndexChange::Group(key, n, group));
            (key, wipe.into_iter().chain([IndexChange::Header(key, chunk.header)]).chain(groups))
        })
    }
}

/// Both generations.
#[derive(Debug, Default)]
pub struct Overlay {
    /// The generation that takes changes.
    pub active: Generation,
    /// The generation that is being committed.
    pub frozen: Option<Arc<Generation>>,
}

impl Overlay {
    /// The generation to commit next, if any. One whose commit has failed comes first.
    pub fn freeze(&mut self) -> Option<Arc<Generation>> {
        if self.frozen.is_none() && !self.active.is_empty() {
            self.frozen = Some(Arc::new(std::mem::take(&mut self.active)));
        }
        self.frozen.clone()
    }

    fn layers(&self) -> impl Iterator<Item = &Generation> {
        std::iter::once(&self.active).chain(self.frozen.as_deref())
    }

    /// The header of a chunk, if the overlay has it. `Some(None)` is a removed chunk.
    pub fn header(&self, key: ChunkKey) -> Option<Option<Header>> {
        self.layers().find_map(|layer| layer.get(key)).map(|chunk| chunk.header)
    }

    /// One group, if the overlay knows of it.
    pub fn group(&self, key: ChunkKey, number: u32) -> Option<Group> {
        for chunk in self.layers().filter_map(|layer| layer.get(key)) {
            if let Some(group) = chunk.groups.get(&number) {
                return Some(*group);
            }
            if chunk.masks {
                return Some(Group::default());
            }
        }
        None
    }

    /// The overlay's groups of a chunk, and whether the index's groups count too.
    pub fn groups(&self, key: ChunkKey) -> (BTreeMap<u32, Group>, bool) {
        let mut known = BTreeMap::new();
        for chunk in self.layers().filter_map(|layer| layer.get(key)) {
            for (number, group) in &chunk.groups {
                known.entry(*number).or_insert(*group);
            }
            if chunk.masks {
                return (known, false);
            }
        }
        (known, true)
    }

    /// The overlay's chunks after `after`, up to `max` from each layer. The second value is the key up to which the
    /// page is complete, or `None` if it reaches the end.
    pub fn page(
        &self,
        after: Option<ChunkKey>,
        max: usize,
    ) -> (BTreeMap<ChunkKey, Option<Header>>, Option<ChunkKey>) {
        let mut page = BTreeMap::new();
        let mut horizon: Option<ChunkKey> = None;
        for layer in self.layers() {
            let mut last = None;
            let mut taken = 0;
            for (key, header) in layer.after(after) {
                page.entry(key).or_insert(header);
                last = Some(key);
                taken += 1;
                if taken == max {
                    break;
                }
            }
            if taken == max {
                horizon = horizon.into_iter().chain(last).min();
            }
        }
        if let Some(horizon) = horizon {
            page.retain(|key, _| *key <= horizon);
        }
        (page, horizon)
    }

    /// The written bytes that are not durable.
    pub fn written_bytes(&self) -> u64 {
        self.layers().map(|layer| layer.written_bytes).sum()
    }

    /// Records of both generations.
    pub fn entries(&self) -> usize {
        self.layers().map(Generation::entries).sum()
    }
}
