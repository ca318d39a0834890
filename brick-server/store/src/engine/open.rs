//! Recovery: replays the journal into the write buffer, and rebuilds the state in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use parking_lot::Mutex;
use wire::chunk::ChunkKey;

use super::checkpoint::{MAX_PENDING_OWNERS, PendingOwners};
use super::{Engine, Limits, Opened};
use crate::blocks::BlockScan;
use crate::blocks::free_list::{FreeList, FreeListFile};
use crate::disk::aligned::Aligned;
use crate::disk::{BLOCK, Disk, WritePart};
use crate::index::record::{GROUP_BLOCKS, Header};
use crate::index::{Index, IndexChange, IndexError};
use crate::journal::log::{Log, LogError};
use crate::journal::record::{self, Step};
use crate::journal::spill::SpillFiles;
use crate::journal::write_buffer::WriteBuffer;
use crate::owners::{self, Owner};
use crate::state::path_hints::PathHints;
use crate::{StoreError, checksum};

/// The disks and the index of a store.
#[derive(Debug)]
pub struct Medium<D, I> {
    /// The data files.
    pub data: D,
    /// The two segments of the journal.
    pub journal: [D; 2],
    /// The two spill files.
    pub spills: [D; 2],
    /// The owner table.
    pub owners: D,
    /// The index.
    pub index: I,
    /// The paths of files, for salvage.
    pub hints: PathHints,
    /// The free list of a clean stop.
    pub free_list: FreeListFile,
    /// The store's id.
    pub store: u64,
}

/// The block data and owners from the journal's records.
#[derive(Debug, Default)]
struct Replayed {
    data: BTreeMap<u64, Bytes>,
    pending_owners: PendingOwners,
}

fn failed(error: impl std::fmt::Display) -> StoreError {
    StoreError::Failed(error.to_string())
}

/// Adds the owners of the blocks in one journal record's changes.
pub fn collect_owners(changes: &[IndexChange], pending_owners: &mut PendingOwners) {
    let mut last: Option<(ChunkKey, Header)> = None;
    for change in changes {
        match change {
            IndexChange::Header(key, header) => last = header.map(|header| (*key, header)),
            IndexChange::Group(key, number, group) => {
                let Some((_, header)) = last.filter(|(of, _)| of == key) else { continue };
                for (block, slot) in (number * GROUP_BLOCKS..).zip(&group.slots) {
                    // The owner of a block that is shared may be another chunk.
                    let shared = group.shared & 1 << (block % GROUP_BLOCKS) != 0;
                    if let Some(slot) = slot.filter(|_| !shared) {
                        let (version, len, checksum) = (header.version.0, header.len, slot.checksum);
                        let owner = Owner { key: *key, block: block as u16, version, len, checksum };
                        pending_owners.insert(slot.position, owner);
                    }
                }
            }
            IndexChange::Wipe(_) => {}
        }
    }
}

impl<D: Disk, I: Index> Engine<D, I> {
    /// Opens a store after a crash or a clean stop. `sharers` counts the bricks on this filesystem.
    ///
    /// # Errors
    /// [`StoreError::Failed`] if the journal or the index is unreadable, if they do not match, or if they refer to a
    /// block that is beyond the disk's end or that two chunks claim.
    pub fn open(
        medium: Medium<D, I>,
        limits: Limits,
        sharers: Arc<AtomicU64>,
    ) -> Result<Engine<D, I>, StoreError> {
        let Medium { data: disk, journal, spills, owners, index, hints, free_list, store } = medium;
        let (spills, found) = SpillFiles::open(spills, store).map_err(failed)?;
        let index = WriteBuffer::open(index, &found).map_err(failed)?;
        drop(found);
        let applied = index.applied();
        let mut replayed = Replayed::default();
        let log = Log::open(journal, store, applied, &mut |seq, body| {
            let mut changes = Vec::new();
            for step in record::steps(seq, &body)? {
                match step {
                    Step::Data(position, bytes) => drop(replayed.data.insert(position, bytes)),
                    Step::Change(change) => changes.push(change),
                }
            }
            collect_owners(&changes, &mut replayed.pending_owners);
            if replayed.pending_owners.len() > MAX_PENDING_OWNERS {
                owners::write(&owners, &std::mem::take(&mut replayed.pending_owners))?;
            }
            if seq > applied {
                index.note(&changes, seq);
            }
            Ok::<(), LogError>(())
        })
        .map_err(failed)?;
        let saved = free_list.take(log.last(), disk.len() / BLOCK as u64);
        let was_saved = saved.is_some();
        let FreeList { blocks, chunks } = match saved {
            Some(saved) => saved,
            None => FreeList {
                blocks: restore(&disk, &index, &replayed.data)?.finish(),
                chunks: count_chunks(&index)?,
            },
        };
        // An earlier process may have written without a flush. The first commit would otherwise flush every data file.
        disk.sync().map_err(failed)?;
        spills.preallocate().map_err(failed)?;
        tracing::debug!(chunks, was_saved, applied, last = log.last(), "opened a store");
        Ok(Engine::assemble(Opened {
            disk,
            owners,
            index,
            hints,
            log,
            spills,
            blocks: Arc::new(Mutex::new(blocks)),
            pending_owners: replayed.pending_owners,
            chunks,
            limits,
            sharers,
            free_list,
        }))
    }
}

fn count_chunks<I: Index>(index: &WriteBuffer<I>) -> Result<u64, StoreError> {
    let mut chunks = 0;
    let mut after = None;
    loop {
        let page = index.headers(None, after, 4096).map_err(failed)?;
        let Some((last, _)) = page.last() else { return Ok(chunks) };
        after = Some(*last);
        chunks += page.len() as u64;
    }
}

/// Counts the blocks in use. It rewrites those that the journal holds, because they may not have reached the data
/// files.
fn restore<D: Disk, I: Index>(
    disk: &D,
    index: &WriteBuffer<I>,
    data: &BTreeMap<u64, Bytes>,
) -> Result<BlockScan, StoreError> {
    let end = disk.len() / BLOCK as u64;
    let mut scan = BlockScan::new(end);
    let mut wrong = None;
    let mut needed: BTreeMap<u64, &Bytes> = BTreeMap::new();
    let each = index.each_group(&mut |key, _, group| {
        for (at, slot) in group.slots.iter().enumerate() {
            let Some(slot) = slot else { continue };
            if !scan.claim(slot.position, group.shared & 1 << at != 0) {
                wrong = Some((key, slot.position));
            }
            // A later write may have reused the position, and gone directly to the data files.
            let journalled = data.get(&slot.position).filter(|bytes| checksum::of(bytes) == slot.checksum);
            needed.extend(journalled.map(|bytes| (slot.position, bytes)));
        }
    });
    each.map_err(|e: IndexError| failed(e))?;
    if let Some((key, position)) = wrong {
        return Err(StoreError::Failed(format!(
            "the index places a block of chunk {key} at {position}, which {}: recreate the brick from its replicas \
             (`brickyard brick --replace` in an empty directory), or extract the files with `brickyard salvage`",
            if position < end { "another block uses" } else { "is beyond the end of the data files" }
        )));
    }
    for batch in needed.into_iter().collect::<Vec<_>>().chunks(256) {
        let memory: Vec<Aligned> = batch.iter().map(|(_, bytes)| Aligned::of(bytes)).collect();
        let offsets = batch.iter().map(|(position, _)| position * BLOCK as u64);
        let parts: Vec<WritePart<'_>> = offsets.zip(memory.iter().map(|m| &**m)).collect();
        disk.write(&parts).map_err(failed)?;
    }
    Ok(scan)
}
