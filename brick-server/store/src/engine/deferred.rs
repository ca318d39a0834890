//! Deferred writes: the bytes of blocks that are not in the data files yet.
//!
//! A small write allocates its blocks but leaves their bytes here. A block leaves when it is written to the data files
//! or freed. A reader that checks here before the disk therefore always finds it.
//!
//! 1. A journalled block that is still in use leaves only after it is written to the data files. A checkpoint flushes
//!    those before it switches segments (`crashes_keep_what_was_committed`).

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;

use crate::disk::BLOCK;

/// Bytes of one block.
#[derive(Debug)]
struct Entry {
    bytes: Bytes,
    journalled: bool,
}

/// The deferred blocks, by position.
#[derive(Debug, Default)]
pub struct Deferred {
    blocks: HashMap<u64, Entry>,
    journalled: usize,
}

impl Deferred {
    /// Keeps the bytes of a block.
    pub fn insert(&mut self, position: u64, bytes: Bytes) {
        self.blocks.insert(position, Entry { bytes, journalled: false });
    }

    /// The bytes of a block, if they are here.
    pub fn get(&self, position: u64) -> Option<Bytes> {
        self.blocks.get(&position).map(|entry| entry.bytes.clone())
    }

    /// The bytes of a block, if they are here and not yet in the journal.
    pub fn get_unstable(&self, position: u64) -> Option<Bytes> {
        self.blocks.get(&position).filter(|entry| !entry.journalled).map(|entry| entry.bytes.clone())
    }

    /// Removes a block that was freed or written to the data files.
    pub fn forget(&mut self, position: u64) {
        if self.blocks.remove(&position).is_some_and(|entry| entry.journalled) {
            self.journalled -= 1;
        }
    }

    /// Records that these blocks are in the journal.
    pub fn mark_journalled(&mut self, positions: impl Iterator<Item = u64>) {
        for position in positions {
            if let Some(entry) = self.blocks.get_mut(&position).filter(|entry| !entry.journalled) {
                entry.journalled = true;
                self.journalled += 1;
            }
        }
    }

    /// The blocks that are in the journal but not in the data files, by position.
    pub fn journalled(&self) -> BTreeMap<u64, Bytes> {
        let of_journal = self.blocks.iter().filter(|(_, entry)| entry.journalled);
        of_journal.map(|(&position, entry)| (position, entry.bytes.clone())).collect()
    }

    /// The size of the journalled blocks, in bytes.
    pub fn journalled_bytes(&self) -> u64 {
        (self.journalled * BLOCK) as u64
    }

    /// The size of the blocks that are only in memory, in bytes.
    pub fn unstable_bytes(&self) -> u64 {
        ((self.blocks.len() - self.journalled) * BLOCK) as u64
    }

    /// Whether no block is deferred.
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }
}
