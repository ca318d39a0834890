//! The services that all workloads use: cold caches, timing, and the recording of figures.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::hardware::{Hardware, Impairment, Speed};

use super::counters::{Cost, MachineCounters};
use super::report;
use super::results::{Figure, Figures};
use super::rows;
use super::scale::Scale;
use super::system::{CLIENTS, System};
use crate::measure::drop_caches;

/// [`sample`] continues past its duration until it has so many samples.
const MIN_SAMPLES: usize = 3;

/// The duration and the cost of a timed step.
#[derive(Debug, Clone, Copy)]
pub struct Step {
    pub elapsed: Duration,
    pub cost: Cost,
}

/// One group of workloads on one system.
pub struct Bench<'a> {
    pub system: &'a mut dyn System,
    pub scale: Scale,
    hardware: Hardware,
    mountpoints: Vec<PathBuf>,
    figures: Figures,
}

impl<'a> Bench<'a> {
    /// A bench without figures.
    pub fn new(system: &'a mut dyn System, scale: Scale, hardware: Hardware) -> Bench<'a> {
        Bench { mountpoints: system.mountpoints(), system, scale, hardware, figures: Figures::new() }
    }

    /// The path of `name` on a client's mount. Client numbers wrap around, so `client + 1` is always another client.
    pub fn path(&self, client: usize, name: &str) -> PathBuf {
        self.mountpoints[client % self.mountpoints.len()].join(name)
    }

    /// Creates a directory through a client's mount.
    pub fn create_dir(&self, client: usize, name: &str) -> Result<PathBuf> {
        let dir = self.path(client, name);
        fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        sync_dir(&self.path(client, ""))?;
        Ok(dir)
    }

    /// Mounts the clients again, and drops the page cache of the whole machine.
    pub fn drop_caches(&mut self) -> Result<()> {
        self.system.unmount()?;
        drop_caches()?;
        self.system.mount()?;
        // A mount may be visible before it has connected to its servers. The first request waits for that.
        for mountpoint in &self.mountpoints {
            fs::metadata(mountpoint).with_context(|| format!("cannot stat {}", mountpoint.display()))?;
        }
        Ok(())
    }

    /// Runs a preparation while the model disks and the model links add no delay.
    pub fn without_model_delays(&mut self, work: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let impairment = self.hardware.impairment();
        self.system.set_models(Speed::UNLIMITED, impairment.map(|_| Impairment::default()))?;
        work(self)?;
        self.system.set_models(Speed::HARD_DISK, impairment)
    }

    /// Times `work` and counts its cost. The dirty pages of earlier steps are written first.
    pub fn time<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<(T, Step)> {
        let data_dir = self.mountpoints[0].parent().context("the mount point has no parent")?;
        rustix::fs::syncfs(File::open(data_dir)?)?;
        // Reading the RPC counters starts processes, so it stays outside the machine's counters.
        let rpcs_before = self.system.rpc_counts(0..CLIENTS)?;
        let before = MachineCounters::read(data_dir)?;
        let start = Instant::now();
        let output = work()?;
        let elapsed = start.elapsed();
        let mut cost = MachineCounters::read(data_dir)?.since(before);
        if let Some((now, then)) = self.system.rpc_counts(0..CLIENTS)?.zip(rpcs_before) {
            cost.namespace_rpcs = Some(now.namespace.saturating_sub(then.namespace) as f64);
            cost.brick_rpcs = Some(now.brick.saturating_sub(then.brick) as f64);
        }
        Ok((output, Step { elapsed, cost }))
    }

    /// Prints and keeps the figure of a row. The cost is that of one operation, or of one GB.
    pub fn record(&mut self, id: &str, value: f64, cost: Option<Cost>) -> Result<()> {
        ensure!(value.is_finite() && value > 0.0, "row {id} measured {value}");
        let figure = Figure { value, spread: None, cost };
        println!("{}", report::progress_line(rows::find(id)?, &figure));
        self.figures.insert(id.to_owned(), figure);
        Ok(())
    }

    /// Records the throughput of a step that moved `bytes`.
    pub fn record_throughput(&mut self, id: &str, bytes: u64, step: Step) -> Result<()> {
        let bytes = bytes as f64;
        self.record(id, bytes / 1e6 / step.elapsed.as_secs_f64(), Some(step.cost.per(bytes / 1e9)))
    }

    /// The recorded figures.
    pub fn into_figures(self) -> Figures {
        self.figures
    }
}

/// Makes the entries of a directory durable.
pub fn sync_dir(dir: &Path) -> Result<()> {
    File::open(dir).and_then(|dir| dir.sync_all()).with_context(|| format!("cannot sync {}", dir.display()))
}

/// Fails unless a directory has `expected` entries.
pub fn check_entry_count(dir: &Path, expected: u64) -> Result<()> {
    let count = fs::read_dir(dir)
        .and_then(|mut entries| entries.try_fold(0, |count, entry| entry.map(|_| count + 1)))
        .with_context(|| format!("cannot list {}", dir.display()))?;
    ensure!(count == expected, "{} has {count} entries instead of {expected}", dir.display());
    Ok(())
}

/// Calls `take` with the numbers from 0 for the given duration. The pause after each call keeps a fast system from adding
/// more load than a slow one.
pub fn sample<T>(
    duration: Duration,
    pause: Duration,
    mut take: impl FnMut(u64) -> Result<T>,
) -> Result<Vec<T>> {
    let start = Instant::now();
    let mut samples = Vec::new();
    while samples.len() < MIN_SAMPLES || start.elapsed() < duration {
        samples.push(take(samples.len() as u64)?);
        std::thread::sleep(pause);
    }
    Ok(samples)
}
