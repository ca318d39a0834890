//! The index on another disk.
#![allow(clippy::unwrap_used)]

use std::os::unix::fs::symlink;
use std::process::Command;

use bytes::Bytes;
use tempfile::TempDir;
use wire::brick::WriteOp;
use wire::chunk::ChunkKey;
use wire::id::{ChainId, ChunkVersion, Ino};

use super::*;
use crate::disk::small_fs::SmallFs;

const CLUSTER: ClusterId = ClusterId([1; 16]);
const CHUNK_BYTES: u32 = 100_000;

fn with_store<T>(dir: &Path, work: impl FnOnce(&FileStore) -> T) -> Result<T, DirError> {
    let held = LockedDir::acquire(dir, CLUSTER, None)?;
    let store = held.open(Limits { grow_bytes: 1 << 20, ..Limits::default() })?;
    let result = work(&store);
    store.close().unwrap();
    Ok(result)
}

fn key(number: u64) -> ChunkKey {
    ChunkKey { ino: Ino(100 + number), index: 0 }
}

fn content(number: u64) -> Bytes {
    vec![number as u8 + 1; CHUNK_BYTES as usize].into()
}

fn add_chunk(store: &FileStore) {
    let number = store.usage().chunks;
    let prepared =
        store.prepare(key(number), ChunkVersion(0), WriteOp::Write { offset: 0 }, &content(number));
    store.publish(prepared.unwrap(), ChainId(1), None, ChunkVersion(1)).unwrap();
}

/// Asserts that a brick has its chunks, and adds one.
fn check_and_add(dir: &Path, chunks: u64) {
    let check = |store: &FileStore| {
        assert_eq!(store.usage().chunks, chunks);
        assert!((0..chunks).all(|n| store.read(key(n), 0, CHUNK_BYTES).unwrap().data == content(n)));
        add_chunk(store);
    };
    with_store(dir, check).unwrap();
}

/// A brick with one chunk.
fn brick(root: &TempDir, number: u32) -> PathBuf {
    let dir = root.path().join(format!("brick{number}"));
    format(&dir, CLUSTER, BrickId(number)).unwrap();
    check_and_add(&dir, 0);
    dir
}

fn entries(dir: &Path) -> usize {
    fs::read_dir(dir).unwrap().count()
}

fn copy_tree(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-aT").args([from, to]).status().unwrap().success());
}

#[test]
fn indexes_move_to_a_shared_disk_and_back() {
    let [root, ssd, second_ssd] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let bricks = [0, 1].map(|number| brick(&root, number));
    for dir in &bricks {
        let index = move_index(dir, Some(ssd.path())).unwrap();
        assert_eq!(fs::metadata(index).unwrap().mode() & 0o077, 0);
        check_and_add(dir, 1);
    }
    assert_eq!(entries(ssd.path()), 2);
    let while_running = |_: &FileStore| {
        move_index(&bricks[0], Some(ssd.path())).unwrap();
        assert!(matches!(move_index(&bricks[0], None), Err(DirError::InUse { .. })));
    };
    with_store(&bricks[0], while_running).unwrap();
    for inside in [bricks[0].clone(), bricks[0].join(INDEX_DIR)] {
        assert!(matches!(move_index(&bricks[0], Some(&inside)), Err(DirError::IndexDestination { .. })));
    }
    // The disk is mounted at another place.
    let dir = root.path().join("elsewhere");
    fs::rename(&bricks[0], &dir).unwrap();
    move_index(&dir, Some(second_ssd.path())).unwrap();
    check_and_add(&dir, 2);
    move_index(&dir, None).unwrap();
    assert_eq!([entries(ssd.path()), entries(second_ssd.path())], [1, 0]);
    check_and_add(&dir, 3);
    check_and_add(&bricks[1], 2);
}

#[test]
fn copied_brick_leaves_the_index_of_the_original_alone() {
    let [root, ssd, second_ssd] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let original = brick(&root, 0);
    move_index(&original, Some(ssd.path())).unwrap();
    for (chunks, to) in [(1, None), (2, Some(second_ssd.path()))] {
        let copy = root.path().join(format!("copy{chunks}"));
        copy_tree(&original, &copy);
        assert!(matches!(with_store(&copy, |_| ()), Err(DirError::IndexOfOriginal { .. })));
        move_index(&copy, to).unwrap();
        check_and_add(&copy, chunks);
        check_and_add(&original, chunks);
    }
}

