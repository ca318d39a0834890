//! Every byte that a read returns was written there or lies in a hole, and no read misses a write that had returned.
//! No query of a name or an attribute misses a change that had returned.
//! The holder of a lock sees all that earlier holders wrote. A held inode outlives its name, and follows its moves.
//!
//! Several processes on each mount use the same few files at once: see [`brickyard_tests::race`].

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::Workshop;
use brickyard_tests::expected::{EVICTION, LOST_WRITES, OUTAGE};
use brickyard_tests::hosts::Process;
use brickyard_tests::race::{Plan, Race, holds, judge, names, turns};
use brickyard_tests::run::NOBODY;
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::test_dir::setting;
use brickyard_tests::{HostCluster, Run, Shape, TestDir, metrics, wait};
use rustix::process::{Gid, Signal, Uid};

use crate::slow::coherence::page_cache::resize_and_read;
use crate::slow::mounts::unprivileged;

pub const RACER: &str = env!("CARGO_BIN_EXE_brickyard-racer");
/// The longest pause of a mount, in milliseconds. It outlasts a read lease, and not a session.
const LONGEST_PAUSE_MS: u64 = 1500;

/// The wall clock of one process.
pub struct Clock(PathBuf);

impl Clock {
    /// Takes effect at the next start of the process.
    pub fn of(process: &mut Process, workshop: &Path) -> Result<Clock> {
        let library =
            Run::sh("ls /usr/lib/*/faketime/libfaketimeMT.so.1").ok().context("faketime is not installed")?;
        let clock = Clock(workshop.join(format!("{}.clock", process.name())));
        clock.shift(0)?;
        process.set_env("LD_PRELOAD", &library.text());
        process.set_env("FAKETIME_TIMESTAMP_FILE", &clock.0.to_string_lossy());
        process.set_env("FAKETIME_CACHE_DURATION", "1");
        process.set_env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        Ok(clock)
    }

    /// Sets the difference from the real time. The process notices it within a second.
    pub fn shift(&self, seconds: i64) -> Result<()> {
        let next = self.0.with_extension("next");
        fs::write(&next, format!("{seconds:+}"))?;
        Ok(fs::rename(next, &self.0)?)
    }
}

/// Runs the rounds of a race. Each gets a new directory on each mount, and a seed.
fn run_rounds(
    race: &str,
    mounts: &[PathBuf],
    mut run: impl FnMut(&[PathBuf], u64) -> Result<()>,
) -> Result<()> {
    let mut rng = Rng::new(seed::of_this_run()?);
    for round in 0..setting("BRICKYARD_RACE_ROUNDS", 1)? {
        let name = format!("{race}-{round}");
        let dirs: Vec<PathBuf> = mounts.iter().map(|mount| mount.join(&name)).collect();
        fs::create_dir(&dirs[0])?;
        run(&dirs, rng.below(1 << 40)).context(name)?;
    }
    Ok(())
}

/// Something that is done again and again while a race runs.
trait Fault: FnMut(&mut Rng) -> Result<()> {}

impl<T: FnMut(&mut Rng) -> Result<()>> Fault for T {}

fn after_a_while(fault: &mut impl Fault, rng: &mut Rng) -> Result<()> {
    std::thread::sleep(Duration::from_millis(rng.between(200, 1500)));
    fault(rng)
}

/// Runs and judges races of reads and writes.
fn race_data(racer: &str, mounts: &[PathBuf], steps: u64, mut fault: impl Fault) -> Result<()> {
    run_rounds("data", mounts, |dirs, seed| {
        let (logs, mut rng) = (tempfile::tempdir()?, Rng::new(!seed));
        let mut race = Race::start(racer, dirs, logs.path(), Plan { seed, workers: 4, steps })?;
        while !race.is_over()? {
            after_a_while(&mut fault, &mut rng)?;
        }
        judge::check_reads(&race.finish(dirs)?)
    })
}

/// The same for names and attributes.
fn race_names(mounts: &[PathBuf], steps: u64, mut fault: impl Fault) -> Result<()> {
    run_rounds("names", mounts, |dirs, seed| {
        let mut rng = Rng::new(!seed);
        names::run(dirs, Plan { seed, workers: 3, steps }, || after_a_while(&mut fault, &mut rng))
    })
}

/// Runs and judges races of locks and mappings.
fn race_turns(mounts: &[PathBuf], steps: u64, mut fault: impl Fault) -> Result<()> {
    run_rounds("turns", mounts, |dirs, seed| {
        let logs = tempfile::tempdir()?;
        let mut rng = Rng::new(!seed);
        let plan = Plan { seed, workers: 2, steps };
        turns::run(RACER, dirs, logs.path(), plan, || after_a_while(&mut fault, &mut rng))
    })
}

/// Runs and judges races of pipes, `O_PATH` descriptors and working directories.
fn race_holds(mounts: &[PathBuf], steps: u64, mut fault: impl Fault) -> Result<()> {
    run_rounds("holds", mounts, |dirs, seed| {
        let mut rng = Rng::new(!seed);
        holds::run(dirs, Plan { seed, workers: 4, steps }, || after_a_while(&mut fault, &mut rng))
    })
}

fn no_fault(_: &mut Rng) -> Result<()> {
    Ok(())
}

