//! A commit makes the published writes durable.
//!
//! ```text
//! frozen generation ── much data, or some is in the data files ──> data files, flushed ──┐
//!        └─────────── little data ───────────────────────────────────────────────────────┴─> journal
//! journal, flushed ──> write buffer of the index ──> replaced blocks become free
//! ```
//!
//! Little data costs one flush. It goes into the journal, and later to the data files, sorted and without the blocks
//! that were overwritten meanwhile. Much data costs two flushes, but is written only once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::checkpoint::MAX_PENDING_OWNERS;
use super::overlay::Generation;
use super::{Engine, Journal};
use crate::counters::add;
use crate::disk::aligned::Aligned;
use crate::disk::{BLOCK, Disk, WritePart};
use crate::index::record::GROUP_BLOCKS;
use crate::index::{Index, IndexChange};
use crate::journal::log::Appended;
use crate::journal::record::{DATA_BYTES, push_change, push_data};
use crate::owners::Owner;
use crate::{Pressure, StoreError};

/// Most bytes of one write to the data files.
const WRITE_BYTES: usize = 1 << 20;

/// The part of a generation that goes into one journal record.
#[derive(Default)]
struct Part {
    body: Vec<u8>,
    changes: Vec<IndexChange>,
    data: Vec<u64>,
}

impl<D: Disk, I: Index> Engine<D, I> {
    /// Makes the overlay durable.
    pub(super) fn commit_all(&self) -> Result<(), StoreError> {
        let mut journal = self.journal.lock();
        self.check()?;
        self.hints.sync().map_err(|e| self.disk_failed("flushing the file paths", &e))?;
        // A generation that could not be made durable last time goes first.
        let rounds = if self.overlay.lock().frozen.is_some() { 2 } else { 1 };
        for _ in 0..rounds {
            let Some(generation) = self.overlay.lock().freeze() else { return Ok(()) };
            // This comes before the logging, so that a checkpoint in the middle of it includes these owners. Salvage
            // ignores an owner whose block fails its checksum.
            self.collect_new_owners(&generation);
            self.log_generation(&mut journal, &generation)?;
            self.overlay.lock().frozen = None;
            self.release(&generation);
            add(&self.counters.commits, 1);
        }
        if self.deferred.lock().journalled_bytes() > self.limits.deferred_bytes {
            self.write_deferred()?;
        }
        if self.index.has_grown(self.limits.write_buffer_bytes) {
            self.flush_to_index(&mut journal)?;
        }
        self.write_owners(MAX_PENDING_OWNERS)
    }

    fn log_generation(
        &self,
        journal: &mut Journal<D>,
        generation: &Arc<Generation>,
    ) -> Result<(), StoreError> {
        let open: Vec<(u64, Bytes)> = {
            let deferred = self.deferred.lock();
            generation.fresh.keys().filter_map(|&p| Some((p, deferred.get_unstable(p)?))).collect()
        };
        if !open.is_empty() {
            self.grow_ahead()?;
        }
        let few = (open.len() * BLOCK) as u64 <= self.limits.journal_data_bytes;
        let inline = few && !generation.direct;
        if !inline {
            self.write_sorted(&open)?;
            add(&self.counters.flushes, 1);
            self.disk.sync().map_err(|e| self.fail(format!("flushing: {e}")))?;
            let mut deferred = self.deferred.lock();
            open.iter().for_each(|(position, _)| deferred.forget(*position));
        }
        let most = journal.log.most_bytes() / 4;
        let mut part = Part::default();
        for (position, bytes) in open.iter().filter(|_| inline) {
            if part.body.len() + DATA_BYTES > most {
                self.log_part(journal, std::mem::take(&mut part))?;
            }
            push_data(&mut part.body, *position, bytes);
            part.data.push(*position);
        }
        let mut encoded = Vec::new();
        for (_, changes) in generation.changes() {
            // The changes of one chunk stay in one record, so that exactly one version of it is durable.
            let changes: Vec<IndexChange> = changes.collect();
            encoded.clear();
            changes.iter().for_each(|change| push_change(&mut encoded, change));
            if !part.body.is_empty() && part.body.len() + encoded.len() > most {
                self.log_part(journal, std::mem::take(&mut part))?;
            }
            part.body.extend_from_slice(&encoded);
            part.changes.extend(changes);
        }
        self.log_part(journal, part)
    }

