//! A disk that is filled by the store's own data or by another program.

use super::*;
use crate::Pressure;
use crate::index::Index;

/// Reads, deletions, hole punches and commits still work, and freed space can be reused.
#[test]
fn full_disk_rejects_only_new_data() {
    let machine = Machine::new(4 << 20, SEGMENT);
    let store = open(&machine);
    let mut written = 0u64;
    let piece = vec![7; 100_000];
    let full = loop {
        match write(&store, ChunkKey { ino: Ino(1), index: written }, 0, &piece) {
            Ok(_) => written += 1,
            Err(error) => break error,
        }
    };
    assert_eq!(full, StoreError::NoSpace);
    assert!(written > 20, "{written}");
    store.commit().unwrap();
    assert_eq!(store.failure(), None);
    for index in 0..written {
        assert_eq!(content(&store, ChunkKey { ino: Ino(1), index }).unwrap().unwrap().1, piece);
    }
    let first = ChunkKey { ino: Ino(1), index: 0 };
    apply(&store, first, WriteOp::Punch { offset: 100, len: 5000 }, &[]).unwrap();
    assert!(store.truncate(first, 50_001).unwrap().is_some());
    store.remove(ChunkKey { ino: Ino(1), index: 1 }, ChunkVersion(9)).unwrap().unwrap();
    // The old blocks become free only with the commit.
    assert_eq!(write(&store, key(0), 0, &piece), Err(StoreError::NoSpace));
    store.commit().unwrap();
    write(&store, key(0), 0, &piece).unwrap();
    store.commit().unwrap();
    nothing_leaks(&store);
}

/// Each commit restores the overwrite reserve. Neither new data nor the filling of a hole uses it.
#[test]
fn full_store_accepts_overwrites() {
    let machine = Machine::new(4 << 20, SEGMENT);
    let store = open(&machine);
    let chunk = |index| ChunkKey { ino: Ino(1), index };
    let mut chunks = 0;
    while write(&store, chunk(chunks), 0, &[1; 100_000]).is_ok() {
        chunks += 1;
    }
    let mut last = 0;
    while write(&store, chunk(chunks), 2 * last * 4096, &[1; 4096]).is_ok() {
        last += 1;
    }
    store.commit().unwrap();
    let mut waits = 0;
    for (round, index) in (2..5).flat_map(|round| (0..chunks).map(move |index| (round, index))) {
        if let Err(error) = write(&store, chunk(index), 0, &[round; 100_000]) {
            assert_eq!(error, StoreError::ReserveBusy);
            waits += 1;
            store.commit().unwrap();
            assert_eq!(write(&store, chunk(chunks), 4096, &[1; 4096]), Err(StoreError::NoSpace));
            write(&store, chunk(index), 0, &[round; 100_000]).unwrap();
        }
    }
    assert!(waits > 0);
    assert_eq!(content(&store, chunk(0)).unwrap().unwrap().1, [4; 100_000]);
    store.commit().unwrap();
    nothing_leaks(&store);
}

/// Free space that is smaller than one growth step is not reported.
#[test]
fn unusable_space_is_not_reported() {
    let machine = Machine::new((4 << 20) + LIMITS.grow_bytes / 2, SEGMENT);
    let store = open(&machine);
    let piece = vec![7; 100_000];
    let reported = store.usage().free_bytes;
    let mut written = 0u64;
    while write(&store, ChunkKey { ino: Ino(1), index: written }, 0, &piece).is_ok() {
        written += 1;
    }
    let left = store.usage().free_bytes;
    assert!(left < 102_400, "{left} bytes are reported as free, and 100,000 are refused");
    let taken = reported - left;
    assert!(
        taken <= written * 102_400 + (256 << 10),
        "{reported} were reported, {written} times 100,000 taken"
    );
}

/// The replacements together exceed the overwrite reserve. A larger replacement counts as new data.
#[test]
fn full_store_accepts_replacements() {
    let store = open(&Machine::new(4 << 20, SEGMENT));
    let mut chunks = 0;
    while write(&store, key(chunks), 0, &[1; 100_000]).is_ok() {
        chunks += 1;
    }
    let copy = |n, halves: u32| {
        store.commit()?;
        let mut staged = Staged::of(key(n));
        (0..halves).try_for_each(|half| store.stage(&mut staged, half * 49_152, &vec![2; 49_152].into()))?;
        store.switch(key(n), CHAIN, ChunkVersion(7), halves * 49_152, staged)
    };
    assert_eq!(copy(0, 5), Err(StoreError::NoSpace));
    assert_eq!(copy(chunks, 3), Err(StoreError::NoSpace));
    for n in 0..chunks {
        copy(n, 2).unwrap();
        assert_eq!(content(&store, key(n)).unwrap(), Some((7, vec![2; 98_304])));
    }
    store.commit().unwrap();
    nothing_leaks(&store);
}

