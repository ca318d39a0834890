//! Finds a brick's chunks in the index, the journal and the owner table.

use std::collections::BTreeMap;

use bytes::Bytes;
use wire::brick::Mask;
use wire::chunk::ChunkKey;

use super::journal_scan::{Lost, Scan};
use crate::checksum;
use crate::disk::file::FileDisk;
use crate::engine::checkpoint::PendingOwners;
use crate::engine::open::collect_owners;
use crate::engine::overlay::{DirtyChunk, Generation};
use crate::index::IndexChange;
use crate::index::record::{GROUP_BLOCKS, Group, Header, Slot, digest_of, digest_of_mask};
use crate::journal::record::{self, Step};
use crate::owners::{self, Owner};

/// A chunk, with the candidate positions of each block, best first.
#[derive(Debug, Default)]
pub struct Chunk {
    pub len: u32,
    pub blocks: BTreeMap<u32, Vec<Slot>>,
    /// Its mask, as far as that is known. The owner table has none.
    pub mask: Mask,
    /// Its header, if that is known and the blocks match its digest.
    pub header: Option<Header>,
    /// Whether a lost part of the journal may have changed it.
    pub older: bool,
}

impl Chunk {
    /// The digest of the blocks it has, and of its mask.
    pub fn digest(&self) -> u64 {
        let slots = self.blocks.iter().filter_map(|(block, slots)| Some((block, slots.first()?)));
        slots.fold(digest_of_mask(&self.mask), |sum, (block, slot)| {
            sum.wrapping_add(digest_of(*block, slot.checksum))
        })
    }
}

/// The readable content of the journal.
#[derive(Debug, Default)]
pub struct Journal {
    scan: Scan,
    records: Vec<(u64, Vec<IndexChange>)>,
    data: BTreeMap<u64, Bytes>,
}

impl Journal {
    /// Reads all intact records.
    pub fn read(segments: &[FileDisk; 2], store: u64) -> Journal {
        let mut this = Journal { scan: Scan::read(segments, store), ..Journal::default() };
        for (seq, body) in std::mem::take(&mut this.scan.records) {
            let Ok(steps) = record::steps(seq, &body) else {
                this.scan.reject(seq);
                continue;
            };
            let mut changes = Vec::new();
            for step in steps {
                match step {
                    Step::Change(change) => changes.push(change),
                    Step::Data(position, bytes) => {
                        this.data.insert(position, bytes);
                    }
                }
            }
            this.records.push((seq, changes));
            this.scan.records.insert(seq, Bytes::new());
        }
        this
    }

    /// A journal that is unusable for this reason.
    pub fn none(why: String) -> Journal {
        Journal { scan: Scan::none(why), ..Journal::default() }
    }

    /// The last record that the owner table covers.
    pub fn before(&self) -> u64 {
        self.scan.first().saturating_sub(1)
    }

    /// The records after `applied` that are lost, if any.
    pub fn lost(&self, applied: u64) -> Option<Lost> {
        self.scan.lost(applied)
    }

    /// For each chunk, the last record after `applied` that changes it.
    pub fn touched(&self, applied: u64) -> BTreeMap<ChunkKey, u64> {
        let mut out = BTreeMap::new();
        for (seq, changes) in self.records.iter().filter(|(seq, _)| *seq > applied) {
            out.extend(changes.iter().map(|change| match change {
                IndexChange::Wipe(key) | IndexChange::Header(key, _) | IndexChange::Group(key, ..) => {
                    (*key, *seq)
                }
            }));
        }
        out
    }

    /// The bytes of a block, if they are in the journal.
    pub fn data(&self, slot: &Slot) -> Option<&Bytes> {
        self.data.get(&slot.position).filter(|bytes| checksum::of(bytes) == slot.checksum)
    }

    /// The changes of the records after `applied`.
    pub fn after(&self, applied: u64) -> Generation {
        let mut all = Generation::default();
        for (_, changes) in self.records.iter().filter(|(seq, _)| *seq > applied) {
            let (mut wiped, mut last) = (None, None);
            for change in changes {
                match change {
                    IndexChange::Wipe(key) => wiped = Some(*key),
                    IndexChange::Header(key, header) => {
                        last = Some((*key, *header));
                        all.put(*key, *header, wiped.take() == Some(*key), []);
                    }
                    IndexChange::Group(key, number, group) => {
                        let header = last.filter(|(of, _)| of == key).and_then(|(_, header)| header);
                        all.put(*key, header, false, [(*number, *group)]);
                    }
                }
            }
        }
        all
    }

