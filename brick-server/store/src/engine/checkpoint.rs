//! Checkpoint: everything the journal tells is brought to where it belongs, so that the journal can
//! be restarted.
//!
//! 1. The order is: held data to the data files, flushed; owners to their table, flushed; the backlog to the index, and
//!    what is left of it to a summary; and only then the other segment is begun (`crashes_keep_what_was_committed`).
//! 2. It needs no room on the disk while the backlog fits a summary (`a_store_needs_no_room_on_its_disk`).
//! 3. A quiet brick may take years to fill its journal. A *write-back* is a checkpoint that leaves the journal as it is: what came
//!    before can be salvaged without it (`what_was_written_back_needs_no_journal`).

use std::collections::BTreeMap;

use super::{Engine, Journal};
use crate::StoreError;
use crate::counters::add;
use crate::disk::Disk;
use crate::index::{Index, IndexError};
use crate::mutex::lock;
use crate::owners::{self, Owner};

/// Owners are entered before there are more than this, to bound memory: 256 MiB of data.
pub const MOST_DESCRIBED: usize = 1 << 16;

/// Owners of blocks, by place.
pub type Described = BTreeMap<u64, Owner>;

impl<D: Disk, I: Index> Engine<D, I> {
    /// See the module's head.
    pub(super) fn checkpoint(&self, journal: &mut Journal<D>) -> Result<(), StoreError> {
        self.write_back_all(journal)?;
        while let Some(bytes) = self.index.lacking_bytes() {
            if bytes <= journal.summaries.room_bytes() {
                let written = journal.summaries.write(&self.index.summary());
                add(
                    &self.tally.journal_bytes,
                    written.map_err(|e| self.disk_failed("summing up the journal", &e))?,
                );
                break;
            }
            if journal.is_cramped {
                // Nothing is lost: the journal is as it was.
                return Err(StoreError::NoSpace);
            }
            self.hand_over(journal)?;
        }
        add(&self.tally.flushes, 1);
        journal.log.switch().map_err(|e| self.fail(format!("the journal: {e}")))?;
        add(&self.tally.checkpoints, 1);
        Ok(())
    }

    /// Rule 3; nothing is done where no record has come since the last time.
    pub(super) fn write_back_news(&self) -> Result<(), StoreError> {
        let mut journal = lock(&self.journal);
        self.check()?;
        if journal.written_back == journal.log.last() { Ok(()) } else { self.write_back_all(&mut journal) }
    }

    fn write_back_all(&self, journal: &mut Journal<D>) -> Result<(), StoreError> {
        self.write_deferred()?;
        add(&self.tally.flushes, 2);
        self.disk.sync().map_err(|e| self.fail(format!("flushing: {e}")))?;
        self.enter_owners(0)?;
        self.owners.sync().map_err(|e| self.fail(format!("the table of owners: {e}")))?;
        self.hand_over(journal)?;
        if self.index.lacking_bytes().is_none() {
            journal.written_back = journal.log.last();
        }
        Ok(())
    }

    /// Gives the index a slice of its backlog, which usually is all of it, or notes that there is no room for that.
    pub(super) fn hand_over(&self, journal: &mut Journal<D>) -> Result<(), StoreError> {
        match self.index.hand_over(2 * self.limits.backlog_bytes) {
            Ok(()) => {
                if std::mem::take(&mut journal.is_cramped) {
                    tracing::info!("there is room for the index again");
                }
                journal.summaries.set_room_aside().map_err(|e| self.fail(format!("setting room aside: {e}")))
            }
            Err(IndexError::NoSpace(why)) => {
                if !std::mem::replace(&mut journal.is_cramped, true) {
                    tracing::warn!(
                        why,
                        room_bytes = journal.summaries.room_bytes(),
                        "the disk is full: changes of the index wait in the room set aside for that; make room"
                    );
                }
                Ok(())
            }
            Err(IndexError::Failed(why)) => Err(self.fail(why)),
        }
    }

    /// Enters the owners that were noted, if there are more than `many`.
    pub(super) fn enter_owners(&self, many: usize) -> Result<(), StoreError> {
        let described = {
            let mut described = lock(&self.described);
            if described.len() <= many {
                return Ok(());
            }
            std::mem::take(&mut *described)
        };
        let entered = owners::enter(&self.owners, &described);
        add(&self.tally.owner_bytes, entered.map_err(|e| self.fail(format!("the table of owners: {e}")))?);
        Ok(())
    }
}
