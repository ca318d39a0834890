//! A checkpoint writes the journal's content back, so that its segment can be reused.
//!
//! 1. It flushes the deferred data, then the owner table, then the write buffer. It spills what the index rejects. Only
//!    then does it switch segments (`crashes_keep_what_was_committed`).
//! 2. It needs no free space while the write buffer fits a spill file (`store_works_without_free_disk_space`).
//! 3. A *write-back* is a checkpoint that does not switch segments. An idle brick may take years to fill its journal,
//!    and a write-back lets salvage find its data without the journal (`written_back_data_needs_no_journal`).

use std::collections::BTreeMap;

use super::{Engine, Journal};
use crate::StoreError;
use crate::counters::add;
use crate::disk::Disk;
use crate::index::{Index, IndexError};
use crate::owners::{self, Owner};

/// The most owners that wait in memory for the owner table. They stand for 256 MiB of data.
pub const MAX_PENDING_OWNERS: usize = 1 << 16;

/// Owners that are not in the owner table yet, by block position.
pub type PendingOwners = BTreeMap<u64, Owner>;

impl<D: Disk, I: Index> Engine<D, I> {
    /// Writes everything back and switches segments.
    pub(super) fn checkpoint(&self, journal: &mut Journal<D>) -> Result<(), StoreError> {
        self.write_back_all(journal)?;
        while let Some(bytes) = self.index.pending_bytes() {
            if bytes <= journal.spills.capacity_bytes() {
                let written = journal.spills.write(&self.index.spill());
                add(
                    &self.counters.journal_bytes,
                    written.map_err(|e| self.disk_failed("writing a spill file", &e))?,
                );
                break;
            }
            if journal.is_index_full {
                // Nothing is lost: the journal is unchanged.
                return Err(StoreError::NoSpace);
            }
            self.flush_to_index(journal)?;
        }
        add(&self.counters.flushes, 1);
        journal.log.switch().map_err(|e| self.fail(format!("the journal: {e}")))?;
        add(&self.counters.checkpoints, 1);
        Ok(())
    }

    /// Writes back (rule 3), unless the journal has no new record.
    pub(super) fn write_back_if_dirty(&self) -> Result<(), StoreError> {
        let mut journal = self.journal.lock();
        self.check()?;
        if journal.written_back == journal.log.last() { Ok(()) } else { self.write_back_all(&mut journal) }
    }

    fn write_back_all(&self, journal: &mut Journal<D>) -> Result<(), StoreError> {
        self.write_deferred()?;
        add(&self.counters.flushes, 2);
        self.disk.sync().map_err(|e| self.fail(format!("flushing: {e}")))?;
        self.write_owners(0)?;
        self.owners.sync().map_err(|e| self.fail(format!("the owner table: {e}")))?;
        self.flush_to_index(journal)?;
        if self.index.pending_bytes().is_none() {
            journal.written_back = journal.log.last();
        }
        Ok(())
    }

    /// Flushes one slice of the write buffer, which is usually all of it. A full disk only sets `is_index_full`.
    pub(super) fn flush_to_index(&self, journal: &mut Journal<D>) -> Result<(), StoreError> {
        match self.index.flush_to_index(2 * self.limits.write_buffer_bytes) {
            Ok(()) => {
                if std::mem::take(&mut journal.is_index_full) {
                    tracing::info!("the index has free space again");
                }
                journal
                    .spills
                    .preallocate()
                    .map_err(|e| self.fail(format!("preallocating the spill files: {e}")))
            }
            Err(IndexError::NoSpace(why)) => {
                if !std::mem::replace(&mut journal.is_index_full, true) {
                    tracing::warn!(
                        why,
                        capacity_bytes = journal.spills.capacity_bytes(),
                        "the disk is full: index updates go to the spill files; free some space"
                    );
                }
                Ok(())
            }
            Err(IndexError::Failed(why)) => Err(self.fail(why)),
        }
    }

    /// Writes the pending owners to the owner table, if there are more than `many`.
    pub(super) fn write_owners(&self, many: usize) -> Result<(), StoreError> {
        let pending_owners = {
            let mut pending_owners = self.pending_owners.lock();
            if pending_owners.len() <= many {
                return Ok(());
            }
            std::mem::take(&mut *pending_owners)
        };
        let entered = owners::write(&self.owners, &pending_owners);
        add(&self.counters.owner_bytes, entered.map_err(|e| self.fail(format!("the owner table: {e}")))?);
        Ok(())
    }
}
