//! The group `quiet`: the latencies of a user who does little on one mount, while the [load](super::load) runs on the others.
//!
//! One thread lists a directory and calls `stat` for each name. Another creates files in the parent of that directory.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};

use super::bench::{Bench, sample, sync_dir};
use super::content::{self, PAGE_BYTES};
use super::listing::{self, FILES};
use super::load::Load;
use super::system::CLIENTS;
use crate::measure::median_ms;

/// The user's mount. The load runs on all mounts before it.
const QUIET_CLIENT: usize = CLIENTS - 1;
/// The pause of each thread between two samples.
const PAUSE: Duration = Duration::from_millis(200);

/// The samples of one step.
struct Samples {
    listings: Vec<Duration>,
    creates: Vec<Duration>,
    /// All RPCs of the user's mount, including those for the creates and for its session.
    rpcs: Option<u64>,
}

/// Measures the rows of the group.
pub fn run(bench: &mut Bench) -> Result<()> {
    let parent = bench.create_dir(0, "quiet")?;
    listing::fill(&bench.create_dir(0, "quiet/listed")?)?;
    sync_dir(&parent)?;
    let load = Load::prepare(bench, "quiet-load", QUIET_CLIENT)?;
    bench.drop_caches()?;

    // The first listing of a new mount is no sample.
    list(&bench.path(QUIET_CLIENT, "quiet/listed"))?;
    let idle = measure(bench, "idle", Duration::from_secs(bench.scale.load_s) / 2)?;
    record(bench, "idle", &idle)?;

    let loaded = load.during(|| measure(bench, "loaded", Duration::from_secs(bench.scale.load_s)))?;
    record(bench, "loaded", &loaded)?;
    bench.record("quiet-create-loaded", median_ms(&loaded.creates), None)
}

/// Runs both threads. The names of the created files begin with `step`.
fn measure(bench: &Bench, step: &str, duration: Duration) -> Result<Samples> {
    let parent = bench.path(QUIET_CLIENT, "quiet");
    let listed = parent.join("listed");
    let stop = AtomicBool::new(false);
    let rpcs = || bench.system.rpc_counts(QUIET_CLIENT..CLIENTS);
    let before = rpcs()?;
    let (listings, creates) = std::thread::scope(|scope| {
        let creator = scope.spawn(|| create_until(&stop, &parent, step));
        let listings = sample(duration, PAUSE, |_| list(&listed));
        stop.store(true, Ordering::Relaxed);
        (listings, creator.join())
    });
    let creates = creates.map_err(|_| anyhow!("the creating thread panicked"))??;
    let rpcs = rpcs()?.zip(before).map(|(now, then)| now.total().saturating_sub(then.total()));
    Ok(Samples { listings: listings?, creates, rpcs })
}

/// Verifies the created files through another mount, and records the rows of the listing.
fn record(bench: &mut Bench, step: &str, samples: &Samples) -> Result<()> {
    sync_dir(&bench.path(QUIET_CLIENT, "quiet"))?;
    for number in 0..samples.creates.len() as u64 {
        content::read_small(&bench.path(0, &format!("quiet/{step}{number}")), number)?;
    }
    bench.record(&format!("quiet-list-{step}"), median_ms(&samples.listings), None)?;
    let Some(rpcs) = samples.rpcs else { return Ok(()) };
    bench.record(&format!("quiet-rpcs-{step}"), rpcs as f64 / samples.listings.len() as f64, None)
}

/// Times one listing. It reads all names first, and then calls `stat` with each whole path.
fn list(dir: &Path) -> Result<Duration> {
    let start = Instant::now();
    let entries = fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))?;
    let paths = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    for path in &paths {
        let metadata = fs::metadata(path).with_context(|| format!("cannot stat {}", path.display()))?;
        ensure!(metadata.len() == PAGE_BYTES as u64, "{} has the wrong size", path.display());
    }
    let elapsed = start.elapsed();
    ensure!(paths.len() as u64 == FILES, "the listing has {} names instead of {FILES}", paths.len());
    Ok(elapsed)
}

/// Creates at least one small file, and times each until its close.
fn create_until(stop: &AtomicBool, dir: &Path, prefix: &str) -> Result<Vec<Duration>> {
    let mut samples = Vec::new();
    while samples.is_empty() || !stop.load(Ordering::Relaxed) {
        let number = samples.len() as u64;
        let start = Instant::now();
        content::write_small(&dir.join(format!("{prefix}{number}")), number)?;
        samples.push(start.elapsed());
        std::thread::sleep(PAUSE);
    }
    Ok(samples)
}
