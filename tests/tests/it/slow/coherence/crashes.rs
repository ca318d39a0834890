//! After `kill -9` of a mount or of the whole cluster, every file is old, new or visibly short.
//!
//! The processes of [`brickyard_tests::race`] run on two mounts. `BRICKYARD_RACE_CRASHES` sets the number of crashes.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use brickyard_tests::expected::{EVICTION, LOST_WRITES, OUTAGE};
use brickyard_tests::hosts::Process;
use brickyard_tests::race::history::{History, now};
use brickyard_tests::race::{Plan, Race, crash, judge};
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::test_dir::setting;
use brickyard_tests::{HostCluster, Shape, wait};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::Signal;

use crate::slow::coherence::races::RACER;

const LIMIT: Duration = Duration::from_secs(120);
const COPIES: u64 = 8;
const COPY_BYTES: usize = 50_000;
/// The mtime of the copies, in seconds.
const PAST: u64 = 1_000_000;

/// The mount process with this index.
pub(super) fn mount(cluster: &mut HostCluster, index: usize) -> &mut Process {
    if index == 0 { &mut cluster.mount } else { &mut cluster.mounts[index - 1] }
}

/// Kills one mount, or all processes, and starts them again. Returns the time before the first signal.
pub(super) fn crash_and_restart(
    cluster: &mut HostCluster,
    mounts: &[PathBuf],
    victim: Option<usize>,
) -> Result<u64> {
    let (mut processes, paths) = match victim {
        Some(index) => (vec![mount(cluster, index)], &mounts[index..=index]),
        None => (cluster.all(), mounts),
    };
    let crashed = now();
    processes.iter().try_for_each(|process| process.signal(Signal::KILL))?;
    // A mount that is killed while it drops pages waits in the kernel until its connection is aborted. A child process
    // could not do that: its `execve` would close the test's open file, and wait for the mount.
    paths.iter().try_for_each(|path| unmount(path, UnmountFlags::FORCE | UnmountFlags::DETACH))?;
    processes.iter_mut().try_for_each(|process| process.wait_end().map(drop))?;
    processes.iter_mut().try_for_each(|process| process.start().map(drop))?;
    Ok(crashed)
}

/// The last work before a crash, which the workers do not do: it overwrites a synced file, and copies files as `cp -a`
/// does. Returns the open file, and its ctime before the overwrite.
fn overwrite_and_copy(dir: &Path) -> Result<(File, (i64, i64))> {
    let file = File::create(dir.join("overwritten"))?;
    file.write_all_at(&seed::bytes(0, 0, 1 << 20), 0)?;
    file.sync_all()?;
    let synced = file.metadata()?;
    // The mount sends a whole MiB at once, and flushes the open file a second later.
    file.write_all_at(&seed::bytes(1, 0, 1 << 20), 0)?;
    for number in 0..COPIES {
        let copy = File::create(dir.join(number.to_string()))?;
        copy.write_all_at(&seed::bytes(number, 0, COPY_BYTES), 0)?;
        copy.set_modified(UNIX_EPOCH + Duration::from_secs(PAST))?;
    }
    Ok((file, (synced.ctime(), synced.ctime_nsec())))
}

fn check_times(dir: &Path, synced_ctime: (i64, i64)) -> Result<()> {
    let path = dir.join("overwritten");
    let (is_changed, attr) = (fs::read(&path)? != seed::bytes(0, 0, 1 << 20), fs::metadata(&path)?);
    ensure!(!is_changed || (attr.ctime(), attr.ctime_nsec()) > synced_ctime, "new content has the old ctime");
    for (number, path) in (0..COPIES).map(|number| (number, dir.join(number.to_string()))) {
        if !fs::exists(&path)? {
            continue;
        }
        let (content, mtime) = (fs::read(&path)?, fs::metadata(&path)?.mtime());
        ensure!(seed::bytes(number, 0, COPY_BYTES).starts_with(&content), "copy {number} has wrong bytes");
        ensure!(
            content.len() == COPY_BYTES || mtime != PAST as i64,
            "copy {number} is short, and has its mtime"
        );
    }
    Ok(())
}

fn run_round(cluster: &mut HostCluster, mounts: &[PathBuf], round: u64, rng: &mut Rng) -> Result<()> {
    let (name, times) = (format!("round-{round}"), format!("times-{round}"));
    let dirs: Vec<PathBuf> = mounts.iter().map(|mount| mount.join(&name)).collect();
    let (logs, writer) = (cluster.workshop().dir(&name)?, rng.below(2) as usize);
    fs::create_dir(&dirs[0])?;
    fs::create_dir(mounts[writer].join(&times))?;
    let plan = Plan { seed: rng.below(1 << 40), workers: 3, steps: 100_000 };
    let (mut race, operations) = (Race::start(RACER, &dirs, &logs, plan)?, rng.between(100, 600) as usize);
    wait::until_true("the workers have run", LIMIT, || {
        Ok(History::load(&logs)?.operations().count() >= operations)
    })?;
    let (_open, synced_ctime) = overwrite_and_copy(&mounts[writer].join(&times))?;
    std::thread::sleep(Duration::from_millis(rng.below(150)));
    ensure!(!race.has_any_ended()?, "a worker has failed before the crash");
    let crashed = crash_and_restart(cluster, mounts, (round % 2 == 1).then_some(writer))?;
    let history = race.abort()?;
    cluster.wait_whole(LIMIT)?;
    // The requests of killed workers may still take effect, and a listing must not overlap them.
    wait::until_true("the directory is quiet", LIMIT, || {
        let changed = || fs::metadata(&dirs[0]).map(|dir| (dir.ctime(), dir.ctime_nsec()));
        let before = changed()?;
        std::thread::sleep(Duration::from_millis(500));
        Ok(before == changed()?)
    })?;
    judge::check_reads(&crash::until(&history, crashed)).context("before the crash")?;
    for (mount, dir) in mounts.iter().zip(&dirs) {
        crash::check(&history, crashed, dir)?;
        check_times(&mount.join(&times), synced_ctime)?;
    }
    Ok(())
}

/// Even rounds kill everything, and odd rounds one mount.
#[test]
fn files_are_old_new_or_short_after_crashes() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let mounts = [cluster.mountpoint().to_owned(), cluster.add_mount()?];
    cluster.allow_logs(&[OUTAGE, EVICTION, LOST_WRITES]);
    let mut rng = Rng::new(seed::of_this_run()?);
    for round in 0..setting("BRICKYARD_RACE_CRASHES", 2)? {
        run_round(&mut cluster, &mounts, round, &mut rng).with_context(|| format!("round {round}"))?;
    }
    cluster.check(true)?;
    cluster.finish()
}
