//! The group `shuffle`: one client reads a data set of small files in random order, as the loader of a training job does.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::{kernel, wait};

use super::bench::{Bench, sync_dir};
use super::content::PAGE_BYTES;
use super::system::CLIENTS;
use crate::measure::output_of;

pub const FILE_BYTES: usize = 20_000;
pub const FILES_PER_DIR: u64 = 200;
/// The threads of the loader. Each reads one file at a time.
pub const WORKERS: usize = 4;
/// A pass opens no further file after this time.
pub const PASS_LIMIT: Duration = Duration::from_secs(30);
/// The seed of the content and of the order.
const SEED: u64 = 1;
const ROOT: &str = "shuffle";

/// Measures the rows of the group. Their costs are per file.
pub fn run(bench: &mut Bench) -> Result<()> {
    let data = DataSet { files: bench.scale.shuffle_files, template: seed::bytes(SEED, 0, FILE_BYTES) };
    bench.without_model_delays(|bench| {
        data.create(bench)?;
        drop_all_caches(bench)
    })?;
    pass(bench, &data, "shuffle-cold")?;

    bench.without_model_delays(drop_all_caches)?;
    let mut warm = Command::new(binary()?);
    warm.arg("warm").arg(bench.path(0, ROOT));
    let (_, step) = bench.time(|| output_of(&mut warm))?;
    bench.record("shuffle-warm", step.elapsed.as_secs_f64(), Some(step.cost.per(data.files as f64)))?;
    pass(bench, &data, "shuffle-after-warm")
}

/// The servers may have the files in memory, both after the writes and after a pass.
fn drop_all_caches(bench: &mut Bench) -> Result<()> {
    // The unmount flushes all writes first. The restarted servers then fill the page cache again.
    bench.drop_caches()?;
    bench.system.drop_server_caches()?;
    bench.drop_caches()
}

/// Reads and verifies files until all are read or [`PASS_LIMIT`] has passed, and records their rate.
fn pass(bench: &mut Bench, data: &DataSet, id: &str) -> Result<()> {
    let root = bench.path(0, ROOT);
    let order = shuffled(data.files);
    let next = AtomicUsize::new(0);
    let worker = || -> Result<u64> {
        let start = Instant::now();
        let mut files = 0;
        while start.elapsed() < PASS_LIMIT
            && let Some(&number) = order.get(next.fetch_add(1, Ordering::Relaxed))
        {
            data.verify(&root, number)?;
            files += 1;
        }
        Ok(files)
    };
    let (counts, step) = bench.time(|| wait::together(vec![worker; WORKERS]))?;
    let files = counts.iter().sum::<u64>() as f64;
    bench.record(id, files / step.elapsed.as_secs_f64(), Some(step.cost.per(files)))
}

/// The numbers below `count`, in an order that is the same for every system.
fn shuffled(count: u64) -> Vec<u64> {
    let mut rng = Rng::new(SEED);
    let mut order: Vec<u64> = (0..count).collect();
    order.sort_by_cached_key(|_| rng.bits());
    order
}

/// Numbered files. Each has the same seeded bytes, except that each page starts with the file's number.
struct DataSet {
    files: u64,
    template: Vec<u8>,
}

impl DataSet {
    /// All clients write at once, each into directories of its own.
    fn create(&self, bench: &Bench) -> Result<()> {
        bench.create_dir(0, ROOT)?;
        let dirs = self.files.div_ceil(FILES_PER_DIR);
        let writers = (0..CLIENTS).map(|client| {
            let root = bench.path(client, ROOT);
            move || (client as u64..dirs).step_by(CLIENTS).try_for_each(|dir| self.create_dir(&root, dir))
        });
        wait::together(writers.collect()).map(drop)
    }

    fn create_dir(&self, root: &Path, dir_number: u64) -> Result<()> {
        let dir = dir_path(root, dir_number);
        fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let first = dir_number * FILES_PER_DIR;
        for number in first..self.files.min(first + FILES_PER_DIR) {
            let path = file_path(root, number);
            kernel::write_and_close(&path, &self.content(number))
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        sync_dir(&dir)
    }

    fn verify(&self, root: &Path, number: u64) -> Result<()> {
        let path = file_path(root, number);
        let content = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        ensure!(content == self.content(number), "{} has wrong content", path.display());
        Ok(())
    }

    fn content(&self, number: u64) -> Vec<u8> {
        let mut content = self.template.clone();
        for page in content.chunks_mut(PAGE_BYTES) {
            page[..8].copy_from_slice(&number.to_le_bytes());
        }
        content
    }
}

fn dir_path(root: &Path, dir_number: u64) -> PathBuf {
    root.join(format!("class{dir_number:04}"))
}

fn file_path(root: &Path, number: u64) -> PathBuf {
    dir_path(root, number / FILES_PER_DIR).join(format!("sample{number:07}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A pass reads each file once, and consecutive files are rarely in one directory.
    #[test]
    fn the_order_is_a_permutation_without_locality() {
        let mut order = shuffled(20_000);
        let neighbours = order.windows(2).filter(|pair| pair[0] / FILES_PER_DIR == pair[1] / FILES_PER_DIR);
        assert!(neighbours.count() < 400);
        order.sort_unstable();
        assert!(order.into_iter().eq(0..20_000));
    }
}