    /// The block owners from the records after `applied`.
    pub fn pending_owners(&self, applied: u64) -> PendingOwners {
        let mut out = PendingOwners::new();
        let records = self.records.iter().filter(|(seq, _)| *seq > applied);
        records.for_each(|(_, changes)| collect_owners(changes, &mut out));
        out
    }
}

/// A chunk from the index with the journal's changes applied, or `None` if it was removed.
pub fn over(newer: Option<&DirtyChunk>, stored: Option<(Header, Vec<(u32, Group)>)>) -> Option<Chunk> {
    let (mut header, groups) = stored.map_or((None, Vec::new()), |(header, groups)| (Some(header), groups));
    let mut groups: BTreeMap<u32, Group> = groups.into_iter().collect();
    if let Some(newer) = newer {
        header = newer.header;
        if newer.masks {
            groups.clear();
        }
        groups.extend(&newer.groups);
    }
    let header = header?;
    let mut chunk = Chunk { len: header.len, ..Chunk::default() };
    for (number, group) in groups {
        let blocks = (number * GROUP_BLOCKS..).zip(group.slots);
        chunk.blocks.extend(blocks.filter_map(|(block, slot)| Some((block, vec![slot?]))));
        chunk.mask.add_word(number, group.mask);
    }
    // After a gap, the records may hold only a part of the chunk's changes.
    chunk.header = (chunk.digest() == header.digest).then_some(header);
    chunk.older = chunk.header.is_none();
    Some(chunk)
}

/// The content of the owner table. It takes about 60 bytes of memory for each block.
#[derive(Debug, Default)]
pub struct OwnerTable {
    all: BTreeMap<u64, Owner>,
}

impl OwnerTable {
    /// Reads the whole table.
    pub fn read(&mut self, table: &FileDisk, notes: &mut Vec<String>) {
        let read = owners::each(table, &mut |position, owner| {
            self.all.insert(position, owner);
        });
        if let Err(error) = read {
            notes.push(format!("the owner table: {error}"));
        }
    }

    /// Adds newer owners.
    pub fn add(&mut self, later: PendingOwners) {
        self.all.extend(later);
    }

    /// The chunks, with the latest version of each block first. It omits chunks that the journal has removed.
    pub fn chunks(self, journal: &Journal) -> BTreeMap<ChunkKey, Chunk> {
        let newer = journal.after(journal.before());
        let mut versions: BTreeMap<ChunkKey, (u64, u32)> = BTreeMap::new();
        let mut found: BTreeMap<ChunkKey, BTreeMap<u32, Vec<(u64, Slot)>>> = BTreeMap::new();
        for (position, owner) in self.all {
            let latest = versions.entry(owner.key).or_default();
            *latest = (*latest).max((owner.version, owner.len));
            let slot = Slot { position, checksum: owner.checksum };
            let blocks = found.entry(owner.key).or_default();
            blocks.entry(u32::from(owner.block)).or_default().push((owner.version, slot));
        }
        let mut out = BTreeMap::new();
        for (key, blocks) in found {
            let mut chunk = Chunk { len: versions.get(&key).map_or(0, |v| v.1), ..Chunk::default() };
            for (block, mut slots) in blocks {
                slots.sort_by_key(|(version, _)| std::cmp::Reverse(*version));
                chunk.blocks.insert(block, slots.into_iter().map(|(_, slot)| slot).collect());
            }
            out.insert(key, chunk);
        }
        // The journal overrides the table.
        for (key, header) in newer.after(None) {
            let Some(header) = header else {
                out.remove(&key);
                continue;
            };
            let chunk = out.entry(key).or_default();
            chunk.len = header.len;
            let Some(dirty) = newer.get(key) else { continue };
            if dirty.masks {
                chunk.blocks.clear();
            }
            for (number, group) in &dirty.groups {
                chunk.mask.add_word(*number, group.mask);
                for (block, slot) in (number * GROUP_BLOCKS..).zip(&group.slots) {
                    match slot {
                        Some(slot) => chunk.blocks.insert(block, vec![*slot]),
                        None => chunk.blocks.remove(&block),
                    };
                }
            }
            // The digest shows whether the blocks from the table belong to this version.
            chunk.header = (chunk.digest() == header.digest).then_some(header);
            chunk.older = chunk.header.is_none();
        }
        out
    }
}
