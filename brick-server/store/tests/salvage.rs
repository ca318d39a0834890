//! Salvage of intact, damaged and stale brick directories.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use brickyard_store::dir::{FileStore, LockedDir, format, move_index};
use brickyard_store::salvage::{Report, salvage};
use brickyard_store::state::conversion_log;
use brickyard_store::{ChunkStore, Limits, hint_with_layers};
use bytes::Bytes;
use erasure::{Origin, Stripe};
use wire::brick::{Overlay, WriteOp, WriterId};
use wire::chunk::ChunkKey;
use wire::coded::{Code, CodedLayout};
use wire::id::{BrickId, CallSeq, ChainId, ChunkVersion, ClusterId, GroupId, Ino, SessionId};
use wire::job::{Replacement, Scope, Segment};
use wire::layer::{Layer, LayeredFile, Placement};
use wire::layout::FileLayout;
use wire::version::Added;

const CLUSTER: ClusterId = ClusterId([7; 16]);
const CHUNK: u32 = 1 << 20;

fn key(ino: u64, index: u64) -> ChunkKey {
    ChunkKey { ino: Ino(ino), index }
}

/// Flips a byte wherever `pattern` lies in a brick's data. Returns how often.
fn flip(dir: &Path, pattern: &[u8]) -> usize {
    let path = dir.join("data.0");
    let mut data = std::fs::read(&path).unwrap();
    let mut found = 0;
    let mut at = 0;
    while at + pattern.len() <= data.len() {
        // Blocks begin at multiples of 4 KiB, and patterns are put at their beginnings.
        if data[at..at + pattern.len()] == *pattern {
            data[at + 3] ^= 0x40;
            found += 1;
        }
        at += 4096;
    }
    let file = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
    file.write_all_at(&data, 0).unwrap();
    found
}

fn write(store: &FileStore, key: ChunkKey, offset: u32, data: Vec<u8>) {
    let base = store.chunk(key).unwrap().map_or(ChunkVersion(0), |h| h.version);
    let prepared = store.prepare(key, base, WriteOp::Write { offset }, &Bytes::from(data)).unwrap();
    store.publish(prepared, ChainId(1), None, ChunkVersion(base.0 + 1)).unwrap();
}

/// Writes to several stores as a chain does, as request `call` of `session`.
fn write_on(stores: &[&FileStore], key: ChunkKey, offset: u32, data: &[u8], session: u64, call: u64) {
    for store in stores {
        let base = store.chunk(key).unwrap().map_or(ChunkVersion(0), |h| h.version);
        let prepared =
            store.prepare(key, base, WriteOp::Write { offset }, &Bytes::copy_from_slice(data)).unwrap();
        let writer = WriterId { session: SessionId(session), seq: CallSeq(call) };
        store.publish(prepared, ChainId(1), Some(writer), ChunkVersion(base.0 + 1)).unwrap();
        store.commit().unwrap();
    }
}

fn noise(seed: u8, len: usize) -> Vec<u8> {
    (0..len).map(|i| (i / 7) as u8 ^ (i % 251) as u8 ^ seed).collect()
}

/// Creates a brick with three files and returns their content. One has two chunks and a later overwrite. With
/// `trimmed`, several checkpoints follow.
fn brick(dir: &Path, trimmed: bool) -> BTreeMap<PathBuf, Vec<u8>> {
    format(dir, CLUSTER, BrickId(3)).unwrap();
    let held = LockedDir::acquire(dir, CLUSTER, None).unwrap();
    let store = held.open(Limits::default()).unwrap();
    let mut large = noise(1, CHUNK as usize + 300_000);
    write(&store, key(7, 0), 0, large[..CHUNK as usize].to_vec());
    write(&store, key(7, 1), 0, large[CHUNK as usize..].to_vec());
    store.commit().unwrap();
    write(&store, key(7, 1), 5000, b"changed".to_vec());
    large[CHUNK as usize + 5000..][..7].copy_from_slice(b"changed");
    write(&store, key(8, 0), 0, b"short".to_vec());
    write(&store, key(9, 0), 0, noise(9, 70_000));
    let names = [(7, "/home/anna/large file"), (9, "../../../home/anna/../nine")];
    store.record_paths(&names.map(|(ino, path)| (Ino(ino), Bytes::from(path)))).unwrap();
    store.commit().unwrap();
    let before = store.counters().checkpoints;
    let mut n = 0;
    while trimmed && store.counters().checkpoints < before + 2 {
        n += 1;
        write(&store, key(100, 0), 0, noise(n as u8, 500_000));
        write(&store, key(100, 0), 3, vec![n as u8; 60_000]);
        store.commit().unwrap();
        store.pieces(key(100, 0)).unwrap();
        for at in 0..100 {
            write(&store, key(100, 0), at * 5000, vec![n as u8; 4096]);
        }
        store.commit().unwrap();
    }
    if trimmed {
        store.remove(key(100, 0), ChunkVersion(u64::MAX)).unwrap();
        store.commit().unwrap();
    }
    let mut files = BTreeMap::from([
        (PathBuf::from("home/anna/large file"), large),
        (PathBuf::from("ino-8"), b"short".to_vec()),
        (PathBuf::from("home/anna/nine"), noise(9, 70_000)),
    ]);
    files.retain(|_, bytes| !bytes.is_empty());
    files
}

