//! kill -9 of everything in the middle of writes, from a seed, again and again on one cluster.
//!
//! `BRICKYARD_CRASH_ROUNDS` (default 10) and `BRICKYARD_SEED` choose how often and how.

use std::fs::File;
use std::io::IoSlice;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::kernel::Mapping;
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::test_dir::setting;
use brickyard_tests::workload::{Stopped, Worker};
use brickyard_tests::{Cluster, Options, status, wait};
use rustix::fs::OFlags;
use rustix::io::{ReadWriteFlags, pwritev2};

const WORKERS: u64 = 4;
/// A round ends by this time even when few operations were done.
const ROUND_LIMIT: Duration = Duration::from_secs(10);
/// Everything that was deleted must be free again by then.
const RECLAIM_LIMIT: Duration = Duration::from_secs(90);

/// Every fsynced file is byte-identical after a kill -9 in the middle of writes, what was not
/// synced is old or new and nothing else, names are those before or after the call under way,
/// `brickyard check` is content and tells of no loss but theirs, and in the end no space is lost.
#[test]
fn killed_in_the_middle_of_writes_keeps_every_promise() -> Result<()> {
    let rounds = setting("BRICKYARD_CRASH_ROUNDS", 4)?;
    let seed = seed::of_this_run()?;
    let mut rng = Rng::new(seed);
    let mut cluster = Cluster::start(Options::default())?;
    let empty = cluster.status_json()?;
    let root = cluster.dir("crash")?;
    let mut workers = Vec::new();
    for number in 0..WORKERS {
        let dir = root.join(format!("w{number}"));
        std::fs::create_dir(&dir)?;
        workers.push(Worker::new(dir, seed, number));
    }
    let mut total = 0;
    for round in 0..rounds {
        let most = rng.between(20, 1500);
        total += run_and_kill(&mut cluster, &mut workers, most).with_context(|| format!("round {round}"))?;
        cluster.up().with_context(|| format!("start after crash {round}"))?;
        for worker in &mut workers {
            worker.judge().with_context(|| format!("after crash {round}"))?;
        }
        check_after_crash(&cluster).with_context(|| format!("after crash {round}"))?;
    }
    eprintln!("{rounds} crashes, {total} operations, every promise kept");
    // What everybody deleted is free again: nothing leaks for good.
    drop(workers);
    std::fs::remove_dir_all(&root)?;
    wait_until_reclaimed(&cluster, &empty)?;
    cluster.check()?;
    cluster.finish()
}

/// `brickyard check` is content, but for files of which it says that nothing is left: they read as zeros, which the workers have judged to
/// break no promise.
fn check_after_crash(cluster: &Cluster) -> Result<()> {
    let done = cluster.check_after_loss()?;
    let said = done.text();
    let lost: Vec<&str> = said.lines().filter(|line| line.starts_with("note: ")).collect();
    ensure!(done.status.success() || !lost.is_empty(), "it does not say what is lost: {said}");
    for line in lost {
        ensure!(line.starts_with("note: nothing is left of file "), "{line}");
        let (_, path) = line.rsplit_once(": /").with_context(|| format!("no path: {line}"))?;
        let content = std::fs::read(cluster.mount().join(path))?;
        ensure!(content.iter().all(|byte| *byte == 0), "{line}; but it does not read as zeros");
    }
    Ok(())
}

/// Lets the workers work until `most` operations were begun, then kills; returns how many.
fn run_and_kill(cluster: &mut Cluster, workers: &mut [Worker], most: u64) -> Result<u64> {
    let operations = AtomicU64::new(0);
    let killed = AtomicBool::new(false);
    std::thread::scope(|scope| -> Result<()> {
        let threads: Vec<_> = workers
            .iter_mut()
            .map(|worker| {
                let operations = &operations;
                scope.spawn(move || worker.work(operations, u64::MAX))
            })
            .collect();
        let start = Instant::now();
        while operations.load(Ordering::Relaxed) < most
            && start.elapsed() < ROUND_LIMIT
            && !threads.iter().any(|thread| thread.is_finished())
        {
            std::thread::sleep(Duration::from_micros(200));
        }
        let early = threads.iter().any(|thread| thread.is_finished());
        killed.store(true, Ordering::SeqCst);
        cluster.kill9()?;
        for thread in threads {
            let stopped = thread.join().map_err(|_| anyhow::anyhow!("a worker panicked"))??;
            let Stopped { doing, error } = stopped.context("a worker came to an end of its work")?;
            ensure!(!early, "a call failed before anything was killed: {doing}: {error}");
        }
        Ok(())
    })?;
    Ok(operations.load(Ordering::Relaxed))
}