#[test]
fn wrong_indexes_are_refused() {
    let [root, ssd] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [dir, other] = [0, 1].map(|number| brick(&root, number));
    let index = move_index(&dir, Some(ssd.path())).unwrap();
    let [old, good] = ["old", "good"].map(|name| root.path().join(name));
    copy_tree(&index, &old);
    // The journal must forget what the old copy lacks.
    let pass_a_checkpoint = |store: &FileStore| {
        add_chunk(store);
        let small = Bytes::from(vec![9; 60_000]);
        while store.counters().checkpoints == 0 {
            for number in 10..18 {
                let base = store.chunk(key(number)).unwrap().map_or(ChunkVersion(0), |header| header.version);
                let prepared =
                    store.prepare(key(number), base, WriteOp::Write { offset: 0 }, &small).unwrap();
                store.publish(prepared, ChainId(1), None, ChunkVersion(base.0 + 1)).unwrap();
            }
            store.commit().unwrap();
        }
        for number in 10..18 {
            store.remove(key(number), ChunkVersion(u64::MAX)).unwrap();
        }
    };
    with_store(&dir, pass_a_checkpoint).unwrap();
    fs::rename(&index, &good).unwrap();
    let assert_refused = |words: &str| {
        let said = with_store(&dir, |_| ()).unwrap_err().to_string();
        assert!(said.contains(words) && !said.contains('\n'), "{said}");
    };
    let missing = format!("is missing from {}: check that its disk is mounted", index.display());
    assert_refused(&missing);
    assert!(matches!(move_index(&dir, None), Err(DirError::IndexMissing { .. })));
    fs::create_dir(&index).unwrap();
    assert_refused(&missing);
    copy_tree(&old, &index);
    assert_refused("an old copy");
    copy_tree(&other.join(INDEX_DIR), &index);
    assert_refused("is the index of another brick");
    fs::remove_dir_all(&index).unwrap();
    fs::rename(&good, &index).unwrap();
    check_and_add(&dir, 2);
}

/// Makes each state that a crash can leave. The brick then serves, and the next move removes the rest.
#[test]
fn interrupted_moves_lose_nothing() {
    let [root, ssd] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let dir = brick(&root, 0);
    let moving = dir.join("index.moving");
    let index = move_index(&dir, Some(ssd.path())).unwrap();
    let mut chunks = 1;
    let mut go_on = |to: Option<&Path>| {
        check_and_add(&dir, chunks);
        chunks += 1;
        move_index(&dir, to).unwrap();
        assert!(moving.symlink_metadata().is_err());
        assert_eq!(entries(ssd.path()), usize::from(to.is_some()));
    };
    // Before the exchange of a move back, or after that of a move to the SSD.
    for to in [Some(ssd.path()), None] {
        copy_tree(&index, &moving);
        go_on(to);
    }
    // The other two cases, with and without the copy.
    for has_copy in [false, true] {
        for to in [None, Some(ssd.path())] {
            symlink(&index, &moving).unwrap();
            if has_copy {
                copy_tree(&dir.join(INDEX_DIR), &index);
            }
            go_on(to);
        }
        go_on(None);
    }
    // An administrator has linked the brick to the copy.
    go_on(Some(ssd.path()));
    symlink(&index, &moving).unwrap();
    go_on(Some(ssd.path()));
    go_on(None);
}

#[test]
fn full_index_disk_loses_nothing() {
    let Some(ssd) = SmallFs::new(16) else { return eprintln!("not tried without the right to mount") };
    let root = tempfile::tempdir().unwrap();
    let dir = brick(&root, 0);
    ssd.fill();
    let said = move_index(&dir, Some(ssd.path())).unwrap_err().to_string();
    assert!(said.contains("free some space"), "{said}");
    assert_eq!(entries(ssd.path()), 1, "only the filler");
    ssd.empty();
    move_index(&dir, Some(ssd.path())).unwrap();
    ssd.fill();
    let usage = with_store(&dir, |store| store.usage()).unwrap();
    assert!(usage.disk_bytes > 16 << 20 && usage.growable_bytes == 0, "{usage:?}");
    ssd.empty();
    assert!(with_store(&dir, |store| store.usage().growable_bytes).unwrap() > 0);
    check_and_add(&dir, 1);
}
