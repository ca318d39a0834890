//! The free list that a clean stop saves, so that the next start need not read the whole index.
//!
//! ```text
//! DIR/free  magic "BRYDFREE" | format | store | record | chunks | end | n (start, blocks) | n (block, count) | crc32c u32
//! ```
//! The numbers are little-endian `u64`s, and `n` counts the pairs that follow: first the free runs, then the reference
//! counts. The format is 1.
//!
//! 1. The list is used only if the journal still ends with its record. A release without this file may have run since
//!    (`outdated_or_damaged_free_list_is_ignored`).
//! 2. A start removes the file, so a start after a crash always scans the index.

use std::io::ErrorKind;
use std::path::PathBuf;

use wire::publish::publish;

use super::allocator::{Allocator, Run};
use super::{Blocks, ExtraOwners};

const FILE: &str = "free";
const NEW_FILE: &str = "free.new";
const MAGIC: u64 = u64::from_le_bytes(*b"BRYDFREE");
const FORMAT: u64 = 1;

/// What a start would otherwise compute from the index.
#[derive(Debug)]
pub struct FreeList {
    /// The free blocks and the reference counts.
    pub blocks: Blocks,
    /// The number of chunks.
    pub chunks: u64,
}

/// The place of a store's free list. The default is for a store without a directory, and keeps nothing.
#[derive(Debug, Clone, Default)]
pub struct FreeListFile {
    dir: Option<PathBuf>,
    store: u64,
}

impl FreeListFile {
    /// The file of this store in a brick directory.
    pub fn in_dir(dir: PathBuf, store: u64) -> FreeListFile {
        FreeListFile { dir: Some(dir), store }
    }

    /// Saves the state after the journal's `record`. No block may be reserved. A failure only slows the next start.
    pub(crate) fn save(&self, record: u64, blocks: &Blocks, chunks: u64) {
        let Some(dir) = &self.dir else { return };
        let mut numbers = vec![MAGIC, FORMAT, self.store, record, chunks, blocks.free.end()];
        numbers.push(blocks.free.runs().count() as u64);
        numbers.extend(blocks.free.runs().flat_map(|run| [run.start, run.blocks]));
        numbers.push(blocks.more.0.len() as u64);
        numbers.extend(blocks.more.0.iter().flat_map(|(block, count)| [*block, u64::from(*count)]));
        let mut bytes: Vec<u8> = numbers.into_iter().flat_map(u64::to_le_bytes).collect();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        if let Err(error) = publish(&dir.join(FILE), &dir.join(NEW_FILE), &bytes, 0o666) {
            tracing::warn!(%error, "could not save the free list; the next start will read the whole index");
        }
    }

    /// Removes the file. Returns its list if that is the state after `record`, on a disk of at least its size.
    pub(crate) fn take(&self, record: u64, disk_blocks: u64) -> Option<FreeList> {
        let path = self.dir.as_ref()?.join(FILE);
        let bytes = std::fs::read(&path).and_then(|bytes| std::fs::remove_file(&path).map(|()| bytes));
        if let Some(error) = bytes.as_ref().err().filter(|error| error.kind() != ErrorKind::NotFound) {
            tracing::warn!(%error, "could not read the free list; reading the whole index");
        }
        let mut list =
            self.decode(&bytes.ok()?, record).filter(|list| list.blocks.free.end() <= disk_blocks)?;
        list.blocks.free.grow(disk_blocks);
        Some(list)
    }

    fn decode(&self, bytes: &[u8], record: u64) -> Option<FreeList> {
        let (body, sum) = bytes.split_last_chunk::<4>()?;
        let mut numbers = body.as_chunks::<8>().0.iter().map(|number| u64::from_le_bytes(*number));
        let mut next = || numbers.next();
        let is_current = [next()?, next()?, next()?, next()?] == [MAGIC, FORMAT, self.store, record];
        if !is_current || crc32c::crc32c(body) != u32::from_le_bytes(*sum) {
            return None;
        }
        let chunks = next()?;
        let mut free = Allocator::without_free_blocks(next()?);
        for _ in 0..next()? {
            free.release(Run { start: next()?, blocks: next()? });
        }
        let mut more = ExtraOwners::default();
        for _ in 0..next()? {
            more.0.insert(next()?, u32::try_from(next()?).ok()?);
        }
        Some(FreeList { blocks: Blocks { free, more, reserved: 0 }, chunks })
    }
}
