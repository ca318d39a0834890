//! Reads the records that a page of the scan will look up with a few range scans. A step of a scan costs a fraction
//! of a lookup.
//!
//! 1. A lookup gives the same result with and without a prefetch (`prefetch_changes_no_lookup`).

use std::cell::RefCell;
use std::collections::HashMap;
use std::ops::ControlFlow;

use crate::error::Error;
use crate::store::{Read, Visit, keys};

/// A range scan ends after so many unwanted records in a row.
const MAX_GAP: usize = 16;

/// A state that does not change, with some of its records in memory.
pub(super) struct Prefetched<'a> {
    state: &'a dyn Read,
    records: RefCell<HashMap<Vec<u8>, Option<Vec<u8>>>>,
}

impl<'a> Prefetched<'a> {
    pub fn new(state: &'a dyn Read) -> Self {
        Prefetched { state, records: RefCell::default() }
    }

    /// Drops the records of the previous page.
    pub fn clear(&self) {
        self.records.borrow_mut().clear();
    }

    /// Reads the records of those keys that lie close together.
    pub fn fetch(&self, mut wanted: Vec<Vec<u8>>) -> Result<(), Error> {
        wanted.sort_unstable();
        let Some(end) = wanted.last().map(|last| keys::after(last)) else { return Ok(()) };
        let mut records = self.records.borrow_mut();
        let mut wanted = wanted.into_iter().peekable();
        while let Some(first) = wanted.next() {
            let mut gap = 0;
            let mut found = 0;
            self.state.scan(&first, &end, &mut |key, value| {
                gap += 1;
                if key == first {
                    records.insert(first.clone(), Some(value.to_vec()));
                }
                while let Some(passed) = wanted.next_if(|next| next.as_slice() <= key) {
                    let record = (passed == key).then(|| value.to_vec());
                    records.insert(passed, record);
                    gap = 0;
                    found += 1;
                }
                Ok(if gap < MAX_GAP { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
            })?;
            // Keys that lie far apart cost less as single lookups.
            if found == 0 {
                wanted.nth(MAX_GAP);
            }
        }
        Ok(())
    }
}

impl Read for Prefetched<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.records.borrow().get(key).cloned().map_or_else(|| self.state.get(key), Ok)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), Error> {
        self.state.scan(from, to, visit)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::id::Ino;

    use super::*;
    use crate::store::db::Db;
    use crate::store::{Changes, Write};

    /// Every third record is missing, and so are all from 3,000 on.
    #[test]
    fn prefetch_changes_no_lookup() {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(dir.path()).unwrap();
        let key = |number: u64| keys::inode(Ino(number));
        let stored = (0..3000).filter(|number| number % 3 != 0);
        db.write(&stored.map(|number| (key(number), Some(key(number)))).collect::<Changes>()).unwrap();
        for (step, least) in [(1, 2990), (2, 1490), (7, 420), (100, 1)] {
            let state = Prefetched::new(&db);
            state.fetch((0..3100).step_by(step).chain([4, 4]).map(key).collect()).unwrap();
            assert!(state.records.borrow().len() >= least, "step {step}");
            for key in (0..3100).map(key) {
                assert_eq!(state.get(&key).unwrap(), db.get(&key).unwrap());
            }
        }
    }
}