/// A machine with a short journal and an index that has no space.
fn with_full_index() -> Machine {
    let machine = Machine::new(1 << 30, 64 << 10);
    machine.index.reject_after(0, no_space(), false);
    machine
}

/// The index has no space through many checkpoints and crashes, and no call fails. It catches up when space returns.
#[test]
fn store_works_without_free_disk_space() {
    let (mut machine, mut model, mut random) = (with_full_index(), Model::new(), Random(5));
    for _restart in 0..10 {
        let store = open(&machine);
        compare(&store, &model);
        while store.counters().checkpoints < 10 {
            step(&store, &mut model, &mut random, 60_000).unwrap();
            store.commit().unwrap();
        }
        store.close().unwrap();
        machine = machine.crash(&mut random);
        machine.index.reject_after(0, no_space(), false);
    }
    assert_eq!(machine.index.applied().unwrap(), 0);
    machine.index.accept_all();
    let store = open(&machine);
    while store.index.pending_bytes().is_some() {
        store.close().unwrap();
    }
    machine.spills.iter().for_each(|file| file.fail_reads(true));
    compare(&open(&machine), &model);
}

/// Power is lost during the first spill after a start, or during a later one.
#[test]
fn torn_spill_loses_nothing() {
    for seed in seeds(40) {
        let _guard = SeedGuard(seed);
        let (mut machine, mut random, mut committed) = (with_full_index(), Random(seed), None);
        for _restart in 0..4 {
            let store = open(&machine);
            assert!(content(&store, key(0)).unwrap() == committed);
            let laps = random.below(3);
            loop {
                machine.spills.iter().for_each(|file| file.fail_sync(store.counters().checkpoints == laps));
                write(&store, key(0), 0, &random.bytes(9000)).unwrap();
                if store.commit().is_err() {
                    break;
                }
                committed = content(&store, key(0)).unwrap();
            }
            machine = machine.crash(&mut random);
            machine.index.reject_after(0, no_space(), false);
        }
    }
}

/// Without the newest spill, the store fails to open. It never shows an older state.
#[test]
fn lost_spill_is_detected() {
    for laps in 1..=3 {
        let machine = with_full_index();
        let store = open(&machine);
        while store.counters().checkpoints < laps {
            write(&store, key(0), 0, &[1; 5000]).unwrap();
            store.commit().unwrap();
        }
        drop(store);
        machine.spills[(laps as usize - 1) % 2].flip(0, 50 * 8);
        let refused = try_open(&machine, LIMITS).unwrap_err().to_string();
        assert!(refused.contains("and the index ends with record"), "{refused}");
    }
}

/// The changes exceed a spill file, so commits fail but lose nothing. The first commit with space includes the later
/// writes.
#[test]
fn failed_commit_is_completed_later() {
    let machine = with_full_index();
    let store = open(&machine);
    let commit = |n| write(&store, key(n), 0, b"first").and_then(|_| store.commit());
    let (last, refused) = (0..).find_map(|n| Some((key(n), commit(n).err()?))).unwrap();
    assert_eq!(refused, StoreError::NoSpace);
    write(&store, last, 3, b"second").unwrap();
    assert_eq!(store.commit(), Err(StoreError::NoSpace));
    assert_eq!(content(&store, last).unwrap().unwrap(), (2, b"firsecond".to_vec()));
    assert!(store.pressure() > Pressure::Clean);
    // Space for one slice is enough.
    machine.index.reject_after(1, no_space(), false);
    store.commit().unwrap();
    assert!(store.index.pending_bytes() > Some(4096));
    assert_eq!(store.pressure(), Pressure::Clean);
    nothing_leaks(&store);
    let store = open(&machine.crash(&mut Random(1)));
    assert_eq!(content(&store, last).unwrap().unwrap(), (2, b"firsecond".to_vec()));
}
