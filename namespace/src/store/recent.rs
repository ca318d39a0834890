//! Changes that RocksDB has not been given yet, where a log makes them durable.
//!
//! Most of what a command writes the next one reads and writes again: counters, the directory, the sums of those above it, the answer that is
//! kept for a retry. Here each record is there once, as it is now; in RocksDB's table in memory it would be once for each command.
//!
//! 1. RocksDB gets whole batches only, and all that came before them: what it has is a state that there once was.
//! 2. Nobody who reads can tell where a record is (`what_is_read_is_what_was_written`).

use std::ops::Bound::{Included, Unbounded};

use crate::store::Changes;
use crate::store::resident::Resident;

/// So many records are passed on together: about a millisecond's work, for which readers wait.
const MOST_RECORDS: usize = 512;
/// Or what is left of so many bytes that were written.
const MOST_BYTES: usize = 1 << 20;

/// See the module's head.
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

    /// Adds a batch. Gives whether it is time to pass all on.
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
        self.changes.len() >= MOST_RECORDS || self.written_bytes >= MOST_BYTES
    }

    /// The value of a key, or that it has none, if it was changed.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<Vec<u8>>> {
        self.changes.get(key).cloned()
    }

    /// Whether a key from `from` to before `to` was changed.
    pub(super) fn has_any(&self, from: &[u8], to: &[u8]) -> bool {
        let next = self.changes.range::<[u8], _>((Included(from), Unbounded)).next();
        next.is_some_and(|(key, _)| key.as_slice() < to)
    }

    /// Gives all to `write`, and forgets it if that went well.
    pub(super) fn pass_on<E>(&mut self, write: impl FnOnce(&Changes) -> Result<(), E>) -> Result<(), E> {
        if !self.changes.is_empty() {
            write(&self.changes)?;
            *self = Self::new(self.resident.take());
        }
        Ok(())
    }
}