/// Waits until the bricks hold no more chunks, and the namespace no more inodes, than at first.
fn wait_until_reclaimed(cluster: &Cluster, empty: &serde_json::Value) -> Result<()> {
    let mut last = String::new();
    wait::until_true("all space is free again", RECLAIM_LIMIT, || {
        let now = cluster.status_json()?;
        let mut clean = true;
        last.clear();
        for field in ["inodes", "orphans", "trims"] {
            clean &= status::number(&now, field)? <= status::number(empty, field)?;
            last += &format!("{field} {} ", now[field]);
        }
        let chunks = status::brick_sum(&now, "chunks")?;
        last += &format!("chunks {chunks}");
        Ok(clean && chunks <= status::brick_sum(empty, "chunks")?)
    })
    .with_context(|| format!("left over: {last}"))
}

/// A file that was copied and never synced is whole, or shorter than its source and without that one's mtime. `rsync`
/// therefore repairs it.
#[test]
fn copied_files_are_whole_or_visibly_short() -> Result<()> {
    const FILES: u64 = 40;
    const LENGTH: usize = 100_000;
    let past = std::time::UNIX_EPOCH + Duration::from_secs(1_000_000);
    let mut cluster = Cluster::start(Options::default())?;
    let dir = cluster.dir("closed")?;
    for number in 0..FILES {
        let file = File::create(dir.join(number.to_string()))?;
        file.write_all_at(&seed::bytes(number, 0, LENGTH), 0)?;
        file.set_modified(past)?;
    }
    cluster.kill9()?;
    cluster.up()?;
    for number in 0..FILES {
        let path = dir.join(number.to_string());
        let content = std::fs::read(&path)?;
        ensure!(seed::bytes(number, 0, LENGTH).starts_with(&content), "file {number} has wrong bytes");
        let is_final = std::fs::metadata(&path)?.modified()? == past;
        ensure!(
            !is_final || content.len() == LENGTH,
            "file {number} has its mtime and {} bytes",
            content.len()
        );
    }
    cluster.check()?;
    cluster.finish()
}

/// With `--no-dirsync` a crash loses only the last operations: the files that are left are the first ones, and they include
/// every one before the last `fsync`. Each is whole or visibly short.
#[test]
fn without_dirsync_a_crash_loses_only_the_last_operations() -> Result<()> {
    const WRITERS: u64 = 2;
    const LENGTH: usize = 6000;
    let past = std::time::UNIX_EPOCH + Duration::from_secs(1_000_000);
    let mut rng = Rng::new(seed::of_this_run()?);
    let options = Options { bricks: Some(2), more: vec!["--no-dirsync".into()], ..Options::default() };
    let mut cluster = Cluster::start(options)?;
    for round in 0..setting("BRICKYARD_CRASH_ROUNDS", 3)? {
        let root = cluster.dir(&format!("round{round}"))?;
        let path = |writer: u64, number: u64| root.join(format!("{writer}/{}/{number}", number / 20));
        // For each writer: the files before the last one that it has synced.
        let (synced, made) = ([const { AtomicU64::new(0) }; WRITERS as usize], AtomicU64::new(0));
        let unpack = |writer: u64| -> Result<()> {
            for number in 0.. {
                let path = path(writer, number);
                std::fs::create_dir_all(path.parent().context("no parent")?)?;
                let file = File::create_new(&path)?;
                file.write_all_at(&seed::bytes(number, 0, LENGTH), 0)?;
                file.set_modified(past)?;
                if number % 50 == 49 {
                    file.sync_all()?;
                    synced[writer as usize].store(number + 1, Ordering::SeqCst);
                }
                made.fetch_add(1, Ordering::SeqCst);
            }
            Ok(())
        };
        let enough = rng.between(120, 400);
        std::thread::scope(|scope| {
            let writers: Vec<_> = (0..WRITERS).map(|writer| scope.spawn(move || unpack(writer))).collect();
            let waited =
                wait::until_true("enough files", RECLAIM_LIMIT, || Ok(made.load(Ordering::SeqCst) >= enough));
            let is_early = writers.iter().any(|writer| writer.is_finished());
            cluster.kill9()?;
            let ends: Vec<_> = writers.into_iter().map(|writer| writer.join().ok()).collect();
            ensure!(!is_early, "a call failed before the crash: {ends:?}");
            waited
        })?;
        cluster.up()?;
        for (writer, synced) in (0..).zip(synced.map(AtomicU64::into_inner)) {
            let left = (0..).take_while(|number| path(writer, *number).exists()).count() as u64;
            ensure!(left >= synced, "writer {writer} had synced file {synced}, and {left} are left");
            let later = (left..=made.load(Ordering::SeqCst)).find(|number| path(writer, *number).exists());
            ensure!(later.is_none(), "file {left} of writer {writer} is lost, and {later:?} is not");
            for number in 0..left {
                let content = std::fs::read(path(writer, number))?;
                ensure!(
                    seed::bytes(number, 0, LENGTH).starts_with(&content),
                    "file {number} has wrong bytes"
                );
                let has_mtime = std::fs::metadata(path(writer, number))?.modified()? == past;
                let is_synced = number < synced && number % 50 == 49;
                ensure!(!is_synced || has_mtime, "file {number} was synced, and lacks its mtime");
                ensure!(!has_mtime || content.len() == LENGTH, "file {number} has its mtime and is short");
            }
        }
        cluster.check()?;
    }
    cluster.finish()
}

