//! The group `stall`: the longest wait of a writer when a disk host with a copy of its file is partitioned.

use std::fs::File;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use brickyard_tests::hosts::Process;
use brickyard_tests::{kernel, wait};

use super::bench::Bench;
use super::content::Stream;

const FILE: &str = "stall/file";
/// The writer overwrites a file of this size repeatedly, so each pass goes to the same disk hosts.
const FILE_MIB: u64 = 32;
/// The writer completes so many passes during the partition.
const PARTITIONED_PASSES: u64 = 3;
const PASS_LIMIT: Duration = Duration::from_secs(300);

/// The state that the writer's thread shares with the main thread.
#[derive(Debug, Default)]
struct Writer {
    passes: AtomicU64,
    stop: AtomicBool,
}

/// Measures the row of the group. The row has no costs, because it measures a timeout.
pub fn run(bench: &mut Bench) -> Result<()> {
    bench.create_dir(0, "stall")?;
    let (path, writer) = (bench.path(0, FILE), Writer::default());
    let longest = std::thread::scope(|scope| {
        let thread = scope.spawn(|| writer.write(&path));
        let partitioned = partition(bench.system.disk_servers(), |count| {
            let goal = writer.passes() + count;
            wait::until_true("the writer's progress", PASS_LIMIT, || {
                ensure!(!thread.is_finished(), "the writer has ended");
                Ok(writer.passes() >= goal)
            })
        });
        writer.stop.store(true, Ordering::Relaxed);
        let longest = thread.join().map_err(|_| anyhow!("the writer panicked"))?.context("the writer")?;
        partitioned.map(|()| longest)
    })?;
    Stream::new(writer.passes() - 1).read_file(&bench.path(1, FILE), FILE_MIB)?;
    bench.record("stall", longest.as_secs_f64(), None)
}

/// Partitions the disk host that receives the most data, and reconnects it once the writer has recovered.
fn partition(servers: &[Process], wait_for_passes: impl Fn(u64) -> Result<()>) -> Result<()> {
    let received = || servers.iter().map(Process::received_bytes).collect::<Result<Vec<u64>>>();
    let before = received()?;
    wait_for_passes(2)?;
    let increases = received()?.into_iter().zip(before).map(|(now, then)| now.saturating_sub(then));
    let (_, busiest) = increases.zip(servers).max_by_key(|(bytes, _)| *bytes).context("no disk host")?;
    busiest.host().cut()?;
    let recovered = wait_for_passes(PARTITIONED_PASSES);
    busiest.host().heal()?;
    recovered
}

impl Writer {
    fn passes(&self) -> u64 {
        self.passes.load(Ordering::Relaxed)
    }

    /// Writes whole passes, each with new content. Returns the longest time for one MiB and its `fdatasync`.
    fn write(&self, path: &Path) -> Result<Duration> {
        // The programs that partition and reconnect the host must not inherit the file: their close would stall too.
        kernel::own_files()?;
        let file = File::create(path)?;
        let mut longest = Duration::ZERO;
        while !self.stop.load(Ordering::Relaxed) {
            let mut stream = Stream::new(self.passes());
            for index in 0..FILE_MIB {
                let start = Instant::now();
                stream.write(&file, index)?;
                file.sync_data()?;
                longest = longest.max(start.elapsed());
            }
            self.passes.fetch_add(1, Ordering::Relaxed);
        }
        Ok(longest)
    }
}