fn tree(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut out = BTreeMap::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(next) = dirs.pop() {
        for entry in std::fs::read_dir(next).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                // Skip salvage's own state.
                dirs.extend(Some(path).filter(|path| !path.ends_with(".brickyard-salvage")));
            } else {
                out.insert(path.strip_prefix(dir).unwrap().to_owned(), std::fs::read(&path).unwrap());
            }
        }
    }
    out
}

fn run(dir: &Path, out: &Path) -> Report {
    let before = tree(dir);
    let mut seen = 0;
    let report = salvage(dir, out, CHUNK, &mut |progress| seen = progress.chunks).unwrap();
    assert!(tree(dir) == before, "the source was changed");
    assert_eq!(seen, report.done.chunks);
    report
}

/// Each file gets its path, or its inode number if it has none. The brick directory does not change.
#[test]
fn files_are_extracted_from_a_pulled_disk() {
    for trimmed in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let (dir, out) = (root.path().join("brick"), root.path().join("out"));
        let files = brick(&dir, trimmed);
        let report = run(&dir, &out);
        assert!(tree(&out) == files, "{:?}", tree(&out).keys());
        assert_eq!((report.files, report.by_index, report.bad_blocks()), (3, true, 0));
        assert!(report.partial.is_empty() && report.notes.is_empty(), "{report:?}");
    }
}

#[test]
fn owner_table_replaces_a_lost_index() {
    for trimmed in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let (dir, out) = (root.path().join("brick"), root.path().join("out"));
        let files = brick(&dir, trimmed);
        std::fs::remove_dir_all(dir.join("index")).unwrap();
        std::fs::create_dir(dir.join("index")).unwrap();
        let report = run(&dir, &out);
        let found = tree(&out);
        for (path, bytes) in &files {
            assert!(found.get(path) == Some(bytes), "{} differs", path.display());
        }
        assert!(!report.by_index && report.notes.len() == 1, "{:?}", report.notes);
    }
}

#[test]
fn missing_or_foreign_index_on_another_disk_is_not_used() {
    let root = tempfile::tempdir().unwrap();
    let [dir, other] = ["brick", "other"].map(|name| root.path().join(name));
    let files = brick(&dir, false);
    format(&other, CLUSTER, BrickId(4)).unwrap();
    let [index, foreign] = [&dir, &other].map(|dir| move_index(dir, Some(root.path())).unwrap());
    let assert_salvaged = |name: &str, by_index: bool| {
        let out = root.path().join(name);
        assert_eq!(salvage(&dir, &out, CHUNK, &mut |_| ()).unwrap().by_index, by_index, "{name}");
        let found = tree(&out);
        assert!(files.iter().all(|(path, bytes)| found.get(path) == Some(bytes)), "{name}");
    };
    assert_salvaged("present", true);
    std::fs::remove_dir_all(&index).unwrap();
    assert_salvaged("missing", false);
    std::fs::rename(foreign, index).unwrap();
    assert_salvaged("foreign", false);
}

/// A version's high bits hold its brick's start time. Here the brick starts every other day for a week.
#[test]
fn owner_table_orders_versions_days_apart() {
    let root = tempfile::tempdir().unwrap();
    let (dir, out) = (root.path().join("brick"), root.path().join("out"));
    format(&dir, CLUSTER, BrickId(3)).unwrap();
    let held = LockedDir::acquire(&dir, CLUSTER, None).unwrap();
    let store = held.open(Limits::default()).unwrap();
    let mut base = ChunkVersion(0);
    for day in [0, 2, 4, 6] {
        let made = ChunkVersion((1_800_000_000_000 + u64::from(day) * 86_400_000) << 20);
        for ino in (u64::from(day)..=6).step_by(2) {
            let prepared =
                store.prepare(key(ino, 0), base, WriteOp::Write { offset: 0 }, &vec![day; 99].into());
            store.publish(prepared.unwrap(), ChainId(1), None, made).unwrap();
        }
        store.close().unwrap();
        base = made;
    }
    drop((store, held));
    lose_journal(&dir, true);
    run(&dir, &out);
    assert_eq!(tree(&out), [0, 2, 4, 6].map(|day| (format!("ino-{day}").into(), vec![day; 99])).into());
}

/// Removes a brick's journal, and optionally its index.
fn lose_journal(dir: &Path, and_index: bool) {
    for name in ["journal.0", "journal.1"] {
        std::fs::remove_file(dir.join(name)).unwrap();
    }
    if and_index {
        std::fs::remove_dir_all(dir.join("index")).unwrap();
    }
}

/// The journal has never been full, so only a write-back puts small files into the data files.
#[test]
fn written_back_data_needs_no_journal() {
    for loses_index in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let (dir, out) = (root.path().join("brick"), root.path().join("out"));
        let mut files = brick(&dir, false);
        let held = LockedDir::acquire(&dir, CLUSTER, None).unwrap();
        let store = held.open(Limits::default()).unwrap();
        write(&store, key(10, 0), 0, b"ten".to_vec());
        files.insert("ino-10".into(), b"ten".to_vec());
        store.close().unwrap();
        let flushes = store.counters().flushes;
        store.write_back().unwrap();
        assert_eq!(store.counters().flushes, flushes, "a disk may rest while nothing is new");
        drop((store, held));
        lose_journal(&dir, loses_index);
        let report = run(&dir, &out);
        assert!(tree(&out) == files, "{:?}", tree(&out).keys());
        assert_eq!((report.by_index, report.bad_blocks()), (!loses_index, 0));
        assert!(report.partial.values().all(|file| file.older), "later writes are unknown");
    }
}

