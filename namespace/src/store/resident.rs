//! A complete copy in memory of two small key ranges that most commands scan.
//!
//! Their records are short-lived, so a scan in RocksDB would step over many deleted ones.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::ops::ControlFlow;

use crate::error::Error;
use crate::store::{Changes, Visit, keys};

const PREFIXES: [&[u8]; 2] = [keys::WRITERS, keys::RESERVED];
/// A scan copies this many records at a time.
pub(super) const PAGE_RECORDS: usize = 16;

/// The records under [`PREFIXES`].
#[derive(Debug)]
pub(super) struct Resident(BTreeMap<Vec<u8>, Vec<u8>>);

impl Resident {
    pub(super) fn load(
        scan: impl Fn(&[u8], &[u8], &mut Visit<'_>) -> Result<(), Error>,
    ) -> Result<Self, Error> {
        let mut records = BTreeMap::new();
        for prefix in PREFIXES {
            scan(prefix, &keys::after(prefix), &mut |key, value| {
                records.insert(key.to_vec(), value.to_vec());
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(Self(records))
    }

    pub(super) fn apply(&mut self, batch: &Changes) {
        for (key, value) in
            batch.iter().filter(|(key, _)| PREFIXES.iter().any(|prefix| key.starts_with(prefix)))
        {
            match value {
                Some(value) => self.0.insert(key.clone(), value.clone()),
                None => self.0.remove(key),
            };
        }
    }

    /// The first records in `from..to`, or `None` if that range is not resident.
    pub(super) fn page(&self, from: &[u8], to: &[u8]) -> Option<Vec<(Vec<u8>, Vec<u8>)>> {
        PREFIXES.iter().find(|prefix| from.starts_with(prefix) && to <= keys::after(prefix).as_slice())?;
        let records = self.0.range::<[u8], _>((Included(from), Unbounded));
        let within = records.take_while(|(key, _)| key.as_slice() < to).take(PAGE_RECORDS);
        Some(within.map(|(key, value)| (key.clone(), value.clone())).collect())
    }
}
