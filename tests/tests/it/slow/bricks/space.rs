//! Bricks with little room: what goes on beside those that are full, what is written over on them, and how room is made.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::disks::{self, Filler};
use brickyard_tests::expected::OUTAGE;
use brickyard_tests::{HostCluster, Shape, seed, uncached, wait};
use serde_json::Value;

pub const LIMIT: Duration = Duration::from_secs(150);
/// Of each brick's disk.
pub const DISK_MIB: u64 = 512;
/// More than two of the three bricks can hold, with two copies.
const FILES: u64 = 24;
const FILE_BYTES: usize = 20_000_000;

fn fill(dir: &Path) -> Result<()> {
    for number in 0..FILES {
        let path = dir.join(format!("file-{number}"));
        std::fs::write(&path, seed::bytes(number, 0, FILE_BYTES))?;
        File::open(&path)?.sync_all()?;
    }
    Ok(())
}

fn verify(dir: &Path) -> Result<()> {
    for number in 0..FILES {
        let path = dir.join(format!("file-{number}"));
        let content = uncached::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        ensure!(content == seed::bytes(number, 0, FILE_BYTES), "{} reads wrong", path.display());
    }
    Ok(())
}

pub fn brick(cluster: &HostCluster, id: u64) -> Result<Value> {
    let status = cluster.status()?;
    let bricks = status["bricks"].as_array().context("no bricks")?;
    bricks.iter().find(|b| b["id"].as_u64() == Some(id)).cloned().context("no such brick")
}

/// Three bricks, so full that none can be spared: the drain of one ends with the reason and what to do. A fourth
/// joins to take its place, and its disk is filled up by somebody else while it is being filled: it says so, nothing
/// is lost, and when there is room again, the drain comes to its end by itself.
#[test]
fn a_substitute_that_fills_up_is_waited_for() -> Result<()> {
    let mut cluster = HostCluster::prepare(Shape { bricks: 3, replicas: 2 })?;
    for number in 0..3 {
        disks::give(&cluster, number, DISK_MIB)?;
        cluster.add_brick(number)?;
    }
    cluster.start_mount()?;
    let dir = cluster.mountpoint().join("space");
    std::fs::create_dir(&dir)?;
    fill(&dir)?;

    let drain = |cluster: &HostCluster| cluster.admin(&["brick", "drain", "2", "--wait"]);
    let done = drain(&cluster)?.limit(LIMIT).run()?;
    let said = done.error_text();
    ensure!(done.status.code() == Some(1) && said.lines().count() == 1, "{}: {said}", done.status);
    for words in [
        "brick 2 is not empty",
        "no other brick has enough free space",
        "add a brick",
        "brick drain 2 --undo",
    ] {
        ensure!(said.contains(words), "{words:?} is not in {said:?}");
    }

    disks::give(&cluster, 3, DISK_MIB)?;
    cluster.add_brick(3)?;
    // Copies that are complete before its disk is filled up would leave it the room that it has set aside.
    cluster.bricks[3].host().limit(200)?;
    wait::until_true("the substitute is being filled", LIMIT, || {
        Ok(brick(&cluster, 3)?["chunks"].as_u64() > Some(0))
    })?;
    let mut filler = Filler::fill(&cluster.brick_dir(3))?;
    cluster.bricks[3].host().unlimit()?;
    wait::until_true("the substitute says that its disk is full", LIMIT, || {
        // As fast as it finds any room.
        filler.take_the_rest()?;
        Ok(brick(&cluster, 3)?["note"].as_str().is_some_and(|note| note.contains("its disk is full")))
    })?;
    verify(&dir)?;
    filler.remove()?;
    drain(&cluster)?.limit(LIMIT).ok()?;
    ensure!(brick(&cluster, 2)?["chains"] == 0, "{}", brick(&cluster, 2)?);
    cluster.bricks[2].stop()?;
    cluster.admin(&["brick", "remove", "2"])?.ok()?;
    cluster.wait_whole(LIMIT)?;
    verify(&dir)?;
    cluster.check(true)?;
    cluster.allow_log("disk is full");
    cluster.allow_log("reports that it can no longer serve");
    cluster.allow_log("no space");
    cluster.finish()
}