#[test]
fn corrupt_blocks_are_reported_and_skipped() {
    let root = tempfile::tempdir().unwrap();
    let (dir, out) = (root.path().join("brick"), root.path().join("out"));
    let mut files = brick(&dir, true);
    let name = PathBuf::from("home/anna/large file");
    let large = files.get_mut(&name).unwrap();
    assert_eq!(flip(&dir, &large[8192..8292]), 1);
    large[8192..12_288].fill(0);
    let report = run(&dir, &out);
    assert!(tree(&out) == files);
    assert_eq!(report.bad_blocks(), 1);
    assert_eq!(report.partial[&name].bad_blocks, [8192]);
    // The brick has chunks that exceed the given chunk size.
    let refused = salvage(&dir, &root.path().join("other"), CHUNK / 2, &mut |_| {}).unwrap_err().to_string();
    assert!(refused.contains("more than the chunk size"), "{refused}");
    let inside = salvage(&dir, &dir.join("out"), CHUNK, &mut |_| {}).unwrap_err().to_string();
    assert!(inside.contains("is in the directory that is salvaged"), "{inside}");
}

/// A seeded RNG.
struct Rng(u64);

impl Rng {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

fn copy_tree(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy_tree(&path, &target);
        } else {
            std::fs::copy(&path, &target).unwrap();
        }
    }
}

/// The directory of a brick that was killed after `laps` checkpoints, and its acknowledged files.
fn killed(root: &Path, seed: u64, laps: u64) -> (PathBuf, BTreeMap<PathBuf, Vec<u8>>) {
    let (alive, dir) = (root.join("alive"), root.join("brick"));
    format(&alive, CLUSTER, BrickId(3)).unwrap();
    let held = LockedDir::acquire(&alive, CLUSTER, None).unwrap();
    let store = held.open(Limits { deferred_bytes: 256 << 10, ..Limits::default() }).unwrap();
    let mut rng = Rng(seed);
    let mut files: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
    let before = store.counters().checkpoints;
    let mut rest = 40;
    while rest > 0 {
        if store.counters().checkpoints >= before + laps {
            rest -= 1;
        }
        let ino = 10 + rng.below(12);
        let mut bytes = files.remove(&ino).unwrap_or_default();
        match rng.below(12) {
            0 if !bytes.is_empty() => {
                store.remove(key(ino, 0), ChunkVersion(u64::MAX)).unwrap();
                bytes.clear();
            }
            1 if bytes.len() > 1 => {
                bytes.truncate(1 + rng.below(bytes.len() as u64 - 1) as usize);
                store.truncate(key(ino, 0), bytes.len() as u32).unwrap();
            }
            large => {
                let len = 1 + rng.below(if large < 4 { 150_000 } else { 40_000 }) as usize;
                let at = rng.below(200_000) as usize;
                let data = noise(rng.below(256) as u8, len);
                write(&store, key(ino, 0), at as u32, data.clone());
                bytes.resize(bytes.len().max(at + len), 0);
                bytes[at..at + len].copy_from_slice(&data);
            }
        }
        if !bytes.is_empty() {
            files.insert(ino, bytes);
        }
        store.commit().unwrap();
    }
    copy_tree(&alive, &dir);
    drop(store);
    (dir, files.into_iter().map(|(ino, bytes)| (PathBuf::from(format!("ino-{ino}")), bytes)).collect())
}

/// The file, offset and sequence number of each journal record, in order.
fn records(dir: &Path) -> Vec<(PathBuf, u64, u64)> {
    let mut out = Vec::new();
    for name in ["journal.0", "journal.1"] {
        let bytes = std::fs::read(dir.join(name)).unwrap();
        for at in (8192..bytes.len()).step_by(512).filter(|at| bytes[*at..].starts_with(b"BYJR")) {
            let seq = u64::from_le_bytes(bytes[at + 16..at + 24].try_into().unwrap());
            out.push((dir.join(name), at as u64, seq));
        }
    }
    out.sort_by_key(|(_, _, seq)| *seq);
    out
}

/// Salvages, and asserts that the report covers every difference from the acknowledged files. Returns the number of
/// correct, unlisted files and the report.
fn check_honest(dir: &Path, files: &BTreeMap<PathBuf, Vec<u8>>, what: &str) -> (usize, Report) {
    let out = tempfile::tempdir().unwrap();
    let report = salvage(dir, out.path(), CHUNK, &mut |_| {}).unwrap();
    let found = tree(out.path());
    let named = |path: &PathBuf| report.partial.contains_key(path);
    for (path, bytes) in files {
        match found.get(path) {
            Some(there) if there == bytes => {}
            Some(_) => {
                assert!(named(path) && !report.notes.is_empty(), "{what}: {path:?} differs: {report:?}")
            }
            None => assert!(!report.notes.is_empty(), "{what}: {path:?} is missing: {report:?}"),
        }
    }
    for path in found.keys().filter(|path| !files.contains_key(*path)) {
        assert!(named(path), "{what}: {path:?} had been removed: {report:?}");
    }
    assert!(report.notes.iter().all(|note| !note.contains("`brickyard salvage`")), "{:?}", report.notes);
    let right = files.iter().filter(|(path, bytes)| found.get(*path) == Some(bytes) && !named(path)).count();
    (right, report)
}

