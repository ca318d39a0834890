//! The group `listing`: the latency of `ls -l` and of a create, on an idle cluster and under the [load](super::load).

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::bench::{Bench, sample, sync_dir};
use super::content::{self, PAGE_BYTES};
use super::load::Load;
use super::system::CLIENTS;
use crate::measure::{median_ms, output_of};

/// The files in the listed directory.
pub const FILES: u64 = 200;
const IDLE_RUNS: usize = 21;
/// The pause between samples under load.
const PAUSE: Duration = Duration::from_millis(100);

/// Measures the rows of the group. The latencies under load have no costs, because the load dominates all counters.
pub fn run(bench: &mut Bench) -> Result<()> {
    fill(&bench.create_dir(1, "listing")?)?;
    bench.drop_caches()?;

    let listed = bench.path(0, "listing");
    let (idle, step) = bench.time(|| (0..IDLE_RUNS).map(|_| list(&listed)).collect::<Result<Vec<_>>>())?;
    bench.record("list-idle", median_ms(&idle), Some(step.cost.per(IDLE_RUNS as f64)))?;
    under_load(bench, &listed)
}

/// Creates the files of a listed directory.
pub fn fill(dir: &Path) -> Result<()> {
    (0..FILES).try_for_each(|number| content::write_small(&dir.join(format!("file{number}")), number))?;
    sync_dir(dir)
}

fn under_load(bench: &mut Bench, listed: &Path) -> Result<()> {
    let load = Load::prepare(bench, "load", CLIENTS)?;
    bench.drop_caches()?;
    let dir = bench.create_dir(0, "created")?;
    let duration = Duration::from_secs(bench.scale.load_s);
    let ((listings, creates, bytes), step) = load.during(|| {
        bench.time(|| {
            let bytes_before = load.moved_bytes();
            let listings = sample(duration, PAUSE, |_| list(listed))?;
            let creates = sample(duration, PAUSE, |number| create(&dir, number))?;
            Ok((listings, creates, load.moved_bytes() - bytes_before))
        })
    })?;
    for number in 0..creates.len() as u64 {
        content::read_small(&bench.path(1, &format!("created/file{number}")), number)?;
    }
    let (closed, synced): (Vec<_>, Vec<_>) = creates.into_iter().unzip();
    bench.record("list-loaded", median_ms(&listings), None)?;
    bench.record("create-sync-loaded", median_ms(&synced), None)?;
    bench.record("create-loaded", median_ms(&closed), None)?;
    bench.record_throughput("load", bytes, step)
}

/// Times one `ls -l`, and verifies the number and the sizes of the files.
fn list(dir: &Path) -> Result<Duration> {
    let start = Instant::now();
    let listing = output_of(Command::new("ls").arg("-l").arg(dir))?;
    let elapsed = start.elapsed();
    let size = PAGE_BYTES.to_string();
    let files = listing.lines().filter(|line| line.split_whitespace().nth(4) == Some(&size)).count();
    ensure!(files as u64 == FILES, "ls -l shows {files} files of the right size instead of {FILES}");
    Ok(elapsed)
}

/// Creates a small file and syncs its directory. Returns the time until the close, and the time until the end of the sync.
fn create(dir: &Path, number: u64) -> Result<(Duration, Duration)> {
    let start = Instant::now();
    content::write_small(&dir.join(format!("file{number}")), number)?;
    let closed = start.elapsed();
    sync_dir(dir)?;
    Ok((closed, start.elapsed()))
}
