//! A write buffer in front of RocksDB, for changes that the Raft log has made durable.
//!
//! Consecutive commands mostly rewrite the same records: the counters, the directory, the usage of its ancestors, and
//! the reply that is stored for a retry. This buffer holds only the newest value of each record. RocksDB's memtable
//! would hold one for each command.
//!
//! 1. RocksDB receives only whole batches, with all earlier ones. It therefore always holds a state that once existed.
//! 2. A read returns the same whether a record is in the buffer or in RocksDB (`reads_return_what_was_written`).

use std::ops::Bound::{Included, Unbounded};

use crate::store::Changes;
use crate::store::resident::Resident;

/// The buffer is drained at this many records. That takes about a millisecond, during which readers wait.
const MAX_RECORDS: usize = 512;
/// The buffer is also drained after this many bytes were written to it.
const MAX_BYTES: usize = 1 << 20;

/// The changes that RocksDB has not received yet.
#[derive(Debug, Default)]
pub(super) struct Recent {
    changes: Changes,
    written_bytes: usize,
    /// It changes together with `changes`, so readers see a batch in both or in neither.
    pub(super) resident: Option<Resident>,
}

impl Recent {
    pub(super) fn new(resident: Option<Resident>) -> Self {
        Self { resident, ..Self::default() }
    }

    /// Adds a batch. Returns whether the buffer should be drained.
    pub(super) fn add(&mut self, batch: &Changes) -> bool {
        if let Some(resident) = &mut self.resident {
            resident.apply(batch);
        }
        for (key, value) in batch {
            self.written_bytes += value.as_ref().map_or(0, Vec::len);
            match self.changes.get_mut(key) {
                Some(known) => known.clone_from(value),
                None => drop(self.changes.insert(key.clone(), value.clone())),
            }
        }
        self.changes.len() >= MAX_RECORDS || self.written_bytes >= MAX_BYTES
    }

    /// The buffered change of a key: its value, or its deletion.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<Vec<u8>>> {
        self.changes.get(key).cloned()
    }

    /// Whether the buffer has a key in `from..to`.
    pub(super) fn has_any(&self, from: &[u8], to: &[u8]) -> bool {
        let next = self.changes.range::<[u8], _>((Included(from), Unbounded)).next();
        next.is_some_and(|(key, _)| key.as_slice() < to)
    }

    /// Passes all changes to `write`, and empties the buffer if that succeeds.
    pub(super) fn drain<E>(&mut self, write: impl FnOnce(&Changes) -> Result<(), E>) -> Result<(), E> {
        if !self.changes.is_empty() {
            write(&self.changes)?;
            *self = Self::new(self.resident.take());
        }
        Ok(())
    }
}
