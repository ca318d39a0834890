//! A cluster on busy hard disks, and on namespace disks that fill up. `soak::bricks::hardware` has the longer tests.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::expected::OUTAGE;
use brickyard_tests::hardware::{Hardware, Impairment, Speed};
use brickyard_tests::{HostCluster, Run, Shape, figure, seed, status, uncached, wait};
use rustix::fs::{FallocateFlags, fallocate};

pub const LIMIT: Duration = Duration::from_secs(60);
pub const CHUNK_BYTES: u64 = 4 << 20;
/// The bytes that a sparse file has at the start of each chunk.
pub const EXTENT_BYTES: usize = 64 << 10;
/// A small write changes this range of a chunk, so the brick must read the rest of the block.
const SMALL_WRITE: std::ops::Range<usize> = 50..150;

/// Creates a file, and makes it durable.
pub fn write_and_sync(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Creates a file with the pattern 1 at the start of each chunk. Neighbouring chunks end up far apart on the disks.
pub fn write_sparse_file(path: &Path, chunks: u64) -> Result<()> {
    ensure!(chunks.is_power_of_two(), "an odd stride must reach every chunk");
    let file = File::create(path)?;
    for step in 0..chunks {
        let offset = step * 37 % chunks * CHUNK_BYTES;
        file.write_all_at(&seed::bytes(1, offset, EXTENT_BYTES), offset)?;
        file.sync_data()?;
    }
    Ok(())
}

/// Sets the speed of all bricks' disks.
pub fn set_brick_speed(cluster: &HostCluster, speed: Speed) -> Result<()> {
    cluster.brick_disks()?.iter().for_each(|disk| disk.set_speed(speed));
    Ok(())
}

/// Fails if a namespace server has ended.
pub fn ensure_servers_run(cluster: &mut HostCluster) -> Result<()> {
    for server in cluster.namespace_processes() {
        let ended = server.try_end()?;
        ensure!(ended.is_none(), "{} has ended: {ended:?}\n{}", server.name(), server.log().tail(20));
    }
    Ok(())
}

fn change_each_chunk(path: &Path, chunks: u64) -> Result<()> {
    // Without its cached pages, the mount cannot write whole blocks.
    uncached::open(path)?;
    let file = File::options().write(true).open(path)?;
    for chunk in 0..chunks {
        file.write_all_at(&vec![b'x'; SMALL_WRITE.len()], chunk * CHUNK_BYTES + SMALL_WRITE.start as u64)?;
    }
    file.sync_all().with_context(|| format!("fsync of {}", path.display()))
}

fn verify_each_chunk(path: &Path, chunks: u64) -> Result<()> {
    let file = uncached::open(path)?;
    let mut found = vec![0; 4096];
    for chunk in 0..chunks {
        let mut expected = seed::bytes(1, chunk * CHUNK_BYTES, found.len());
        expected[SMALL_WRITE].fill(b'x');
        file.read_exact_at(&mut found, chunk * CHUNK_BYTES)?;
        ensure!(found == expected, "chunk {chunk} of {} is wrong", path.display());
    }
    Ok(())
}

fn on_all_at_once(files: &[PathBuf], chunks: u64, work: fn(&Path, u64) -> Result<()>) -> Result<()> {
    wait::together(files.iter().map(|path| move || work(path, chunks)).collect()).map(drop)
}

/// Each mount makes a small write to each chunk of its file, and calls `fsync`. Two bricks on hard disks take all writes, over
/// links with a round trip of 2 ms and 1 % loss. No call may fail, and no brick may leave a chain.
pub fn overload_two_hard_disks(mounts: usize, chunks: u64) -> Result<()> {
    let hardware = Hardware {
        hard_disks: true,
        round_trip_ms: Some(0),
        loss_seed: seed::of_this_run()?,
        ..Hardware::default()
    };
    let mut cluster = HostCluster::prepare_with_servers_on(Shape { bricks: 2, replicas: 2 }, 1, hardware)?;
    set_brick_speed(&cluster, Speed::UNLIMITED)?;
    cluster.wait_whole(LIMIT)?;
    let mut files = Vec::new();
    for number in 0..mounts {
        files.push(cluster.add_mount()?.join(format!("file{number}")));
    }
    on_all_at_once(&files, chunks, write_sparse_file)?;
    let epochs = status::chain_epochs(&cluster.status()?)?;

    set_brick_speed(&cluster, Speed::HARD_DISK)?;
    cluster.impair_links(Impairment::between_hosts(Duration::from_millis(2), 1.0))?;
    let seeks_before = cluster.disk("brick0")?.counts().seeks;
    let begun = Instant::now();
    on_all_at_once(&files, chunks, change_each_chunk)?;
    let writes = mounts as u64 * chunks;
    figure::record(&format!("{writes} small writes on hard disks"), begun.elapsed().as_secs_f64(), "s")?;
    let seeks = cluster.disk("brick0")?.counts().seeks - seeks_before;
    ensure!(seeks >= writes / 4, "{writes} writes made only {seeks} seeks, so the disk was not overloaded");

    set_brick_speed(&cluster, Speed::UNLIMITED)?;
    cluster.impair_links(Impairment::default())?;
    on_all_at_once(&files, chunks, verify_each_chunk)?;
    ensure!(!cluster.namespace.log().warned("declared dead"), "a brick was declared dead");
    ensure!(status::chain_epochs(&cluster.status()?)? == epochs, "a brick has left a chain");
    // An overloaded process may warn.
    cluster.allow_logs(&[OUTAGE]);
    cluster.finish()
}

#[test]
fn eight_mounts_overload_hard_disks_and_nothing_fails() -> Result<()> {
    overload_two_hard_disks(8, 64)
}

/// Grows a file until at most this share of its filesystem is free.
fn fill_until_free(filler: &Path, percent: u64) -> Result<()> {
    let file = File::options().create(true).append(true).open(filler)?;
    let space = rustix::fs::fstatvfs(&file)?;
    let excess = space.f_bavail.saturating_sub(space.f_blocks * percent / 100) * space.f_frsize;
    if excess > 0 {
        fallocate(&file, FallocateFlags::empty(), file.metadata()?.len(), excess)?;
    }
    Ok(())
}

fn health_warns_of_namespace_space(cluster: &HostCluster) -> Result<bool> {
    let done = cluster.admin(&["health", "storage"])?.run()?.exited_with(&[0, 1, 2])?;
    let line = done.text().to_lowercase();
    let problems = line.split('|').next().unwrap_or_default();
    // One word contains the other.
    let has_words = problems.contains("namespace") && problems.replace("namespace", "").contains("space");
    Ok(has_words && !done.status.success())
}

/// Whether a small file can be created. Any error but `ENOSPC` fails.
fn has_space_for(path: &Path) -> Result<bool> {
    match write_and_sync(path, &seed::bytes(2, 0, 4000)) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::StorageFull => Ok(false),
        Err(error) => Err(error).with_context(|| format!("cannot create {}", path.display())),
    }
}

