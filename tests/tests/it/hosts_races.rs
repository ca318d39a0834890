//! Every byte that a read returns was written there or lies in a hole, and no read misses a write that had returned.
//!
//! Several processes on each mount use the same few files at once: see [`brickyard_tests::race`].

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use brickyard_tests::cluster::Workshop;
use brickyard_tests::hosts::Process;
use brickyard_tests::race::{Plan, Race, judge};
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::test_dir::setting;
use brickyard_tests::{HostCluster, Run, Shape, TestDir};
use rustix::process::Signal;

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

/// Runs and judges the rounds of a test. `disturb` is called again and again while the workers run.
fn run_rounds(mounts: &[PathBuf], steps: u64, mut disturb: impl FnMut(&mut Rng) -> Result<()>) -> Result<()> {
    let (mut rng, workshop) = (Rng::new(seed::of_this_run()?), Workshop::new()?);
    for round in 0..setting("BRICKYARD_RACE_ROUNDS", 1)? {
        let name = format!("round-{round}");
        let dirs: Vec<PathBuf> = mounts.iter().map(|mount| mount.join(&name)).collect();
        fs::create_dir(&dirs[0])?;
        let plan = Plan { seed: rng.below(1 << 40), workers: 4, steps };
        let (mut race, mut faults) =
            (Race::start(RACER, &dirs, &workshop.dir(&name)?, plan)?, Rng::new(rng.bits()));
        while !race.is_over()? {
            std::thread::sleep(Duration::from_millis(faults.between(200, 1500)));
            disturb(&mut faults)?;
        }
        judge::check_reads(&race.finish(&dirs)?).context(name)?;
    }
    Ok(())
}

#[test]
fn reads_are_right_while_mounts_pause_and_clocks_shift() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let mounts = [cluster.mountpoint().to_owned(), cluster.add_mount()?];
    cluster.allow_log("WARN");
    let workshop = cluster.workshop().path().to_owned();
    let mut processes = Vec::new();
    for process in [&mut cluster.mount, &mut cluster.mounts[0]] {
        process.stop()?;
        let clock = Clock::of(process, &workshop)?;
        process.start()?;
        processes.push((process, clock));
    }
    run_rounds(&mounts, 250, |rng| {
        let (process, clock) = &processes[rng.below(2) as usize];
        if rng.chance(50) {
            return clock.shift([-3600, -5, 0, 5, 3600][rng.below(5) as usize]);
        }
        process.signal(Signal::STOP)?;
        std::thread::sleep(Duration::from_millis(rng.below(LONGEST_PAUSE_MS)));
        process.signal(Signal::CONT)
    })?;
    cluster.check(true)?;
    cluster.finish()
}

/// With `BRICKYARD_TEST_DIR`, this checks the judge against a local filesystem.
#[test]
fn reads_are_right_on_an_exclusive_mount() -> Result<()> {
    let dir = TestDir::new()?;
    run_rounds(&[dir.path().to_owned()], 300, |_| Ok(()))?;
    dir.finish()
}
