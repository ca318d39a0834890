//! Snapshots and rollbacks on slow links, slow disks and full disks.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::expected::{FULL_DISK, LOST_WRITES};
use brickyard_tests::hardware::{Hardware, Speed};
use brickyard_tests::snapshots::{self, Checksums};
use brickyard_tests::{HostCluster, Run, Shape, figure, seed, wait};

use crate::slow::bricks::full_disk::SmallDisk;
use crate::slow::bricks::hardware::{set_brick_speed, write_and_sync};

const LIMIT: Duration = Duration::from_secs(300);
const WRITE_BYTES: usize = 128 << 10;

/// What the streams have done.
#[derive(Default)]
struct Streams {
    bytes: AtomicU64,
    is_over: AtomicBool,
    longest_write_ms: AtomicU64,
}

impl Streams {
    fn write(&self, path: &Path) -> Result<()> {
        let mut file = File::create(path)?;
        while !self.is_over.load(Ordering::Relaxed) {
            let begun = Instant::now();
            file.write_all(&[7; WRITE_BYTES])?;
            self.longest_write_ms.fetch_max(begun.elapsed().as_millis() as u64, Ordering::Relaxed);
            self.bytes.fetch_add(WRITE_BYTES as u64, Ordering::Relaxed);
        }
        Ok(file.sync_all()?)
    }
}

/// Takes a snapshot once the streams have written so many bytes. `speed_up` then lets them end soon.
fn snapshot_beside(
    what: &str,
    volume: &Path,
    (files, buffered): (&[PathBuf], u64),
    speed_up: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let streams = &Streams::default();
    // The start of a process would close its copies of the streams' files, and wait for their data.
    let take = || -> Result<()> {
        wait::until_true("the buffers are full", LIMIT, || {
            Ok(streams.bytes.load(Ordering::Relaxed) >= buffered)
        })?;
        std::thread::sleep(Duration::from_secs(3));
        let written = streams.bytes.load(Ordering::Relaxed);
        streams.longest_write_ms.store(0, Ordering::Relaxed);
        let begun = Instant::now();
        fs::create_dir(snapshots::path(volume, "s")).context("the snapshot")?;
        figure::timed(&format!("a snapshot {what}"), begun.elapsed())?;
        let sizes = fs::read_dir(snapshots::path(volume, "s"))?.map(|entry| Ok(entry?.metadata()?.len()));
        ensure!(sizes.sum::<Result<u64>>()? >= written, "the snapshot lacks earlier writes");
        let at_end = streams.bytes.load(Ordering::Relaxed);
        wait::until_true("the writers go on", LIMIT, || Ok(streams.bytes.load(Ordering::Relaxed) > at_end))?;
        let longest = Duration::from_millis(streams.longest_write_ms.load(Ordering::Relaxed));
        figure::timed(&format!("the longest write during a snapshot {what}"), longest)
    };
    std::thread::scope(|scope| {
        let writers = Vec::from_iter(files.iter().map(|path| scope.spawn(move || streams.write(path))));
        let taken = take();
        streams.is_over.store(true, Ordering::Relaxed);
        speed_up()?;
        writers.into_iter().try_for_each(|writer| writer.join().ok().context("a writer has panicked")?)?;
        taken
    })
}

#[test]
fn a_snapshot_succeeds_over_a_slow_link() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_log("an operation hangs");
    let volume = snapshots::new_volume(cluster.mountpoint(), "volume")?;
    let stream = cluster.add_mount()?.join("volume/stream");
    let link = cluster.mounts[0].host();
    link.limit(10)?;
    snapshot_beside("over 10 Mbit/s", &volume, (&[stream], 24 << 20), || link.unlimit())?;
    cluster.finish()
}

#[test]
fn a_snapshot_succeeds_beside_streams_on_hard_disks() -> Result<()> {
    let hardware = Hardware { hard_disks: true, ..Hardware::default() };
    let mut cluster = HostCluster::prepare_with_servers_on(Shape { bricks: 2, replicas: 2 }, 1, hardware)?;
    cluster.allow_log("an operation hangs");
    cluster.wait_whole(LIMIT)?;
    cluster.start_mount()?;
    let volume = snapshots::new_volume(cluster.mountpoint(), "volume")?;
    let mounts = (0..4).map(|_| cluster.add_mount()).collect::<Result<Vec<_>>>()?;
    let files = Vec::from_iter((0..16).map(|number| mounts[number % 4].join(format!("volume/{number}"))));
    snapshot_beside("beside 16 streams", &volume, (&files, 256 << 20), || {
        set_brick_speed(&cluster, Speed::UNLIMITED)
    })?;
    cluster.finish()
}

/// The files have the sizes of inline data, of a few blocks, and of several chunks.
#[test]
fn a_rollback_works_on_a_full_disk() -> Result<()> {
    let mut cluster = HostCluster::prepare(Shape { bricks: 1, replicas: 1 })?;
    cluster.allow_logs(&[FULL_DISK, LOST_WRITES]);
    let _disk = SmallDisk::at(&cluster.brick_dir(0), 400)?;
    cluster.add_brick_with(0, "", &[])?;
    cluster.start_mount()?;
    let volume = snapshots::new_volume(cluster.mountpoint(), "volume")?;
    let fill = |pattern: u64| -> Result<Checksums> {
        for size in [100, 20_000, 9_000_001] {
            write_and_sync(&volume.join(size.to_string()), &seed::bytes(pattern, 0, size))?;
        }
        Checksums::of(&volume)
    };
    let old = fill(1)?;
    snapshots::take(&volume, "old")?;
    let new = fill(2)?;
    snapshots::take(&volume, "new")?;
    let mut filler = File::create(cluster.mountpoint().join("filler"))?;
    for bytes in [1 << 20, 4096] {
        while filler.write_all(&vec![7; bytes]).and_then(|()| filler.sync_all()).is_ok() {}
    }
    drop(filler);
    ensure!(
        write_and_sync(&cluster.mountpoint().join("more"), &[7; 20_000]).is_err(),
        "the disk is not full"
    );

    let snapshot = |words: &[&str]| Run::new(binary()?).arg("snapshot").args(words).cwd(&volume).ok();
    for (name, files) in [("old", &old), ("new", &new)] {
        snapshot(&["rollback", ".", name])?;
        files.verify(&volume).context(name)?;
    }
    snapshot(&["restore", "9000001", "--from", "old", "--replace"])?;
    ensure!(fs::read(volume.join("9000001"))? == seed::bytes(1, 0, 9_000_001));
    cluster.finish()
}