/// On a disk of this size, space is low below a third, and exhausted below a quarter.
#[test]
fn filling_namespace_disks_warn_and_then_reject_creates() -> Result<()> {
    let hardware = Hardware { namespace_tmpfs_mib: Some(200), ..Hardware::default() };
    let mut cluster = HostCluster::prepare_with_servers_on(Shape { bricks: 1, replicas: 1 }, 3, hardware)?;
    cluster.start_mount_with(",dirsync")?;
    cluster.wait_whole(LIMIT)?;
    let fillers =
        ["namespace", "member0", "member1"].map(|dir| cluster.workshop().path().join(dir).join("filler"));
    let dir = cluster.mountpoint().join("small");
    std::fs::create_dir(&dir)?;
    let mut files = 0;
    let mut create = || {
        files += 1;
        has_space_for(&dir.join(format!("file{files}")))
    };
    for _ in 0..50 {
        ensure!(create()?, "ENOSPC on empty disks");
    }
    ensure!(!health_warns_of_namespace_space(&cluster)?, "a warning on empty disks");

    fillers.iter().try_for_each(|filler| fill_until_free(filler, 31))?;
    wait::until_true("`health storage` warns", LIMIT, || {
        ensure!(create()?, "ENOSPC came before the warning");
        health_warns_of_namespace_space(&cluster)
    })?;

    fillers.iter().try_for_each(|filler| fill_until_free(filler, 20))?;
    wait::until_true("a create fails with ENOSPC", LIMIT, || Ok(!create()?))?;
    ensure!(health_warns_of_namespace_space(&cluster)?, "the warning has ended on full disks");
    ensure_servers_run(&mut cluster)?;
    Run::new("rm").arg("-r").arg(&dir).ok()?;
    ensure!(!dir.try_exists()?, "the directory is still there");

    fillers.iter().try_for_each(std::fs::remove_file)?;
    wait::until_true("creates work again", LIMIT, || has_space_for(&cluster.mountpoint().join("later")))?;
    wait::until_true("the warning ends", LIMIT, || Ok(!health_warns_of_namespace_space(&cluster)?))?;
    ensure_servers_run(&mut cluster)?;
    cluster.allow_logs(&[OUTAGE]);
    cluster.allow_log("too few namespace servers have space");
    cluster.finish()
}