/// Creates `count` open bricks.
fn bricks(root: &Path, count: u32) -> Vec<(PathBuf, LockedDir, FileStore)> {
    let one = |n: u32| {
        let dir = root.join(format!("brick-{n}"));
        format(&dir, CLUSTER, BrickId(n)).unwrap();
        let held = LockedDir::acquire(&dir, CLUSTER, None).unwrap();
        let store = held.open(Limits::default()).unwrap();
        (dir, held, store)
    };
    (0..count).map(one).collect()
}

/// Salvages the bricks in this order. Returns the output and the last report.
fn in_order(dirs: &[PathBuf], order: &[usize]) -> (BTreeMap<PathBuf, Vec<u8>>, Report) {
    let out = tempfile::tempdir().unwrap();
    let mut last = None;
    for n in order {
        last = Some(salvage(&dirs[*n], out.path(), CHUNK, &mut |_| {}).unwrap());
    }
    (tree(out.path()), last.unwrap())
}

/// In either order, a stale brick undoes no overwrite or truncation. Its copies of truncated, removed or recreated
/// files are kept and reported.
#[test]
fn stale_brick_changes_nothing() {
    let root = tempfile::tempdir().unwrap();
    let all = bricks(root.path(), 2);
    let (both, one) = ([&all[0].2, &all[1].2], [&all[0].2]);
    let old: Vec<Vec<u8>> = (0..8).map(|n| noise(n, 50_000)).collect();
    for ino in 0..8_u64 {
        write_on(&both, key(10 + ino, 0), 0, &old[ino as usize], 1, ino + 1);
    }
    write_on(&both, key(12, 1), 0, &old[2], 1, 20);
    write_on(&both, key(12, 2), 0, &old[2], 1, 21);
    // From here on, the second brick is down.
    let new = noise(99, 60_000);
    write_on(&one, key(10, 0), 0, &new, 1, 30);
    all[0].2.truncate(key(11, 0), 1000).unwrap();
    for index in [1, 2] {
        all[0].2.remove(key(12, index), ChunkVersion(u64::MAX)).unwrap();
    }
    all[0].2.remove(key(13, 0), ChunkVersion(u64::MAX)).unwrap();
    // Truncated to zero and rewritten, by the same session and by another one.
    for ino in [14, 15] {
        write_on(&both, key(ino, 0), 0, &old[0][..100], 1, 25);
        all[0].2.remove(key(ino, 0), ChunkVersion(u64::MAX)).unwrap();
    }
    write_on(&one, key(14, 0), 0, b"next", 1, 31);
    write_on(&one, key(15, 0), 0, b"next", 2, 1);
    // Overwritten by another session.
    write_on(&one, key(16, 0), 0, &new, 2, 2);
    write_on(&one, key(18, 0), 0, &new, 2, 3);
    all[0].2.commit().unwrap();
    let dirs: Vec<PathBuf> = all.iter().map(|(dir, ..)| dir.clone()).collect();
    drop(all);
    let (found, report) = in_order(&dirs, &[0, 1]);
    let (again, other) = in_order(&dirs, &[1, 0]);
    assert!(found == again, "{:?} {:?}", found.keys(), again.keys());
    let at = |name: &str| found.get(Path::new(name)).map(Vec::as_slice);
    let was = |report: &Report, name: &str| report.partial.get(Path::new(name)).cloned().unwrap_or_default();
    assert!(at("ino-10") == Some(&new) && at("ino-10.from-brick-1").is_none());
    assert!(at("ino-11") == Some(&old[1][..1000]) && at("ino-11.from-brick-1").is_none());
    assert!(
        at("ino-12") == Some(&old[2])
            && at("ino-12.from-brick-1").unwrap().len() == 2 * CHUNK as usize + 50_000
    );
    assert!(at("ino-13") == Some(&old[3]));
    assert!(at("ino-17") == Some(&old[7]) && at("ino-18") == Some(&new));
    let mut as_it_was = old[0][..100].to_vec();
    as_it_was.extend(&old[4][100..]);
    assert!(at("ino-14") == Some(b"next") && at("ino-14.from-brick-1") == Some(&as_it_was));
    // These copies cannot be ordered, so both are kept.
    let both = [at("ino-15"), at("ino-15.from-brick-0").or(at("ino-15.from-brick-1"))];
    assert!(both.contains(&Some(b"next")) && both.iter().flatten().any(|bytes| bytes.len() == 50_000));
    assert!(at("ino-16") == Some(&new) && at("ino-16.from-brick-1") == Some(&old[6]));
    for report in [&report, &other] {
        for name in ["ino-12", "ino-14", "ino-15", "ino-16"] {
            assert_eq!(was(report, name).kept.len(), 1, "{name}: {report:?}");
        }
        for name in ["ino-12", "ino-13"] {
            assert!(was(report, name).removed_on.contains("brick-0"), "{name}: {report:?}");
        }
        for name in ["ino-10", "ino-11", "ino-17", "ino-18"] {
            assert!(
                was(report, name).kept.is_empty() && was(report, name).removed_on.is_empty(),
                "{name}: {report:?}"
            );
        }
    }
}

