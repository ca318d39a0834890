//! Compares the database, which buffers recent writes and relies on the log for durability, with an in-memory store.

use namespace::store::db::{Db, Durability};
use namespace::store::hold::DirGuard;
use namespace::store::{Changes, Read, Write};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

use crate::store::MemStore;

#[derive(Debug, Clone)]
enum Step {
    Write(Changes),
    Get(Vec<u8>),
    Scan(u8),
    /// Writes while a snapshot is open. The snapshot must not show the write.
    WriteDuringSnapshot(Changes),
    /// Makes a checkpoint, writes, and then replaces the database with the checkpoint.
    RestoreCheckpoint(Changes),
    /// Closes the database without a flush, and opens it again.
    Crash,
}

/// There are more distinct keys than the database caches.
fn key(tag: u8) -> impl Strategy<Value = Vec<u8>> {
    (0..4u8, any::<u8>()).prop_map(move |(group, number)| vec![tag, group, number])
}

/// Steps whose keys have either the tag of a memory-resident range or another tag.
fn steps() -> impl Strategy<Value = (u8, Vec<Step>)> {
    prop_oneof![Just(b'W'), Just(b'k')].prop_flat_map(|tag| (Just(tag), vec(step(tag), 1..80)))
}

fn step(tag: u8) -> impl Strategy<Value = Step> {
    let batch = |max| btree_map(key(tag), proptest::option::of(vec(any::<u8>(), 0..4)), 1..max);
    prop_oneof![
        8 => batch(4).prop_map(Step::Write),
        8 => batch(400).prop_map(Step::Write),
        16 => key(tag).prop_map(Step::Get),
        4 => (0..5u8).prop_map(Step::Scan),
        1 => batch(700).prop_map(Step::WriteDuringSnapshot),
        1 => batch(4).prop_map(Step::RestoreCheckpoint),
        1 => Just(Step::Crash),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn reads_return_what_was_written((tag, steps) in steps()) {
        let dir = tempfile::tempdir()?;
        let open = || Db::open_with(dir.path(), Durability::Log, DirGuard::default());
        let (mut db, model) = (open()?, MemStore::default());
        // Each batch, with the state before it.
        let mut log = Vec::new();
        for step in steps {
            let before = model.all(&[tag])?;
            match &step {
                Step::Write(batch) => db.write(batch)?,
                Step::Get(key) => prop_assert_eq!(db.get(key)?, model.get(key)?),
                Step::Scan(group) => prop_assert_eq!(db.all(&[tag, *group])?, model.all(&[tag, *group])?),
                Step::WriteDuringSnapshot(batch) => {
                    let seen = db.with_snapshot(|moment| db.write(batch).and_then(|()| moment.all(&[tag])))?;
                    prop_assert_eq!(&seen, &before);
                }
                Step::RestoreCheckpoint(batch) => {
                    let checkpoint = dir.path().join("checkpoint");
                    db.checkpoint(&checkpoint)?;
                    log.clear();
                    db.write(batch)?;
                    db.replace(&checkpoint)?;
                }
                Step::Crash => {
                    drop(db);
                    db = open()?;
                    let left = db.all(&[tag])?;
                    let lost = log.iter().position(|(state, _)| *state == left).unwrap_or(log.len());
                    prop_assert!(lost < log.len() || left == before, "the database recovered a state that never existed");
                    log[lost..].iter().try_for_each(|(_, batch)| db.write(batch))?;
                }
            }
            if let Step::Write(batch) | Step::WriteDuringSnapshot(batch) = step {
                model.write(&batch)?;
                log.push((before, batch));
            }
        }
        prop_assert_eq!(db.all(&[tag])?, model.all(&[tag])?);
    }
}

/// Bytes that this thread has read from files.
fn read_bytes() -> u64 {
    let counts = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    counts.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
}

mod slow {
    use super::*;

    /// Looking up an absent key reads only a few blocks, even among millions of records.
    #[test]
    fn absent_key_lookup_reads_few_blocks() {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open_with(dir.path(), Durability::Log, DirGuard::default()).unwrap();
        // The keys are scattered, so that files overlap and are compacted into a large one.
        let key = |number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes().to_vec();
        for first in (0..2_000_000).step_by(10_000) {
            db.write(&(first..first + 10_000).map(|number| (key(number), Some(vec![1]))).collect()).unwrap();
        }
        let before = read_bytes();
        (2_000_000..2_001_000).for_each(|number| assert_eq!(db.get(&key(number)).unwrap(), None));
        let each = (read_bytes() - before) / 1000;
        assert!(each < 32 << 10, "{each} bytes are read for each key");
    }
}
