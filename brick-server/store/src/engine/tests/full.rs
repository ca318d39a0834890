//! No room: because the store's own data has taken it, or somebody else.

use super::*;
use crate::Pressure;
use crate::index::Index;

/// A full disk takes no new data, and everything else: reads, deletes, holes, commits. What
/// was freed can be used again.
#[test]
fn a_full_disk_refuses_new_data_only() {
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
    apply(&store, first, Change::Punch { offset: 100, len: 5000 }, &[]).unwrap();
    assert!(store.cut(first, 50_001).unwrap().is_some());
    store.remove(ChunkKey { ino: Ino(1), index: 1 }, ChunkVersion(9)).unwrap().unwrap();
    // Not before it is durable that nobody needs the old blocks.
    assert_eq!(write(&store, key(0), 0, &piece), Err(StoreError::NoSpace));
    store.commit().unwrap();
    write(&store, key(0), 0, &piece).unwrap();
    store.commit().unwrap();
    nothing_leaks(&store);
}

/// Room for overwrites comes back with each commit, and neither new data nor the filling of a hole takes it.
#[test]
fn a_full_store_is_written_over() {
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
            assert_eq!(error, StoreError::Crowded);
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

/// A full store says that it is full, though its disk has room left: less than what it grows by.
#[test]
fn room_that_cannot_be_taken_is_not_told() {
    let machine = Machine::new((4 << 20) + LIMITS.grow_bytes / 2, SEGMENT);
    let store = open(&machine);
    let piece = vec![7; 100_000];
    let told = store.usage().free_bytes;
    let mut written = 0u64;
    while write(&store, ChunkKey { ino: Ino(1), index: written }, 0, &piece).is_ok() {
        written += 1;
    }
    let left = store.usage().free_bytes;
    assert!(left < 102_400, "{left} bytes are told to be free, and 100,000 are refused");
    let taken = told - left;
    assert!(taken <= written * 102_400 + (256 << 10), "{told} were told, {written} times 100,000 taken");
}

/// Chunk after chunk is replaced by a copy, more in all than is kept for overwrites; a copy that is larger is new data.
#[test]
fn a_full_store_takes_copies_of_what_it_has() {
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

/// A machine with a short journal, whose index has no room from the start.
fn cramped() -> Machine {
    let machine = Machine::new(1 << 30, 64 << 10);
    machine.index.refuse_after(0, no_room(), false);
    machine
}

/// The index never has room. Through many laps of the journal and crashes nothing is refused; with room, it gets all that it lacks.
#[test]
fn a_store_needs_no_room_on_its_disk() {
    let (mut machine, mut model, mut random) = (cramped(), Model::new(), Random(5));
    for _life in 0..10 {
        let store = open(&machine);
        compare(&store, &model);
        while store.counters().checkpoints < 10 {
            step(&store, &mut model, &mut random, 60_000).unwrap();
            store.commit().unwrap();
        }
        store.close().unwrap();
        machine = machine.crash(&mut random);
        machine.index.refuse_after(0, no_room(), false);
    }
    assert_eq!(machine.index.applied().unwrap(), 0);
    machine.index.refuse_nothing();
    let store = open(&machine);
    while store.index.lacking_bytes().is_some() {
        store.close().unwrap();
    }
    machine.summaries.iter().for_each(|file| file.fail_reads(true));
    compare(&open(&machine), &model);
}

/// Power is lost while a summary is written, the first of its life or a later one.
#[test]
fn a_torn_summary_loses_nothing() {
    for seed in seeds(0, 40) {
        let _told = Told(seed);
        let (mut machine, mut random, mut committed) = (cramped(), Random(seed), None);
        for _life in 0..4 {
            let store = open(&machine);
            assert!(content(&store, key(0)).unwrap() == committed);
            let laps = random.below(3);
            loop {
                machine
                    .summaries
                    .iter()
                    .for_each(|file| file.fail_sync(store.counters().checkpoints == laps));
                write(&store, key(0), 0, &random.bytes(9000)).unwrap();
                if store.commit().is_err() {
                    break;
                }
                committed = content(&store, key(0)).unwrap();
            }
            machine = machine.crash(&mut random);
            machine.index.refuse_after(0, no_room(), false);
        }
    }
}

/// Without the newest summary, what it sums up is lost: that is never taken for an older state.
#[test]
fn a_lost_summary_is_refused() {
    for laps in 1..=3 {
        let machine = cramped();
        let store = open(&machine);
        while store.counters().checkpoints < laps {
            write(&store, key(0), 0, &[1; 5000]).unwrap();
            store.commit().unwrap();
        }
        drop(store);
        machine.summaries[(laps as usize - 1) % 2].flip(0, 50 * 8);
        let refused = try_open(&machine, LIMITS).unwrap_err().to_string();
        assert!(refused.contains("and the index ends with record"), "{refused}");
    }
}

/// More has changed than a summary holds: commits are refused, and nothing is lost. The first one with room carries it out,
/// together with what came after.
#[test]
fn a_commit_without_room_is_made_up_for() {
    let machine = cramped();
    let store = open(&machine);
    let commit = |n| write(&store, key(n), 0, b"first").and_then(|_| store.commit());
    let (last, refused) = (0..).find_map(|n| Some((key(n), commit(n).err()?))).unwrap();
    assert_eq!(refused, StoreError::NoSpace);
    write(&store, last, 3, b"second").unwrap();
    assert_eq!(store.commit(), Err(StoreError::NoSpace));
    assert_eq!(content(&store, last).unwrap().unwrap(), (2, b"firsecond".to_vec()));
    assert!(store.pressure() > Pressure::Clean);
    // Room for one slice is enough.
    machine.index.refuse_after(1, no_room(), false);
    store.commit().unwrap();
    assert!(store.index.lacking_bytes() > Some(4096));
    assert_eq!(store.pressure(), Pressure::Clean);
    nothing_leaks(&store);
    let store = open(&machine.crash(&mut Random(1)));
    assert_eq!(content(&store, last).unwrap().unwrap(), (2, b"firsecond".to_vec()));
}