/// Three bricks miss random writes. All six orders give the same files.
#[test]
fn order_of_bricks_does_not_matter() {
    for seed in 0..4 {
        let root = tempfile::tempdir().unwrap();
        let all = bricks(root.path(), 3);
        let mut rng = Rng(seed);
        for call in 1..120 {
            let present: Vec<&FileStore> =
                all.iter().filter(|_| call < 30 || rng.below(3) > 0).map(|(_, _, store)| store).collect();
            let key = key(10 + rng.below(5), rng.below(3));
            match rng.below(8) {
                0 => {
                    for store in &present {
                        store.remove(key, ChunkVersion(u64::MAX)).unwrap();
                    }
                }
                1 => {
                    for store in &present {
                        store.truncate(key, 3000).unwrap();
                    }
                }
                2 => {
                    let name = format!("/dir/{}", rng.below(6));
                    let names = [(key.ino, Bytes::from(name))];
                    present.iter().for_each(|store| store.record_paths(&names).unwrap());
                }
                _ => {
                    let data = noise(rng.below(250) as u8, 1 + rng.below(30_000) as usize);
                    write_on(&present, key, rng.below(20_000) as u32, &data, 1 + rng.below(2), call);
                }
            }
            present.iter().for_each(|store| store.commit().unwrap());
        }
        let dirs: Vec<PathBuf> = all.iter().map(|(dir, ..)| dir.clone()).collect();
        drop(all);
        let (found, report) = in_order(&dirs, &[0, 1, 2]);
        assert!(
            found.len() >= 5 && report.partial.values().any(|partial| !partial.kept.is_empty()),
            "{report:?}"
        );
        for order in [[0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let (again, _) = in_order(&dirs, &order);
            let differ = |path: &&PathBuf| found.get(*path) != again.get(*path);
            let different: Vec<_> = found.keys().chain(again.keys()).filter(differ).collect();
            assert!(different.is_empty(), "seed {seed}, order {order:?}: {different:?}");
        }
        // Once more changes nothing.
        let (twice, _) = in_order(&dirs, &[0, 1, 2, 1, 0]);
        assert!(twice == found, "seed {seed}: {:?} {:?}", twice.keys(), found.keys());
    }
}

/// Salvage rejects an output with foreign files, an interrupted run or an unreadable state.
#[test]
fn foreign_output_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    let (dir, out) = (root.path().join("brick"), root.path().join("out"));
    brick(&dir, false);
    std::fs::create_dir(&out).unwrap();
    let file = out.join("ino-8");
    std::fs::write(&file, "mine").unwrap();
    let refused = |chunk| salvage(&dir, &out, chunk, &mut |_| {}).unwrap_err().to_string();
    assert!(refused(CHUNK).contains("is not empty, and is not the output of an earlier salvage"));
    assert_eq!(std::fs::read(&file).unwrap(), b"mine");
    assert_eq!(std::fs::read_dir(&out).unwrap().count(), 1);
    std::fs::remove_file(&file).unwrap();
    run(&dir, &out);
    assert!(refused(2 * CHUNK).contains("give the same size (--chunk-mib)"));
    run(&dir, &out);
    let state = out.join(".brickyard-salvage/state");
    let mut bytes = std::fs::read(&state).unwrap();
    bytes[20] ^= 1;
    std::fs::write(&state, bytes).unwrap();
    assert!(refused(CHUNK).contains("it is damaged"), "{}", refused(CHUNK));
    std::fs::remove_dir_all(&out).unwrap();
    // A run that fails midway, because a chunk exceeds the given size.
    assert!(refused(CHUNK / 2).contains("more than the chunk size"));
    assert!(refused(CHUNK / 2).contains("was interrupted"));
}

#[test]
fn the_output_is_private() {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("brick");
    brick(&dir, false);
    let mode = |out: &Path| out.metadata().unwrap().mode() & 0o777;
    let open = |out: &Path| {
        std::fs::create_dir_all(out).unwrap();
        std::fs::set_permissions(out, std::fs::Permissions::from_mode(0o755)).unwrap();
    };
    let [new, empty, foreign, others] =
        ["a/new", "empty", "foreign", "others"].map(|name| root.path().join(name));
    run(&dir, &new);
    assert_eq!(mode(&new), 0o700);
    // An earlier release has left its output open.
    for out in [&empty, &new] {
        open(out);
        run(&dir, out);
        assert_eq!(mode(out), 0o700);
    }

    let refused = |out: &Path| salvage(&dir, out, CHUNK, &mut |_| {}).unwrap_err().to_string();
    open(&foreign);
    std::fs::write(foreign.join("file"), "").unwrap();
    assert!(refused(&foreign).contains("is not empty"));
    assert_eq!(mode(&foreign), 0o755);
    if rustix::process::geteuid().is_root() {
        open(&others);
        chown(&others, Some(1234), None).unwrap();
        assert!(refused(&others).contains("another user could read"));
        assert_eq!(std::fs::read_dir(&others).unwrap().count(), 0);
    }
}

/// Its files would come out as zeros.
#[test]
fn brick_of_another_format_is_rejected() {
    let scratch = tempfile::tempdir().unwrap();
    let (dir, out) = (scratch.path().join("brick"), scratch.path().join("out"));
    brick(&dir, false);
    let identity = dir.join("brick.json");
    let good = std::fs::read_to_string(&identity).unwrap();
    for format in [2, 4] {
        std::fs::write(&identity, good.replace("\"format\": 3", &format!("\"format\": {format}"))).unwrap();
        let rejection = salvage(&dir, &out, CHUNK, &mut |_| {}).unwrap_err().to_string();
        assert!(rejection.contains(&format!("has format {format}, this program knows 3")), "{rejection}");
        assert!(!out.exists());
    }
}

