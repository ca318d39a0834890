//! Remembers the records that one batch has read.
//!
//! The rules of a command read the same records several times, and most of those records do not exist. RocksDB takes
//! microseconds for each such read.

use std::cell::RefCell;
use std::collections::HashMap;

use crate::error::Error;
use crate::store::{Read, Visit};

/// The cache starts again empty at this many records.
const MAX_RECORDS: usize = 16_384;
/// A longer value is read each time.
const MAX_VALUE_BYTES: usize = 512;

/// Reads a state that does not change meanwhile.
pub struct Cached<'a> {
    base: &'a dyn Read,
    values: RefCell<HashMap<Vec<u8>, Option<Vec<u8>>>>,
}

impl<'a> Cached<'a> {
    /// An empty cache of `base`.
    pub fn new(base: &'a dyn Read) -> Self {
        Self { base, values: RefCell::default() }
    }
}

impl Read for Cached<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let mut values = self.values.borrow_mut();
        if let Some(value) = values.get(key) {
            return Ok(value.clone());
        }
        let value = self.base.get(key)?;
        if values.len() == MAX_RECORDS {
            values.clear();
        }
        if value.as_ref().is_none_or(|value| value.len() <= MAX_VALUE_BYTES) {
            values.insert(key.to_vec(), value.clone());
        }
        Ok(value)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), Error> {
        self.base.scan(from, to, visit)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Each key but the empty one is its own value.
    #[derive(Default)]
    struct Counting {
        reads: Cell<usize>,
    }

    impl Read for Counting {
        fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
            self.reads.set(self.reads.get() + 1);
            Ok((!key.is_empty()).then(|| key.to_vec()))
        }

        fn scan(&self, _: &[u8], _: &[u8], _: &mut Visit<'_>) -> Result<(), Error> {
            Ok(())
        }
    }

    #[test]
    fn small_and_missing_records_are_read_once() {
        for (len, reads) in [(0, 1), (MAX_VALUE_BYTES, 1), (MAX_VALUE_BYTES + 1, 2)] {
            let base = Counting::default();
            let cached = Cached::new(&base);
            let key = vec![7; len];
            for _ in 0..2 {
                assert_eq!(cached.get(&key).unwrap(), (len > 0).then(|| key.clone()));
            }
            assert_eq!(base.reads.get(), reads, "{len} bytes");
        }
    }
}
