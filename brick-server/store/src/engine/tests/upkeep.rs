//! The saved free list, and defragmentation.

use super::*;
use crate::{FreeListFile, Medium};

fn open_with(machine: &Machine, dir: &tempfile::TempDir) -> TestStore {
    let medium = Medium { free_list: FreeListFile::in_dir(dir.path().to_owned(), 1), ..machine.medium() };
    Engine::open(medium, LIMITS, Arc::new(AtomicU64::new(1))).unwrap()
}

/// Asserts that a store has the state that a scan of the index finds.
fn assert_as_scanned(store: TestStore, machine: &Machine) {
    let state = |store: &TestStore| {
        (store.blocks.lock().contents(), store.chunks.load(std::sync::atomic::Ordering::Relaxed))
    };
    let loaded = state(&store);
    drop(store);
    assert_eq!(loaded, state(&open(machine)));
}

#[test]
fn saved_free_list_equals_the_scan() {
    for seed in seeds(10) {
        let mut random = Random(seed);
        let dir = tempfile::tempdir().unwrap();
        let machine = machine();
        let mut model = Model::default();
        for _ in 0..3 {
            let store = open_with(&machine, &dir);
            assert!(!dir.path().join("free").exists());
            for _ in 0..60 {
                step(&store, &mut model, &mut random, 200_000).unwrap();
            }
            store.close().unwrap();
            assert!(dir.path().join("free").exists(), "seed {seed}");
        }
        let store = open_with(&machine, &dir);
        compare(&store, &model);
        assert_as_scanned(store, &machine);
    }
}

#[test]
fn outdated_or_damaged_free_list_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("free");
    let machine = machine();
    let write_and_close = |store: TestStore, number| {
        write(&store, key(number), 0, &[7; 100_000]).unwrap();
        store.close().unwrap();
    };
    write_and_close(open_with(&machine, &dir), 0);
    // A release that does not know the file runs next.
    write_and_close(open(&machine), 1);
    assert_as_scanned(open_with(&machine, &dir), &machine);

    write_and_close(open_with(&machine, &dir), 2);
    let good = std::fs::read(&file).unwrap();
    for at in 0..good.len() {
        let mut flipped = good.clone();
        flipped[at] ^= 1;
        for bad in [&flipped[..], &good[..at]] {
            std::fs::write(&file, bad).unwrap();
            assert_as_scanned(open_with(&machine, &dir), &machine);
        }
    }
}

#[test]
fn free_list_is_not_saved_while_blocks_are_reserved() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with(&machine(), &dir);
    let mut staged = Staged::of(key(0));
    store.stage(&mut staged, 0, &Bytes::from(vec![1; BLOCK])).unwrap();
    store.close().unwrap();
    assert!(!dir.path().join("free").exists());
    drop(staged);
    store.close().unwrap();
    assert!(dir.path().join("free").exists());
}

/// A store with one chunk of 2 MiB that has a hole, and in which every tenth block was overwritten.
fn fragmented(machine: &Machine) -> TestStore {
    let store = open(machine);
    let mut random = Random(1);
    for offset in [0, 1 << 20] {
        write(&store, key(0), offset, &random.bytes(1 << 20)).unwrap();
    }
    apply(&store, key(0), WriteOp::Punch { offset: 3 * BLOCK_BYTES, len: 2 * BLOCK_BYTES }, &[]).unwrap();
    for block in (0..512).step_by(10) {
        write(&store, key(0), block * BLOCK_BYTES, &[block as u8; BLOCK]).unwrap();
    }
    store.commit().unwrap();
    store
}

fn runs(store: &TestStore) -> usize {
    positions(store).chunk_by(|a, b| a + 1 == *b).count()
}

#[test]
fn defragmenting_keeps_content_and_version() {
    for seed in seeds(6) {
        let machine = machine();
        let store = fragmented(&machine);
        let state = |store: &TestStore| {
            (content(store, key(0)).unwrap(), store.chunk(key(0)).unwrap().unwrap().digest)
        };
        let before = state(&store);
        assert!(runs(&store) > 100 && store.is_fragmented(key(0)).unwrap());
        assert_eq!(store.defragment(key(0), 0).unwrap(), (1 << 20) - 2 * BLOCK as u64);
        store.commit().unwrap();
        assert_eq!(store.defragment(key(0), 1 << 20).unwrap(), 1 << 20);

        let crashed = open(&machine.crash(&mut Random(seed)));
        assert!(state(&crashed) == before);
        nothing_leaks(&crashed);

        store.commit().unwrap();
        assert!(state(&store) == before);
        assert!(runs(&store) <= 8 && !store.is_fragmented(key(0)).unwrap(), "{} runs", runs(&store));
        nothing_leaks(&store);
    }
}

#[test]
fn shared_blocks_are_not_moved() {
    let store = fragmented(&machine());
    apply(&store, key(1), WriteOp::Clone { from: key(0), offset: 0, len: 2 << 20 }, &[]).unwrap();
    assert!(!store.is_fragmented(key(0)).unwrap());
    assert_eq!(store.defragment(key(0), 0).unwrap(), 0);
}