/// File 7 has a snapshot, and file 20 is a clone of file 21. The hint of layer 7 is from before the snapshot, and layer 8
/// has been merged into it.
#[test]
fn layers_are_composed() {
    let (dir, out) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    format(dir.path(), CLUSTER, BrickId(3)).unwrap();
    let held = LockedDir::acquire(dir.path(), CLUSTER, None).unwrap();
    let store = held.open(Limits::default()).unwrap();
    let overlay = |key, block: u32, data: &[u8]| {
        let base = store.chunk(key).unwrap().map_or(ChunkVersion(0), |h| h.version);
        let change =
            WriteOp::Overlay(Added(Overlay { offset: block * 4096, len: 4096, is_hole: data.is_empty() }));
        let prepared = store.prepare(key, base, change, &Bytes::copy_from_slice(data)).unwrap();
        store.publish(prepared, ChainId(1), None, ChunkVersion(base.0 + 1)).unwrap();
    };
    let (mut file, source) = (noise(1, 50_000), noise(2, 9000));
    write(&store, key(7, 0), 0, file.clone());
    overlay(key(9, 0), 1, &[5; 4096]);
    overlay(key(9, 0), 3, &[]);
    write(&store, key(9, 1), 0, b"end".to_vec());
    file.truncate(30_000);
    file.resize(CHUNK as usize, 0);
    file.extend(b"end");
    file[4096..8192].fill(5);
    file[12_288..16_384].fill(0);
    write(&store, key(21, 0), 0, source.clone());
    overlay(key(22, 0), 0, &[0; 4096]);
    let clone = [&[0; 4096][..], &source[4096..]].concat();
    let hint = |path: &str, ino, layers: &[(u64, u64)]| {
        let layers: Vec<_> = layers
            .iter()
            .map(|&(data, limit)| Layer { limit, ..Layer::base(Ino(data), FileLayout::default()) })
            .collect();
        (layers[0].data, hint_with_layers(path.as_bytes(), &LayeredFile { ino: Ino(ino), layers }))
    };
    let hints = [
        (Ino(7), Bytes::from("/a/file")),
        hint("/a/file", 7, &[(9, 30_000), (8, 50_000), (7, 0)]),
        (Ino(21), Bytes::from("/source")),
        hint("/b/clone", 20, &[(22, 9000), (21, 0)]),
    ];
    store.record_paths(&hints).unwrap();
    store.commit().unwrap();
    drop((store, held));
    let expected = [("a/file", file), ("source", source), ("b/clone", clone)];
    let expected = BTreeMap::from(expected.map(|(path, bytes)| (PathBuf::from(path), bytes)));
    for _run in 0..2 {
        let report = run(dir.path(), out.path());
        assert!(tree(out.path()) == expected, "{:?}", tree(out.path()).keys());
        assert_eq!((report.files, report.whole), (3, 3), "{report:?}");
    }
}

/// The hint of a file whose layers have these data numbers and limits.
fn layered(path: &str, layers: &[(u64, u64)]) -> (Ino, Bytes) {
    let layer =
        |&(data, limit): &(u64, u64)| Layer { limit, ..Layer::base(Ino(data), FileLayout::default()) };
    let file = LayeredFile { ino: Ino(7), layers: layers.iter().map(layer).collect() };
    (file.layers[0].data, hint_with_layers(path.as_bytes(), &file))
}

/// Four bricks with the fragments of layer 8 at 2+2, which has replaced file 7. `more` gets each open store. Returns the
/// bricks and the layer's content.
fn coded_bricks(
    size: usize,
    piece_bytes: u32,
    more: impl Fn(usize, &FileStore),
) -> (Vec<tempfile::TempDir>, Vec<u8>) {
    let content = wire::fuzz::Random(1).bytes(size);
    let layout =
        CodedLayout::from_parts(Code { data: 2, parity: 2 }, size as u64, piece_bytes, &[GroupId(1)])
            .unwrap();
    let origin = Origin { data: Ino(8), layout, file: Ino(7), replaces: vec![Ino(7)] };
    let encode =
        |(number, bytes): (u64, &[u8])| Stripe::encode(origin.clone(), number, bytes.to_vec()).unwrap();
    let stripes: Vec<Stripe> = (0..).zip(content.chunks(2 * piece_bytes as usize)).map(encode).collect();
    let brick = |position: usize| {
        let dir = tempfile::tempdir().unwrap();
        format(dir.path(), CLUSTER, BrickId(position as u32)).unwrap();
        let held = LockedDir::acquire(dir.path(), CLUSTER, None).unwrap();
        let store = held.open(Limits { small_bytes: 0, journal_data_bytes: 0, ..Limits::default() }).unwrap();
        for stripe in &stripes {
            for (part, bytes) in (0..).zip(stripe.fragment(position).chunks(CHUNK as usize)) {
                write(&store, stripe.header.key(position), part * CHUNK, bytes.to_vec());
            }
        }
        more(position, &store);
        store.commit().unwrap();
        drop((store, held));
        dir
    };
    ((0..4).map(brick).collect(), content)
}

