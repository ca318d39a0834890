//! The read cache.

use std::collections::HashMap;

use super::*;
use crate::checksum;

/// Every write goes to the data files at once.
fn open_direct(machine: &Machine) -> TestStore {
    try_open(machine, Limits { small_bytes: 0, ..LIMITS }).unwrap()
}

/// Two blocks that differ and have one checksum.
fn colliding_blocks() -> [Vec<u8>; 2] {
    let mut block = vec![7; BLOCK];
    let mut seen = HashMap::new();
    for number in 0..u64::MAX {
        block[..8].copy_from_slice(&number.to_le_bytes());
        if let Some(earlier) = seen.insert(checksum::of(&block), number) {
            return [[&earlier.to_le_bytes()[..], &block[8..]].concat(), block];
        }
    }
    unreachable!("the checksum has 32 bits")
}

/// The first block of a chunk, as a client gets it.
fn cached(store: &TestStore, key: ChunkKey) -> Result<Vec<u8>, StoreError> {
    Ok(store.read_cached(key, 0, BLOCK_BYTES)?.data.to_vec())
}

fn first_position(store: &TestStore, key: ChunkKey) -> u64 {
    store.slots(key, 0, 0).unwrap()[0].unwrap().position
}

#[test]
fn cache_never_returns_overwritten_freed_or_corrupt_blocks() {
    freed_positions_get_new_blocks();
    corrupt_blocks_leave_the_cache();
}

/// The new block has the position and the checksum of the old one.
fn freed_positions_get_new_blocks() {
    let [old, new] = colliding_blocks();
    assert!(old != new && checksum::of(&old) == checksum::of(&new));
    let other = Bytes::from(vec![1; BLOCK]);
    let ways_to_free: [&dyn Fn(&TestStore); 6] = [
        &|store| assert!(write(store, key(0), 0, &other).is_ok()),
        &|store| assert!(apply(store, key(0), WriteOp::Punch { offset: 0, len: BLOCK_BYTES }, &[]).is_ok()),
        &|store| assert!(store.truncate(key(0), 0).unwrap().is_some()),
        &|store| assert!(store.remove(key(0), ChunkVersion(9)).unwrap().is_some()),
        &|store| {
            let hole = WriteOp::Clone { from: key(5), offset: 0, len: BLOCK_BYTES };
            apply(store, key(0), hole, &[]).unwrap();
        },
        &|store| {
            let mut staged = Staged::of(key(0));
            store.stage(&mut staged, 0, &other).unwrap();
            store.switch(key(0), CHAIN, ChunkVersion(9), BLOCK_BYTES, staged).unwrap();
        },
    ];
    for (way, free) in ways_to_free.into_iter().enumerate() {
        for is_committed in [false, true] {
            let store = open_direct(&machine());
            write(&store, key(0), 0, &old).unwrap();
            let position = first_position(&store, key(0));
            if is_committed {
                store.commit().unwrap();
            }
            assert!(cached(&store, key(0)).unwrap() == old);
            assert_eq!(store.cache.positions(), [position]);
            free(&store);
            assert!(cached(&store, key(0)).unwrap() != old, "way {way}");
            store.commit().unwrap();
            write(&store, key(1), 0, &new).unwrap();
            assert_eq!(first_position(&store, key(1)), position, "way {way} does not reuse the block");
            assert!(cached(&store, key(1)).unwrap() == new, "way {way}");
        }
    }
}

/// Each check reads the disk although the block is cached. Clients then get the error too, until the repair.
fn corrupt_blocks_leave_the_cache() {
    let good = Random(1).bytes(BLOCK);
    let checks: [fn(&TestStore) -> bool; 5] = [
        |store| matches!(store.read(key(0), 0, 1), Err(StoreError::Corrupt { .. })),
        |store| store.read_lossy(key(0), 0, 1).unwrap().1.len() == 1,
        |store| store.verify(key(0)).unwrap().1 == 1,
        |store| matches!(store.pieces(key(0)), Err(StoreError::Corrupt { .. })),
        |store| matches!(write(store, key(0), 1, b"x"), Err(StoreError::Corrupt { .. })),
    ];
    for (number, finds_corruption) in checks.into_iter().enumerate() {
        let machine = machine();
        let store = open_direct(&machine);
        write(&store, key(0), 0, &good).unwrap();
        apply(&store, key(1), WriteOp::Clone { from: key(0), offset: 0, len: BLOCK_BYTES }, &[]).unwrap();
        cached(&store, key(0)).unwrap();
        machine.data.flip(first_position(&store, key(0)), 3);
        assert!(cached(&store, key(1)).unwrap() == good, "the clone shares the cached block");
        assert!(finds_corruption(&store), "check {number}");
        for chunk in [0, 1, 0] {
            assert!(matches!(cached(&store, key(chunk)), Err(StoreError::Corrupt { .. })), "check {number}");
        }
        assert!(store.repair(key(0), ChunkVersion(1), 0, &good).unwrap());
        assert!(cached(&store, key(0)).unwrap() == good);
    }
}

#[test]
fn only_missing_blocks_are_read_from_the_disk() {
    let data = Random(1).bytes(20 * BLOCK);
    let store = open_direct(&machine());
    write(&store, key(0), 0, &data).unwrap();
    store.verify(key(0)).unwrap();
    let before = store.counters();
    assert_eq!(before.cache_bytes, 0, "a check does not fill the cache");
    for (from, to) in [(10, 5 * BLOCK - 7), (0, data.len()), (3 * BLOCK + 1, 9 * BLOCK)] {
        assert!(store.read_cached(key(0), from as u32, (to - from) as u32).unwrap().data == data[from..to]);
    }
    let after = store.counters();
    assert_eq!(after.read_bytes - before.read_bytes, data.len() as u64);
    assert_eq!([after.cache_hits, after.cache_misses, after.cache_bytes], [5 + 6, 20, data.len() as u64]);
}

/// The cache has 1,024 blocks, and the file 768.
#[test]
fn long_pass_is_only_sampled() {
    const STEP: u32 = 64 * BLOCK_BYTES;
    let store = try_open(&machine(), Limits { read_cache_bytes: 4 << 20, ..LIMITS }).unwrap();
    let data = Random(1).bytes(STEP as usize);
    let cached_after = |chunk: ChunkKey, steps: std::ops::Range<u32>| {
        steps.for_each(|step| assert!(store.read_cached(chunk, step * STEP, STEP).unwrap().data == data));
        store.cache.positions().len()
    };
    for step in 0..12 {
        write(&store, key(0), step * STEP, &data).unwrap();
    }
    write(&store, key(3), 0, &data).unwrap();
    let sampled = cached_after(key(0), 0..12);
    assert!((257..280).contains(&sampled), "{sampled}");
    assert_eq!(cached_after(key(3), 0..1), sampled + 64, "another file is cached whole");
    assert_eq!(cached_after(key(0), 4..12), 768 + 64, "the second reader starts among the samples");
}

#[test]
fn cache_of_no_bytes_is_off() {
    let store = try_open(&machine(), Limits { small_bytes: 0, read_cache_bytes: 0, ..LIMITS }).unwrap();
    write(&store, key(0), 0, &[1; BLOCK]).unwrap();
    for _ in 0..2 {
        assert!(cached(&store, key(0)).unwrap() == [1; BLOCK]);
    }
    assert_eq!([store.counters().read_bytes, store.counters().cache_bytes], [2 * BLOCK as u64, 0]);
}
