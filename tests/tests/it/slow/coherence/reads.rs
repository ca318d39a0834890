//! A read or `stat` on one mount sees every write that has returned on another, without `close` or `fsync`.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::expected::{LOST_WRITES, OUTAGE};
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::test_dir::setting;
use brickyard_tests::{HostCluster, Run, Shape, metrics, wait};
use rustix::fs::{FallocateFlags, fallocate};

const LIMIT: Duration = Duration::from_secs(60);
/// A failure prints so many of the operations before it.
const SHOWN_STEPS: usize = 30;

/// A cluster with two mounts. The second one serves its metrics.
pub fn two_mounts() -> Result<(HostCluster, [PathBuf; 2])> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let mounts = [cluster.mountpoint().to_owned(), cluster.add_mount_with(metrics::MOUNT_OPTION)?];
    Ok((cluster, mounts))
}

/// Opens a file for reading and writing, and creates it if it is missing.
pub fn open(path: &Path) -> std::io::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(path)
}

/// Fails with the first difference.
pub fn ensure_bytes(found: &[u8], expected: &[u8]) -> Result<()> {
    ensure!(found.len() == expected.len(), "{} bytes instead of {}", found.len(), expected.len());
    if found != expected {
        let at = found.iter().zip(expected).take_while(|(found, expected)| found == expected).count();
        anyhow::bail!("byte {at} of {} is {} instead of {}", found.len(), found[at], expected[at]);
    }
    Ok(())
}

/// Applies a write to the model of a file.
pub fn write_model(model: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    model.resize(model.len().max(at + bytes.len()), 0);
    model[at..at + bytes.len()].copy_from_slice(bytes);
}

/// Punches a hole into a file and into its model.
pub fn punch(file: &File, model: &mut [u8], at: usize, length: usize) -> Result<()> {
    fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at as u64, length as u64)?;
    let size = model.len();
    model[at.min(size)..(at + length).min(size)].fill(0);
    Ok(())
}

/// Reads until the buffer is full or the file ends.
fn read_at(file: &File, at: usize, length: usize) -> Result<Vec<u8>> {
    let (mut bytes, mut done) = (vec![0; length], 0);
    while let read @ 1.. = file.read_at(&mut bytes[done..], (at + done) as u64)? {
        done += read;
    }
    bytes.truncate(done);
    Ok(bytes)
}

/// One mount's descriptors of a file. They stay open for the whole test.
struct Handles {
    path: PathBuf,
    file: File,
    appender: File,
}

/// Runs random operations at offsets below `longest`, of up to `most` bytes each.
fn exercise(paths: [PathBuf; 2], (longest, most): (u64, u64), rng: &mut Rng) -> Result<()> {
    let mut sides = Vec::new();
    for path in paths {
        sides.push(Handles { file: open(&path)?, appender: File::options().append(true).open(&path)?, path });
    }
    let (mut model, mut done, mut at) = (Vec::new(), VecDeque::new(), 0);
    for step in 0..setting("BRICKYARD_COHERENCE_OPS", 800)? {
        let (mount, kind) = (rng.below(2) as usize, rng.below(16));
        // Half of the operations touch the range of the previous one, where a cache is most likely to be stale.
        if rng.chance(50) {
            at = rng.below(longest) as usize;
        }
        let length = rng.between(1, most) as usize;
        let (Handles { path, file, appender }, size) = (&mut sides[mount], model.len());
        let (what, result) = match kind {
            0..4 => {
                let bytes = seed::bytes(step, 0, length);
                write_model(&mut model, at, &bytes);
                ("write", file.write_all_at(&bytes, at as u64).map_err(Into::into))
            }
            4..6 => {
                let bytes = seed::bytes(step, 0, length);
                at = size;
                model.extend(&bytes);
                ("append", appender.write_all(&bytes).map_err(Into::into))
            }
            6 => {
                model.resize(at, 0);
                ("truncate", file.set_len(at as u64).map_err(Into::into))
            }
            7 => ("punch", punch(file, &mut model, at, length)),
            8..14 => {
                let expected = &model[at.min(size)..(at + length).min(size)];
                ("read", read_at(file, at, length).and_then(|found| ensure_bytes(&found, expected)))
            }
            14 => ("fstat", ensure_size(file.metadata(), size)),
            _ => ("stat", ensure_size(path.metadata(), size)),
        };
        if done.len() == SHOWN_STEPS {
            done.pop_front();
        }
        done.push_back(format!("{step}: mount {mount}, size {size}: {what}, {length} bytes at {at}"));
        result.with_context(|| format!("the last operations: {done:#?}"))?;
    }
    sides.iter().try_for_each(|side| ensure_bytes(&read_at(&side.file, 0, model.len() + 1)?, &model))
}

fn ensure_size(found: std::io::Result<fs::Metadata>, size: usize) -> Result<()> {
    let found = found?.len();
    ensure!(found == size as u64, "the size is {found} instead of {size}");
    Ok(())
}

/// The three files have about the size of inline data, of a part of a chunk, and of three chunks.
#[test]
fn random_operations_on_two_mounts_match_a_model() -> Result<()> {
    let mut rng = Rng::new(seed::of_this_run()?);
    let (cluster, mounts) = two_mounts()?;
    for (name, sizes) in
        [("tiny", (3000, 600)), ("small", (200_000, 20_000)), ("large", (9 << 20, 1_500_000))]
    {
        exercise(mounts.each_ref().map(|mount| mount.join(name)), sizes, &mut rng).context(name)?;
    }
    cluster.check(true)?;
    cluster.finish()
}