    /// Appends a part to the journal and adds its changes to the write buffer.
    fn log_part(&self, journal: &mut Journal<D>, part: Part) -> Result<(), StoreError> {
        if part.body.is_empty() {
            return Ok(());
        }
        let seq = loop {
            add(&self.counters.flushes, 1);
            match journal.log.append(&part.body).map_err(|e| self.fail(format!("the journal: {e}")))? {
                Appended::Done { seq, bytes } => {
                    add(&self.counters.journal_bytes, bytes);
                    self.records.store(seq, Ordering::Release);
                    if let Some(Err(error)) = self.reached.get().map(|reached| reached.record(seq)) {
                        return Err(self.fail(format!("recording the journal's high-water mark: {error}")));
                    }
                    break seq;
                }
                Appended::Full if part.body.len() > journal.log.most_bytes() => {
                    return Err(self.fail("a change is larger than the journal".to_owned()));
                }
                Appended::Full => self.checkpoint(journal)?,
            }
        };
        self.deferred.lock().mark_journalled(part.data.iter().copied());
        self.index.note(&part.changes, seq);
        Ok(())
    }

    /// Writes sorted blocks to the data files, and merges adjacent ones into one write.
    pub(super) fn write_sorted(&self, blocks: &[(u64, Bytes)]) -> Result<(), StoreError> {
        // One copy, into memory that O_DIRECT takes, two megabytes at a time.
        for batch in blocks.chunks(2 * WRITE_BYTES / BLOCK) {
            let mut memory = Aligned::any(batch.len() * BLOCK);
            for ((_, bytes), place) in batch.iter().zip(memory.as_chunks_mut::<BLOCK>().0) {
                place.copy_from_slice(bytes);
            }
            let mut parts: Vec<WritePart<'_>> = Vec::new();
            let mut from = 0;
            for at in 1..=batch.len() {
                let follows = at < batch.len() && batch[at].0 == batch[at - 1].0 + 1;
                if !follows || (at - from) * BLOCK == WRITE_BYTES {
                    parts.push((batch[from].0 * BLOCK as u64, &memory[from * BLOCK..at * BLOCK]));
                    from = at;
                }
            }
            self.write_data(&parts)?;
        }
        Ok(())
    }

    /// Writes the blocks that are only in the journal to the data files.
    pub(super) fn write_deferred(&self) -> Result<(), StoreError> {
        let journalled: BTreeMap<u64, Bytes> = self.deferred.lock().journalled();
        let blocks: Vec<(u64, Bytes)> = journalled.into_iter().collect();
        self.write_sorted(&blocks)?;
        let mut deferred = self.deferred.lock();
        blocks.iter().for_each(|(position, _)| deferred.forget(*position));
        Ok(())
    }

    /// Collects the owners of a generation's new blocks.
    fn collect_new_owners(&self, generation: &Generation) {
        let mut pending_owners = self.pending_owners.lock();
        for (&position, &(key, block)) in &generation.fresh {
            let Some(chunk) = generation.get(key) else { continue };
            let slot =
                chunk.groups.get(&(block / GROUP_BLOCKS)).map(|g| g.slots[(block % GROUP_BLOCKS) as usize]);
            if let (Some(header), Some(Some(slot))) = (chunk.header, slot)
                && slot.position == position
            {
                let (version, len, checksum) = (header.version.0, header.len, slot.checksum);
                pending_owners.insert(position, Owner { key, block: block as u16, version, len, checksum });
            }
        }
    }

    fn release(&self, generation: &Generation) {
        let mut deferred = self.deferred.lock();
        let mut blocks = self.blocks.lock();
        for run in &generation.freed {
            blocks.release(*run, &mut |block| self.forget_freed(&mut deferred, block));
        }
    }

    pub(super) fn pressure_now(&self) -> Pressure {
        let (entries, bytes) = {
            let overlay = self.overlay.lock();
            (overlay.entries(), overlay.written_bytes())
        };
        let deferred = self.deferred.lock().unstable_bytes();
        let Some(more) = [
            entries as u64 * 4 / self.limits.overlay_entries.max(1) as u64,
            bytes * 4 / self.limits.overlay_bytes.max(1),
            deferred * 4 / self.limits.unstable_deferred_bytes.max(1),
        ]
        .into_iter()
        .max() else {
            return Pressure::Clean;
        };
        match more {
            _ if entries == 0 => Pressure::Clean,
            0 => Pressure::Some,
            1..4 => Pressure::Much,
            _ => Pressure::TooMuch,
        }
    }
}