/// Writes a file of 5 MB durably; whether there was room for it.
pub fn write_if_room(dir: &Path, number: u64) -> Result<bool> {
    let path = dir.join(format!("file-{number}"));
    let write = || {
        std::fs::write(&path, seed::bytes(number, 0, 5_000_000))?;
        File::open(&path)?.sync_all()
    };
    match write() {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == std::io::ErrorKind::StorageFull => {
            std::fs::remove_file(&path)?;
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}

pub fn used(cluster: &HostCluster, id: u64) -> Result<u64> {
    let brick = brick(cluster, id)?;
    let number = |field: &str| brick[field].as_u64().with_context(|| format!("no {field}"));
    Ok(number("total_bytes")? - number("free_bytes")?)
}

/// The disk of one brick of four is full of something else: as soon as it has said so, no new file is refused, small or spread
/// over all chains that take any, `df` tells the room that the others have, what there was stays readable, and when there is room
/// again the brick takes new files as before.
#[test]
fn a_full_brick_stops_no_new_files() -> Result<()> {
    let mut cluster = HostCluster::prepare(Shape { bricks: 4, replicas: 2 })?;
    for number in 0..4 {
        // Large enough that the brick says that it closes before its last room is written to.
        disks::give(&cluster, number, 4 * DISK_MIB)?;
        cluster.add_brick(number)?;
    }
    cluster.start_mount()?;
    let dir = cluster.mountpoint().join("space");
    std::fs::create_dir(&dir)?;
    let write = |name: &str, seed: u64, bytes: usize| -> Result<()> {
        let path = dir.join(name);
        std::fs::write(&path, seed::bytes(seed, 0, bytes))
            .and_then(|()| File::open(&path)?.sync_all())
            .with_context(|| format!("writing {name}"))
    };
    let verify = |name: &str, seed: u64, bytes: usize| -> Result<()> {
        ensure!(uncached::read(dir.join(name))? == seed::bytes(seed, 0, bytes), "{name} reads wrong");
        Ok(())
    };
    write("old", 99, FILE_BYTES)?;
    let closed = || -> Result<usize> {
        let status = cluster.status()?;
        let chains = status["chains"].as_array().context("no chains")?;
        Ok(chains.iter().filter(|chain| chain["takes_new_files"] == false).count())
    };
    ensure!(closed()? == 0, "some chain takes no new files at first");
    let mut filler = Filler::fill(&cluster.brick_dir(0))?;
    wait::until_true("new files go elsewhere", LIMIT, || {
        filler.take_the_rest()?;
        Ok(closed()? > 0)
    })?;
    for fellow in 1..4 {
        let told = brick(&cluster, fellow)?;
        ensure!(told["note"].as_str().is_some_and(|note| !note.contains("low on space")), "{told}");
    }
    let at_first = used(&cluster, 0)?;
    for number in 0..40 {
        // As fast as it finds any room.
        filler.take_the_rest()?;
        write(&format!("small-{number}"), number, 1_000_000)?;
    }
    write("large", 98, 200_000_000)?;
    let told = rustix::fs::statvfs(&dir)?;
    let free = told.f_bavail * told.f_frsize;
    // Three disks of 2 GiB, two copies, and what is there already.
    ensure!((1_800_000_000..3_000_000_000).contains(&free), "{free} bytes are free");
    ensure!(used(&cluster, 0)? <= at_first + 1_000_000, "new files went to the full brick");
    verify("old", 99, FILE_BYTES)?;
    verify("large", 98, 200_000_000)?;
    for number in 0..40 {
        verify(&format!("small-{number}"), number, 1_000_000)?;
    }
    filler.remove()?;
    let mut number = 40;
    wait::until_true("the brick takes new files again", LIMIT, || {
        write(&format!("small-{number}"), number, 1_000_000)?;
        number += 1;
        Ok(used(&cluster, 0)? > at_first + 10_000_000)
    })?;
    cluster.wait_whole(LIMIT)?;
    cluster.check(true)?;
    cluster.allow_logs(&[OUTAGE]);
    cluster.finish()
}

fn write_until_full(path: &Path) -> Result<()> {
    let (mut file, piece) = (File::create(path)?, vec![7; 1 << 20]);
    let refused = std::iter::repeat_with(|| file.write_all(&piece).and_then(|()| file.sync_all()))
        .find_map(Result::err);
    ensure!(refused.as_ref().is_some_and(|error| error.kind() == ErrorKind::StorageFull), "{refused:?}");
    Ok(())
}

/// A file grows on its own chains, until the smallest brick is full. The next ones, made in that very moment, were laid out by them too.
#[test]
fn a_brick_that_a_file_has_filled_stops_no_other() -> Result<()> {
    let mut cluster = HostCluster::prepare(Shape { bricks: 4, replicas: 2 })?;
    disks::give(&cluster, 0, 400)?;
    for number in 0..4 {
        cluster.add_brick(number)?;
    }
    cluster.start_mount()?;
    // So that the little room that such a disk has left lasts for a few heartbeats.
    cluster.client().limit(400)?;
    let dir = cluster.mountpoint().to_owned();
    write_until_full(&dir.join("first"))?;
    for number in 0..20 {
        ensure!(write_if_room(&dir, number)?, "no room for file {number}");
    }
    cluster.check(true)?;
    for words in ["full", "written data is lost"] {
        cluster.allow_log(words);
    }
    cluster.finish()
}

/// Files have taken all room of all bricks. Several programs write over theirs at the same time, many times what a brick keeps for that.
#[test]
fn files_on_full_bricks_are_written_over() -> Result<()> {
    const BYTES: usize = 16 << 20;
    let mut cluster = HostCluster::prepare(Shape { bricks: 3, replicas: 3 })?;
    for number in 0..3 {
        disks::give(&cluster, number, 400)?;
        cluster.add_brick(number)?;
    }
    cluster.start_mount()?;
    let roots = [cluster.mountpoint().to_owned(), cluster.add_mount()?];
    let write_all = |round: u64| {
        let write = |number: u64| {
            let path = roots[number as usize % 2].join(number.to_string());
            move || {
                let file = File::options().write(true).create(true).truncate(false).open(path)?;
                file.write_all_at(&seed::bytes(round + number, 0, BYTES), 0)?;
                Ok(file.sync_all()?)
            }
        };
        wait::together((0..6).map(write).collect())
    };
    write_all(0)?;
    write_until_full(&roots[0].join("rest"))?;
    write_all(10)?;
    for number in 0..6 {
        let read = uncached::read(roots[1 - number as usize % 2].join(number.to_string()))?;
        ensure!(read == seed::bytes(10 + number, 0, BYTES), "file {number} reads wrong");
    }
    cluster.check(true)?;
    for words in ["full", "written data is lost"] {
        cluster.allow_log(words);
    }
    cluster.finish()
}

/// A brick that files have filled gets what was written over while it was away, more than it keeps for that. For new data it waits, and `status`
/// says so; removing a file is enough, also one whose chunks are compared after the new ones.
#[test]
fn a_full_brick_catches_up() -> Result<()> {
    let mut cluster = HostCluster::prepare(Shape { bricks: 2, replicas: 2 })?;
    for (number, mib) in [(0, 1024), (1, 400)] {
        disks::give(&cluster, number, mib)?;
        cluster.add_brick(number)?;
    }
    cluster.start_mount()?;
    let dir = cluster.mountpoint().to_owned();
    let write = |name: &str, seed: u64, mib: usize| -> Result<()> {
        let file = File::options().write(true).create(true).truncate(false).open(dir.join(name))?;
        file.write_all_at(&seed::bytes(seed, 0, mib << 20), 0)?;
        Ok(file.sync_all()?)
    };
    write("growing", 1, 1)?;
    write("changing", 2, 48)?;
    write_until_full(&dir.join("rest"))?;

    cluster.bricks[1].stop()?;
    write("changing", 3, 48)?;
    cluster.bricks[1].start()?;
    cluster.wait_whole(LIMIT)?;
    cluster.check(true)?;

    cluster.bricks[1].stop()?;
    write("growing", 4, 100)?;
    cluster.bricks[1].start()?;
    let said = wait::until("status tells what is waited for", LIMIT, || {
        let said = cluster.admin(&["status"])?.run()?.text();
        Ok((said.contains("brick 1 is full") && said.contains("resyncs other replicas")).then_some(said))
    })?;
    ensure!(!said.contains("/s, "), "a time is promised: {said}");
    std::fs::remove_file(dir.join("rest"))?;
    cluster.wait_whole(LIMIT)?;
    cluster.check(true)?;
    for words in ["full", "written data is lost"] {
        cluster.allow_log(words);
    }
    cluster.finish()
}