/// A fragment is longer than a chunk.
#[test]
fn any_k_disks_give_a_coded_file() {
    let hint = |_: usize, store: &FileStore| store.record_paths(&[layered("/cold", &[(8, 0)])]).unwrap();
    let (bricks, content) = coded_bricks(2 * CHUNK as usize + 5000, CHUNK, hint);
    let expected = BTreeMap::from([(PathBuf::from("cold"), content)]);
    for order in [&[0, 1][..], &[3, 2], &[2, 1, 0]] {
        let out = tempfile::tempdir().unwrap();
        let salvage = |brick: &usize| salvage(bricks[*brick].path(), out.path(), CHUNK, &mut |_| {}).unwrap();
        let reports: Vec<Report> = order.iter().map(salvage).collect();
        let lacking = if order[0] == 0 { CHUNK } else { 2 * CHUNK + 5000 };
        assert_eq!(reports[0].partial[Path::new("cold")].undecoded_bytes, u64::from(lacking));
        assert!(reports[1..].iter().all(|report| (report.files, report.whole) == (1, 1)), "{reports:?}");
        assert!(tree(out.path()) == expected, "{order:?}");
        assert_eq!(
            std::fs::read_dir(out.path().join(".brickyard-salvage")).unwrap().count(),
            1,
            "fragments are left"
        );
    }
}

/// No two of the first three fragments are intact. The first brick has no index either.
#[test]
fn damaged_blocks_are_decoded_one_by_one() {
    let ((bricks, content), out) =
        (coded_bricks(8 * 4096, 4 * 4096, |_, _| {}), tempfile::tempdir().unwrap());
    for (brick, block) in [(0, 1), (1, 4 + 2)] {
        assert_eq!(flip(bricks[brick].path(), &content[block * 4096..][..16]), 1);
    }
    std::fs::remove_dir_all(bricks[0].path().join("index")).unwrap();
    let undecoded = |brick: usize| {
        let report = run(bricks[brick].path(), out.path());
        report.partial.values().map(|partial| partial.undecoded_bytes / 4096).sum::<u64>()
    };
    assert_eq!([0, 1, 2].map(undecoded), [5, 2, 0]);
    assert!(tree(out.path()) == BTreeMap::from([(PathBuf::from("ino-8"), content)]));
}

/// A rebuild has left a hole in the first fragment.
#[test]
fn hole_in_a_fragment_is_not_salvaged_as_zeros() {
    let punch = |position: usize, store: &FileStore| {
        if position == 0 {
            let base = store.chunk(key(8, 0)).unwrap().unwrap();
            let hole = WriteOp::Punch { offset: 2 * 4096, len: 4096 };
            let prepared = store.prepare(key(8, 0), base.version, hole, &Bytes::new()).unwrap();
            store.publish(prepared, base.chain, None, ChunkVersion(base.version.0 + 1)).unwrap();
        }
    };
    let (bricks, content) = coded_bricks(8 * 4096, 4 * 4096, punch);
    let out = tempfile::tempdir().unwrap();
    let undecoded = |brick: usize| {
        let report = run(bricks[brick].path(), out.path());
        report.partial.values().map(|partial| partial.undecoded_bytes / 4096).sum::<u64>()
    };
    assert_eq!([0, 1, 2].map(undecoded), [5, 1, 0]);
    assert!(tree(out.path()) == BTreeMap::from([(PathBuf::from("ino-8"), content)]));
}

/// The hint of the top layer is from before the conversion.
#[test]
fn coded_layer_lies_below_later_writes() {
    let top = |position: usize, store: &FileStore| {
        if position == 3 {
            write(store, key(9, 0), 4096, vec![5; 4096]);
            store.record_paths(&[layered("/file", &[(9, 20_000), (7, 0)])]).unwrap();
        }
    };
    let ((bricks, mut content), out) = (coded_bricks(30_000, 4 * 4096, top), tempfile::tempdir().unwrap());
    for brick in [3, 0] {
        run(bricks[brick].path(), out.path());
    }
    content.truncate(20_000);
    content[4096..8192].fill(5);
    assert!(tree(out.path()) == BTreeMap::from([(PathBuf::from("file"), content)]));
}

/// The hint of the top layer is from before two conversions. The first has moved layer 8, and the second has given the
/// file its own copy, with a hole where layer 7 has data. Layer 7 stays for a snapshot.
#[test]
fn converted_layer_lies_below_later_writes() {
    let brick = |number, fill: &dyn Fn(&FileStore)| {
        let dir = tempfile::tempdir().unwrap();
        format(dir.path(), CLUSTER, BrickId(number)).unwrap();
        let held = LockedDir::acquire(dir.path(), CLUSTER, None).unwrap();
        let store = held.open(Limits::default()).unwrap();
        fill(&store);
        store.commit().unwrap();
        dir
    };
    let mut content = noise(1, 20_000);
    content[..4096].fill(0);
    let old = brick(0, &|store| {
        write(store, key(7, 0), 0, vec![7; 20_000]);
        write(store, key(9, 0), 8192, vec![5; 4096]);
        store.record_paths(&[layered("/file", &[(9, 20_000), (8, 20_000), (7, 0)])]).unwrap();
    });
    let new = brick(1, &|store| write(store, key(11, 0), 4096, content[4096..].to_vec()));
    let logged = [(&old, vec![Ino(8)], Scope::Layer, 10), (&new, vec![Ino(10), Ino(7)], Scope::OwnCopy, 11)];
    for (dir, sources, scope, data) in logged {
        let (file, placement) = (Ino(7), Placement::Replicated(FileLayout::default()));
        let copy = Replacement {
            file,
            sources,
            scope,
            data: Ino(data),
            placement,
            size: 20_000,
            allocated_bytes: 0,
        };
        let segment =
            postcard::to_vec(&Segment { previous: 0, stored_at_s: 0, replacements: vec![copy] }).unwrap();
        conversion_log::write(dir.path(), data, &[&[1], &segment[..]].concat()).unwrap();
    }
    content[8192..12_288].fill(5);
    for order in [[&old, &new], [&new, &old]] {
        let out = tempfile::tempdir().unwrap();
        for dir in order {
            assert_eq!(run(dir.path(), out.path()).notes, Vec::<String>::new());
        }
        let expected = [("file", content.clone()), ("ino-7", vec![7; 20_000])];
        assert!(tree(out.path()) == expected.map(|(path, bytes)| (PathBuf::from(path), bytes)).into());
    }
}