/// Runs a race on two mounts, with a fault that pauses one of them or shifts its clock. The race must raise the
/// given counters, or it has missed the caches that it is meant for.
fn on_two_mounts(
    counters: &[&str],
    race: impl FnOnce(&[PathBuf], &mut dyn Fault) -> Result<()>,
) -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let mounts = [cluster.mountpoint().to_owned(), cluster.add_mount_with(metrics::MOUNT_OPTION)?];
    cluster.allow_logs(&[OUTAGE, EVICTION, LOST_WRITES]);
    let workshop = cluster.workshop().path().to_owned();
    let mut processes = Vec::new();
    for process in [&mut cluster.mount, &mut cluster.mounts[0]] {
        process.stop()?;
        let clock = Clock::of(process, &workshop)?;
        process.start()?;
        processes.push((process, clock));
    }
    race(&mounts, &mut |rng: &mut Rng| {
        let (process, clock) = &processes[rng.below(2) as usize];
        if rng.chance(50) {
            return clock.shift([-3600, -5, 0, 5, 3600][rng.below(5) as usize]);
        }
        process.signal(Signal::STOP)?;
        std::thread::sleep(Duration::from_millis(rng.below(LONGEST_PAUSE_MS)));
        process.signal(Signal::CONT)
    })?;
    for counter in counters {
        let count = metrics::of_mount(cluster.mounts[0].host(), counter)?;
        eprintln!("{counter}: {count}");
        ensure!(count > 0, "the race has not raised {counter}");
    }
    cluster.check(true)?;
    cluster.finish()
}

#[test]
fn reads_are_right_while_mounts_pause_and_clocks_shift() -> Result<()> {
    on_two_mounts(&[], |mounts, fault| {
        race_data(RACER, mounts, 250, &mut *fault)?;
        race_turns(mounts, 80, fault)
    })
}

/// With `BRICKYARD_TEST_DIR`, this checks the judges against a local filesystem.
#[test]
fn reads_are_right_on_an_exclusive_mount() -> Result<()> {
    let dir = TestDir::new()?;
    race_data(RACER, &[dir.path().to_owned()], 300, no_fault)?;
    race_turns(&[dir.path().to_owned()], 40, no_fault)?;
    dir.finish()
}

/// Runs work in a thread that belongs to `nobody`, as do the processes that it starts.
fn as_nobody<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let (uid, gid) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
    let work = move || {
        rustix::thread::set_thread_res_gid(gid, gid, gid)?;
        rustix::thread::set_thread_res_uid(uid, uid, uid)?;
        work()
    };
    wait::together(vec![work])?.pop().context("no result")
}

/// The second mount has left its mount point too. A mount that is in no mount table cannot correct a size.
#[test]
fn reads_are_right_on_mounts_of_an_ordinary_user() -> Result<()> {
    let mut cluster = HostCluster::prepare_with_bricks(Shape { bricks: 2, replicas: 2 })?;
    let (workshop, host) = (Workshop::new()?, cluster.new_host()?);
    let mut machine = unprivileged::machine(&workshop, &host, "666")?;
    // The machine would keep a copy of an earlier mount.
    cluster.start_mount()?;
    fs::set_permissions(cluster.mountpoint(), Permissions::from_mode(0o777))?;
    machine.shell(&format!("cd /mnt; mkdir -p first old/second; chown {NOBODY} first old/second"))?;
    let mut processes = Vec::new();
    for (name, path) in [("first", "/mnt/first"), ("second", "/mnt/old/second")] {
        let (user, servers, token) =
            (unprivileged::become_nobody(), cluster.namespaces(), cluster.token("client", &[])?);
        let options = format!("host={name},cred=/srv/brickyard/{name}.cred,token={token}");
        let mut mount =
            machine.program("setpriv", &format!("{user} brickyard mount {servers}:/ {path} -f -o {options}"));
        mount.start()?;
        processes.push(mount);
    }
    machine.shell("mv /mnt/old /mnt/new")?;
    let root = PathBuf::from(format!("/proc/{}/root", processes[0].pid()?));
    let (mounts, racer) =
        (["mnt/first", "mnt/new/second"].map(|path| root.join(path)), workshop.path().join("racer"));
    fs::copy(RACER, &racer)?;
    as_nobody(|| resize_and_read(&mounts[1], &mounts[0]))?;
    as_nobody(|| race_data(&racer.to_string_lossy(), &mounts, 80, no_fault))?;

    let (path, mut bytes) = (cluster.mountpoint().join("detached"), [0; 100]);
    // A file that another host has just written would be read without the page cache.
    as_nobody(|| Ok(fs::write(mounts[0].join("detached"), "old content")?))?;
    let file = as_nobody(|| Ok(File::open(mounts[0].join("detached"))?))?;
    machine.shell("umount --lazy --no-canonicalize --internal-only /mnt/first /mnt/new/second")?;
    ensure!(file.read_at(&mut bytes, 0)? == 11, "an unchanged file is not whole");
    fs::write(&path, "new")?;
    let read = file.read_at(&mut bytes, 0).map_err(|error| error.raw_os_error());
    ensure!(read == Err(Some(libc::EIO)), "a read with an unchecked size gave {read:?}");
    drop(file);
    processes.iter_mut().try_for_each(|mount| mount.wait_end().map(drop))?;
    cluster.finish()
}

#[test]
fn names_are_right_while_mounts_pause_and_clocks_shift() -> Result<()> {
    on_two_mounts(&["names_lent", "attributes_lent"], |mounts, fault| {
        // A mount that is paused at a removal cannot report in time that it holds the inode.
        race_holds(mounts, 20, no_fault)?;
        race_names(mounts, 20, fault)
    })
}

/// This checks the judges against the local filesystem.
#[test]
fn names_are_right_on_two_bind_mounts() -> Result<()> {
    let workshop = Workshop::new()?;
    let (disk, mounts) = (workshop.dir("disk")?, [workshop.dir("first")?, workshop.dir("second")?]);
    mounts.iter().try_for_each(|mount| rustix::mount::mount_bind(&disk, mount))?;
    race_names(&mounts, 12, no_fault)?;
    race_turns(&mounts, 80, no_fault)?;
    race_holds(&mounts, 12, no_fault)
}
