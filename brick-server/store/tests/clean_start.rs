//! Counts the bytes that a start reads. The count is the process's, so this test has a program of its own.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use brickyard_store::dir::{LockedDir, format};
use brickyard_store::{ChunkStore, Io, Limits};
use bytes::Bytes;
use wire::brick::WriteOp;
use wire::chunk::ChunkKey;
use wire::id::{BrickId, ChainId, ChunkVersion, ClusterId, Ino};

const CLUSTER: ClusterId = ClusterId([1; 16]);
const MIB: u32 = 1 << 20;

/// Only those of this thread, because the index can compact itself in the background at any time.
fn bytes_read() -> u64 {
    let io = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    io.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
}

fn with_store<T>(dir: &Path, work: impl FnOnce(&dyn ChunkStore) -> T) -> T {
    let held = LockedDir::acquire(dir, CLUSTER, None).unwrap();
    let store = held.open(Limits { io: Io::Buffered, ..Limits::default() }).unwrap();
    let result = work(&store);
    store.close().unwrap();
    result
}

/// The bytes that a start reads beside its journal: after a clean stop, and without the free list. Clones make index
/// records without data.
fn start_of_brick_with(chunks: u64) -> [u64; 2] {
    let dir = tempfile::tempdir().unwrap();
    format(dir.path(), CLUSTER, BrickId(0)).unwrap();
    let key = |ino| ChunkKey { ino: Ino(ino), index: 0 };
    let data = Bytes::from_iter((0..MIB / 4).flat_map(u32::to_le_bytes));
    with_store(dir.path(), |store| {
        for ino in 0..chunks {
            let (change, data) = match ino {
                0 => (WriteOp::Write { offset: 0 }, data.clone()),
                _ => (WriteOp::Clone { from: key(0), offset: 0, len: MIB }, Bytes::new()),
            };
            let prepared = store.prepare(key(ino), ChunkVersion(0), change, &data).unwrap();
            store.publish(prepared, ChainId(1), None, ChunkVersion(1)).unwrap();
            if ino % 500 == 0 {
                store.commit().unwrap();
            }
        }
    });
    let start = || {
        let before = bytes_read();
        with_store(dir.path(), |store| {
            assert_eq!(store.usage().chunks, chunks);
            bytes_read() - before
        })
    };
    let clean = start();
    std::fs::remove_file(dir.path().join("free")).unwrap();
    [clean, start()]
}

#[test]
fn clean_start_reads_no_more_for_more_data() {
    let [small, small_scan] = start_of_brick_with(2000);
    let [large, large_scan] = start_of_brick_with(20_000);
    println!("clean starts read {small} and {large} bytes, and scans {small_scan} and {large_scan}");
    let growth_of_scan = (large_scan - large).saturating_sub(small_scan - small);
    assert!(growth_of_scan > 1 << 20, "the index is too small to tell");
    assert!(large.saturating_sub(small) < growth_of_scan / 10);
}