#[test]
fn tail_follows_a_writer_that_never_closes() -> Result<()> {
    let (cluster, [here, there]) = two_mounts()?;
    let output = cluster.workshop().path().join("followed");
    fs::write(here.join("log"), "")?;
    fs::write(&output, "")?;
    // `tail` starts first, because a new process closes its copy of the writer's descriptor.
    let script = r#"exec tail -n +1 -s 0.05 -f "$0" >>"$1""#;
    let tail = Run::sh(script).arg(there.join("log")).arg(&output).start()?;
    let (mut log, mut written) = (File::options().append(true).open(here.join("log"))?, String::new());
    for number in 0..20 {
        let line = format!("line {number} {}\n", "x".repeat(number * 40));
        log.write_all(line.as_bytes())?;
        written += &line;
        wait::until_true(&format!("tail prints line {number}"), LIMIT, || {
            Ok(fs::read_to_string(&output)? == written)
        })?;
    }
    drop((tail, log));
    cluster.finish()
}

#[test]
fn an_unchanged_file_is_read_again_without_a_brick_call() -> Result<()> {
    let (cluster, [here, there]) = two_mounts()?;
    let brick_calls = || metrics::of_mount(cluster.mounts[0].host(), "brick_calls");
    for (name, length) in [("small", 20_000), ("large", 6 << 20)] {
        let (written, read) = (here.join(name), there.join(name));
        let old = seed::bytes(1, 0, length);
        fs::write(&written, &old)?;
        let cold = brick_calls()?;
        ensure_bytes(&fs::read(&read)?, &old)?;
        ensure!(brick_calls()? > cold, "{name}: the first read was not counted");
        // Other tests drop the kernel's caches of the whole machine, so one attempt can fail.
        let mut counts = Vec::new();
        while counts.last() != Some(&0) {
            ensure!(counts.len() < 3, "{name}: reading it again made {counts:?} brick calls");
            let before = brick_calls()?;
            ensure_bytes(&fs::read(&read)?, &old)?;
            counts.push(brick_calls()? - before);
        }

        let (kept_open, mtime) = (File::open(&read)?, written.metadata()?.modified()?);
        let change = |pattern| -> Result<Vec<u8>> {
            let (file, bytes) = (open(&written)?, seed::bytes(pattern, 0, length));
            file.write_all_at(&bytes, 0)?;
            file.set_modified(mtime)?;
            ensure!(read.metadata()?.modified()? == mtime, "{name}: the mtime was not set back");
            Ok(bytes)
        };
        let new = change(2)?;
        ensure_bytes(&read_at(&kept_open, 0, length)?, &new).context("through an open descriptor")?;
        drop(kept_open);
        ensure_bytes(&fs::read(&read)?, &new)?;
        let new = change(3)?;
        ensure_bytes(&fs::read(&read)?, &new).context("after a new open")?;
    }
    cluster.finish()
}

/// The partitioned client has buffered writes to three files. Another client ignores the first, reads the second and
/// writes the third.
#[test]
fn a_partitioned_client_keeps_its_writes_unless_another_client_wrote() -> Result<()> {
    const PARTITION: Duration = Duration::from_secs(62);
    const LENGTH: usize = 100_000;
    let (mut cluster, [here, there]) = two_mounts()?;
    cluster.allow_logs(&[OUTAGE, LOST_WRITES]);
    cluster.allow_log("ERROR.*written");
    let (cutter, healer) = (cluster.client().cutter()?, cluster.client().healer()?);
    let [synced, buffered, foreign] = [1, 2, 3].map(|pattern| seed::bytes(pattern, 0, LENGTH));
    let names = ["ignored", "read", "written"];
    let files = names.iter().map(|name| open(&here.join(name))).collect::<Result<Vec<_>, _>>()?;
    for file in &files {
        file.write_all_at(&synced, 0)?;
        file.sync_all()?;
    }
    // These writes change no byte. They make sure that the client holds the write leases.
    files.iter().try_for_each(|file| file.write_all_at(&synced[..1], 0))?;
    cutter.go()?;
    let cut = Instant::now();
    files.iter().try_for_each(|file| file.write_all_at(&buffered, LENGTH as u64 / 2))?;

    ensure_bytes(&fs::read(there.join("read"))?, &synced).context("during the partition")?;
    let other = open(&there.join("written"))?;
    other.write_all_at(&foreign, 0)?;
    other.sync_all()?;
    drop(other);
    std::thread::sleep(PARTITION.saturating_sub(cut.elapsed()));
    healer.go()?;

    let merged = [&synced[..LENGTH / 2], &buffered].concat();
    for (name, file) in names.into_iter().zip(files) {
        let result = file.sync_all();
        let expected = if name == "written" {
            let error = result.err().and_then(|error| error.raw_os_error());
            ensure!(error == Some(libc::EIO), "fsync of discarded writes returned {error:?}");
            &foreign
        } else {
            result.with_context(|| format!("fsync of {name}"))?;
            &merged
        };
        ensure_bytes(&read_at(&file, 0, 2 * LENGTH)?, expected)
            .with_context(|| format!("{name}, still open"))?;
        drop(file);
        for path in [there.join(name), here.join(name)] {
            ensure_bytes(&fs::read(&path)?, expected).with_context(|| path.display().to_string())?;
        }
    }
    cluster.check(true)?;
    cluster.finish()
}