mod slow {
    use super::*;

    /// The journal gets flipped bytes, lost sectors and lost files. Salvage lists all stale data and uses the records after
    /// the damage.
    #[test]
    fn damaged_journal_never_hides_stale_data() {
        for (seed, laps) in [(1, 0), (2, 1), (3, 3)] {
            let root = tempfile::tempdir().unwrap();
            let (dir, files) = killed(root.path(), seed, laps);
            let (right, whole) = check_honest(&dir, &files, "undamaged");
            assert_eq!((right, whole.notes.len()), (files.len(), 0), "{whole:?}");
            let records = records(&dir);
            let last = records.last().unwrap().clone();
            let mut rng = Rng(seed);
            let (mut behind, mut told) = (0, 0);
            for round in 0..60 {
                // Mostly the newest ones, which the index does not have yet.
                let near = if round % 3 == 0 { records.len() as u64 } else { 45.min(records.len() as u64) };
                let (path, at, seq) = &records[records.len() - 1 - rng.below(near) as usize];
                let (at, len) = match round % 6 {
                    0 => (*at + rng.below(40), 1),
                    1 => (*at + 40 + rng.below(400), 1),
                    2 => (*at + 512 * rng.below(8) + rng.below(512), 1),
                    3 => (512 * rng.below(2) * 8, 16),
                    4 if *seq < last.2 => (*at, 512),
                    4 => (*at + 512, 512),
                    _ => (*at / 4096 * 4096 + 4096, 4096),
                };
                // A last record that leaves no trace is undetectable.
                if *path == last.0 && at <= last.1 && at + len as u64 >= last.1 + 512 {
                    continue;
                }
                let file = std::fs::OpenOptions::new().read(true).write(true).open(path).unwrap();
                let mut old = vec![0; len];
                file.read_exact_at(&mut old, at).unwrap();
                let new: Vec<u8> =
                    if len > 16 { vec![0; len] } else { old.iter().map(|byte| byte ^ 0x10).collect() };
                file.write_all_at(&new, at).unwrap();
                let what =
                    format!("seed {seed}, round {round}: {len} bytes at {at} of {path:?}, record {seq}");
                let (right, report) = check_honest(&dir, &files, &what);
                told += usize::from(!report.notes.is_empty());
                behind += if report.notes.is_empty() { 0 } else { right };
                file.write_all_at(&old, at).unwrap();
            }
            // Both beginnings at once, and both files.
            for len in [8192, 0] {
                let saved = ["journal.0", "journal.1"].map(|name| std::fs::read(dir.join(name)).unwrap());
                for (name, bytes) in ["journal.0", "journal.1"].iter().zip(&saved) {
                    let bytes =
                        if len == 0 { Vec::new() } else { [vec![1; len], bytes[len..].to_vec()].concat() };
                    std::fs::write(dir.join(name), bytes).unwrap();
                }
                let (_, report) = check_honest(&dir, &files, "both files");
                if len == 0 {
                    assert!(report.by_index && report.notes[0].contains("journal"), "{report:?}");
                    assert!(laps == 0 || report.files > 0, "what the index knows is there: {report:?}");
                }
                for (name, bytes) in ["journal.0", "journal.1"].iter().zip(&saved) {
                    std::fs::write(dir.join(name), bytes).unwrap();
                }
            }
            // The index as well.
            std::fs::remove_dir_all(dir.join("index")).unwrap();
            std::fs::create_dir(dir.join("index")).unwrap();
            assert!(told > 10 && behind > 0, "seed {seed}: {told} {behind}");
            // Only the index knew of truncations and removals before the last checkpoint.
            let rounds = if laps == 0 { 10 } else { 0 };
            for _ in 0..rounds {
                let (path, at, seq) = &records[records.len() - 1 - rng.below(20) as usize];
                let file = std::fs::OpenOptions::new().read(true).write(true).open(path).unwrap();
                let mut old = [0];
                let at = at + rng.below(600);
                file.read_exact_at(&mut old, at).unwrap();
                file.write_all_at(&[old[0] ^ 4], at).unwrap();
                check_honest(
                    &dir,
                    &files,
                    &format!("no index, seed {seed}: byte {at} of {path:?}, record {seq}"),
                );
                file.write_all_at(&old, at).unwrap();
            }
        }
    }
}