/// Every other call that promises durability keeps its promise too: O_DSYNC, O_SYNC, msync, and
/// fsync through another handle than the writing one.
#[test]
fn every_way_to_sync_survives_a_crash() -> Result<()> {
    let mut cluster = Cluster::start(Options::default())?;
    let dir = cluster.dir("synced")?;
    let content = |pattern| seed::bytes(pattern, 0, 2_500_000);
    let mut files = Vec::new();
    for (name, flags) in [("dsync", OFlags::DSYNC), ("sync", OFlags::SYNC)] {
        let mut options = File::options();
        options.create(true).write(true).custom_flags(flags.bits() as i32);
        let file = options.open(dir.join(name))?;
        file.write_all_at(&content(1), 0)?;
        files.push(file);
    }
    let mapped =
        File::options().create(true).truncate(true).read(true).write(true).open(dir.join("mapped"))?;
    mapped.set_len(2_500_000)?;
    let mut mapping = Mapping::shared(&mapped, 2_500_000)?;
    mapping.write(0, &content(2));
    mapping.sync()?;
    let writer = File::create(dir.join("other-handle"))?;
    writer.write_all_at(&content(3), 0)?;
    File::open(dir.join("other-handle"))?.sync_all()?;
    files.extend([mapped, writer]);
    cluster.kill9()?;
    drop((mapping, files));
    cluster.up()?;
    for (name, pattern) in [("dsync", 1), ("sync", 1), ("mapped", 2), ("other-handle", 3)] {
        ensure!(std::fs::read(dir.join(name))? == content(pattern), "{name} was lost");
    }
    cluster.check()?;
    cluster.finish()
}

/// A program may ask for one write only that it is durable when it returns: `RWF_DSYNC`, through a file that is open with O_DIRECT as well.
#[test]
fn a_single_write_that_is_to_be_durable_survives_a_crash() -> Result<()> {
    let mut cluster = Cluster::start(Options::default())?;
    let dir = cluster.dir("single")?;
    for (name, flags) in [("direct", OFlags::DIRECT), ("buffered", OFlags::empty())] {
        let path = dir.join(name);
        let file =
            File::options().create_new(true).write(true).custom_flags(flags.bits() as i32).open(&path)?;
        let content = seed::bytes(7, 0, 1 << 20);
        let mut written = 0;
        while written < content.len() {
            let rest = [IoSlice::new(&content[written..])];
            written += pwritev2(&file, &rest, written as u64, ReadWriteFlags::DSYNC)?;
        }
        cluster.kill9()?;
        drop(file);
        cluster.up()?;
        let read = std::fs::read(&path)?;
        let wrong = read.iter().zip(&content).position(|(read, written)| read != written);
        ensure!(read == content, "{name}: {} bytes are left, and byte {wrong:?} is wrong", read.len());
    }
    cluster.check()?;
    cluster.finish()
}

/// Files deleted while open, and open when everything dies, leave nothing behind.
#[test]
fn space_of_open_unlinked_files_returns_after_a_crash() -> Result<()> {
    let mut cluster = Cluster::start(Options::default())?;
    let empty = cluster.status_json()?;
    let dir = cluster.dir("orphans")?;
    let mut open = Vec::new();
    for number in 0..20 {
        let path = dir.join(format!("{number}"));
        std::fs::write(&path, seed::bytes(number, 0, 1_500_000))?;
        let file = std::fs::File::open(&path)?;
        file.sync_all()?;
        std::fs::remove_file(&path)?;
        open.push(file);
    }
    ensure!(status::number(&cluster.status_json()?, "orphans")? >= 20, "unlinked open files are not counted");
    cluster.kill9()?;
    drop(open);
    cluster.up()?;
    std::fs::remove_dir(cluster.mount().join("orphans"))?;
    wait_until_reclaimed(&cluster, &empty)?;
    cluster.check()?;
    cluster.finish()
}
