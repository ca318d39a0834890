//! The group `locks`: programs on one client that take many locks, which no other client wants.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::fs::{FlockOperation, flock};

use super::bench::Bench;
use crate::measure::output_of;

/// The variable that names the program of `benches/mypy.txt`.
const MYPY_VARIABLE: &str = "BRICKYARD_MYPY";
/// mypy stores what it learns about these modules in its cache.
const MODULE: &str = "import argparse, asyncio, email.message, json, logging, sqlite3, unittest\n";
/// Reads one row for so many seconds, with 16 databases open. It prints the reads of a second.
const SELECT: &str = "
import sqlite3, sys, time
bases = [sqlite3.connect(f'{number}.db', isolation_level=None) for number in range(16)]
for base in bases:
    base.executescript('pragma journal_mode=wal; create table t(x); insert into t values(7)')
start, count = time.monotonic(), 0
while time.monotonic() - start < float(sys.argv[1]):
    assert bases[0].execute('select x from t').fetchall() == [(7,)]
    count += 1
print(count / (time.monotonic() - start))
";

/// Measures the rows of the group.
pub fn run(bench: &mut Bench) -> Result<()> {
    let dir = bench.create_dir(0, "locks")?;
    let duration = Duration::from_secs(bench.scale.random_s) / 2;
    let file = File::create_new(dir.join("lock"))?;
    let (count, step) = bench.time(|| repeat_flock(&file, duration))?;
    bench.record("flock", count / step.elapsed.as_secs_f64(), Some(step.cost.per(count)))?;

    let mut python = Command::new("/usr/bin/python3");
    python.args(["-I", "-c", SELECT]).arg(duration.as_secs_f64().to_string()).current_dir(&dir);
    bench.record("wal-select", output_of(&mut python)?.trim().parse()?, None)?;

    fs::write(dir.join("module.py"), MODULE)?;
    // This brings mypy's own files into the page cache.
    check_types(&dir, "/dev/null")?;
    for id in ["mypy-first", "mypy-again"] {
        let ((), step) = bench.time(|| check_types(&dir, ".mypy_cache"))?;
        bench.record(id, step.elapsed.as_secs_f64(), Some(step.cost))?;
    }
    Ok(())
}

/// Returns how often it has taken and released the lock.
fn repeat_flock(file: &File, duration: Duration) -> Result<f64> {
    let start = Instant::now();
    let mut count = 0.0;
    while start.elapsed() < duration {
        flock(file, FlockOperation::LockExclusive)?;
        flock(file, FlockOperation::Unlock)?;
        count += 1.0;
    }
    Ok(count)
}

fn check_types(dir: &Path, cache: &str) -> Result<()> {
    let mypy = std::env::var_os(MYPY_VARIABLE)
        .with_context(|| format!("{MYPY_VARIABLE} must name the program mypy: use ./dev bench"))?;
    let output = output_of(Command::new(mypy).args(["--cache-dir", cache, "module.py"]).current_dir(dir))?;
    ensure!(output.starts_with("Success"), "mypy finds errors:\n{output}");
    Ok(())
}
