//! Each change of a part of a block works while one replica of that block is corrupt.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::expected::{CORRUPTION, OUTAGE};
use brickyard_tests::rot::flip_in;
use brickyard_tests::{HostCluster, Shape, seed, snapshots, uncached, wait};
use rustix::fs::{FallocateFlags, copy_file_range, fallocate};

use super::hardware::write_and_sync;

const LIMIT: Duration = Duration::from_secs(60);
const SIZE: usize = 1 << 20;
/// The first of two corrupt blocks.
const BLOCK: usize = 5 * 4096;
/// A range that begins in the first and ends in the second.
const PART: std::ops::Range<usize> = BLOCK + 1000..BLOCK + 5000;

/// Changes a file and the bytes that it must have.
type Change = fn(&File, &Path, &mut Vec<u8>) -> Result<()>;

const CHANGES: [(&str, Change); 4] = [
    ("truncate", |file, _, bytes| {
        file.set_len(PART.start as u64)?;
        file.write_all_at(b"end", PART.end as u64)?;
        bytes.truncate(PART.start);
        bytes.resize(PART.end, 0);
        bytes.extend(b"end");
        Ok(())
    }),
    ("write", |file, _, bytes| {
        bytes[PART].fill(1);
        Ok(file.write_all_at(&bytes[PART], PART.start as u64)?)
    }),
    ("punch", |file, _, bytes| {
        bytes[PART].fill(0);
        Ok(fallocate(
            file,
            FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            PART.start as u64,
            PART.len() as u64,
        )?)
    }),
    ("clone", |file, path, bytes| {
        let copy = path.with_extension("clone");
        ensure!(copy_file_range(file, Some(&mut 0), File::create(&copy)?, None, SIZE)? == SIZE);
        bytes[PART].fill(2);
        File::options().write(true).open(&copy)?.write_all_at(&bytes[PART], PART.start as u64)?;
        Ok(fs::rename(copy, path)?)
    }),
];

fn corrupt(cluster: &HostCluster, brick: usize, bytes: &[u8]) -> Result<()> {
    for at in [BLOCK, BLOCK + 4096] {
        ensure!(flip_in(&cluster.brick_dir(brick), &bytes[at..at + 64])? > 0, "byte {at} is not on the disk");
    }
    Ok(())
}

/// The corrupt replica is the head or not, and the block lies in the top layer or below a snapshot.
#[test]
fn one_bad_copy_never_shows() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[CORRUPTION]);
    let volume = snapshots::new_volume(cluster.mountpoint(), "volume")?;
    let mut pattern = 0;
    let mut files = Vec::new();
    for (name, change) in CHANGES {
        for (brick, is_sealed) in [(0, false), (1, false), (0, true), (1, true)] {
            pattern += 1;
            let path = volume.join(pattern.to_string());
            let mut bytes = seed::bytes(pattern, 0, SIZE);
            write_and_sync(&path, &bytes)?;
            if is_sealed {
                snapshots::take(&volume, &pattern.to_string())?;
            }
            corrupt(&cluster, brick, &bytes)?;
            let file = File::options().read(true).write(true).open(&path)?;
            let changed = change(&file, &path, &mut bytes).and_then(|()| Ok(File::open(&path)?.sync_all()?));
            changed
                .with_context(|| format!("{name} with a bad copy on brick {brick}, sealed: {is_sealed}"))?;
            ensure!(uncached::read(&path)? == bytes, "{name} on brick {brick} has left wrong bytes");
            files.push((path, bytes));
        }
    }
    // The merges meet the corrupt blocks that the snapshots have kept.
    for snapshot in fs::read_dir(volume.join(".snapshots"))? {
        snapshots::delete(&volume, &snapshot?.file_name().to_string_lossy())?;
    }
    wait::until_true("the merges have ended", 10 * LIMIT, || {
        let now = cluster.status()?;
        Ok(now["snapshots"]["merges"] == 0 && now["snapshots"]["deleting"] == 0)
    })?;
    for (path, bytes) in files {
        ensure!(uncached::read(&path)? == bytes, "a merge has left wrong bytes in {}", path.display());
    }
    cluster.wait_whole(LIMIT)?;
    cluster.check_and_repair()?;
    cluster.finish()
}

/// No replica has the block. The damage stays in that block, also after a restart of a brick.
#[test]
fn a_truncation_passes_a_corrupt_block() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[CORRUPTION, OUTAGE]);
    let path = cluster.mountpoint().join("file");
    let bytes = seed::bytes(1, 0, SIZE);
    write_and_sync(&path, &bytes)?;
    (0..2).try_for_each(|brick| corrupt(&cluster, brick, &bytes))?;
    File::options().write(true).open(&path)?.set_len(PART.start as u64)?;
    cluster.bricks[0].stop()?;
    cluster.bricks[0].start()?;
    cluster.wait_whole(LIMIT)?;
    let file = uncached::open(&path)?;
    let mut found = vec![0; BLOCK];
    file.read_exact_at(&mut found, 0)?;
    ensure!(found == bytes[..BLOCK], "the blocks before the corrupt one are wrong");
    let read = file.read_at(&mut found, BLOCK as u64).map_err(|error| error.raw_os_error());
    ensure!(read == Err(Some(libc::EIO)), "the corrupt block gave {read:?}");
    drop(file);
    cluster.finish()
}
