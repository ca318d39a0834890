//! The records that a server reads and writes for each file that is created under a delegation.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use namespace::error::Error;
use namespace::store::{Changes, Read, Visit, Write};
use parking_lot::Mutex;
use wire::id::Ino;
use wire::meta::{DelegatedOp, DelegatedStep, FsReply, FsRequest};

use crate::delegations::create;
use crate::harness::{ROOT, World};
use crate::store::MemStore;

const FILES: u64 = 100;

/// A count for each tag of a key.
#[derive(Default)]
struct Tally(Mutex<BTreeMap<char, u64>>);

impl Tally {
    fn add(&self, key: &[u8]) {
        *self.0.lock().entry(key[0].into()).or_default() += 1;
    }

    /// Empties the tally, and returns each tag as often as it was counted for each file.
    fn take(&self) -> String {
        let counts = std::mem::take(&mut *self.0.lock());
        counts.into_iter().flat_map(|(tag, count)| vec![tag; (count / FILES) as usize]).collect()
    }
}

#[derive(Default)]
struct CountingStore {
    store: MemStore,
    reads: Tally,
    writes: Tally,
}

impl Read for CountingStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.reads.add(key);
        self.store.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), Error> {
        self.reads.add(from);
        self.store.scan(from, to, visit)
    }
}

impl Write for CountingStore {
    fn write(&self, changes: &Changes) -> Result<(), Error> {
        changes.keys().for_each(|key| self.writes.add(key));
        self.store.write(changes)
    }
}

#[test]
fn small_file_costs_few_records() {
    let store = Arc::new(CountingStore::default());
    let mut world = World::over(store.clone());
    let dir = world.mkdir(ROOT, "dir");
    let taken = world.fs(FsRequest::TakeDelegation { dir, uid: 10, reserve: FILES as u32 });
    let Ok(FsReply::Delegation { reserved, at, .. }) = taken else { panic!("{taken:?}") };
    let ops = (0..FILES).flat_map(|number| {
        let ino = Ino(reserved.first.0 + number);
        let write =
            DelegatedOp::Write { ino, data: Bytes::from_static(b"data"), base_ctime: at, mtime: at.next() };
        [create(dir, &number.to_string(), ino, false), write]
    });
    let steps = ops.map(|op| DelegatedStep { at: at.next(), session: world.session, op }).collect();
    store.reads.take();
    store.writes.take();
    let flushed =
        world.fs(FsRequest::FlushDelegated { incarnation: Default::default(), first: 1, steps, reserve: 0 });
    assert!(matches!(&flushed, Ok(FsReply::Flushed { failures, .. }) if failures.is_empty()), "{flushed:?}");
    // The name and the inode number must be free.
    assert_eq!(store.reads.take(), "DI");
    // The entry, two events, the inode, the events' indexes, the data, the back link and the listing.
    assert_eq!(store.writes.take(), "DEEIJJNPR");
}
