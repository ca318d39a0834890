//! `./dev bench snapshots`: the cost of [`taking`] a snapshot, the [`overhead`] of having some, and [`large`] files.
//!
//! Each part has its own cluster, with four bricks and two replicas. Each host is a network namespace.

mod large;
mod overhead;
mod rollback;
mod taking;
mod versions;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use brickyard_tests::cluster::binary;
use brickyard_tests::run::Done;
use brickyard_tests::{HostCluster, Run, Shape, janitor, seed};
use clap::{Parser, ValueEnum};

const MIB: usize = 1 << 20;
const SHAPE: Shape = Shape { bricks: 4, replicas: 2 };
const LIMIT: Duration = Duration::from_secs(3600);

#[derive(Debug, Parser)]
struct Options {
    /// Measure only one part
    #[arg(long)]
    only: Option<Part>,
    /// The number of measurements of which each figure is the median
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
    /// The numbers of files in the idle volume, in thousands
    #[arg(long, value_delimiter = ',', default_value = "10,1000")]
    thousands: Vec<u64>,
    /// The size of a stream, and of the file with layers
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u64).range(1..))]
    stream_mib: u64,
    /// The size of the file that is copied and mirrored
    #[arg(long, value_name = "N", default_value_t = 10_240, value_parser = clap::value_parser!(u64).range(1..))]
    large_mib: u64,
    /// The replicas in the mirror's target, each of which stores that file in full
    #[arg(long, value_name = "N", default_value_t = SHAPE.replicas)]
    target_replicas: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// A snapshot of an idle volume
    Idle,
    /// The pause of four mounts that stream
    Pause,
    /// Streams and `tar x` in a volume with 50 snapshots
    Writes,
    /// Random reads through 16 layers
    Layers,
    /// The versions of a file among 256 snapshots
    Versions,
    /// `cp` of a large file
    Clone,
    /// A mirror's run after 1 MiB has changed
    Mirror,
    /// A rollback of 100 changed files in a tree of 100,000
    Rollback,
}

fn main() -> ExitCode {
    janitor::main("brickyard-bench-snapshots", run)
}

fn run() -> Result<()> {
    let options = Options::parse();
    println!("four bricks, two replicas; medians of {} rounds", options.rounds);
    for part in Part::value_variants().iter().filter(|part| options.only.is_none_or(|only| only == **part)) {
        let mut cluster = HostCluster::start(SHAPE)?;
        match part {
            Part::Idle => taking::idle(&cluster, &options),
            Part::Pause => taking::pause(&mut cluster, &options),
            Part::Writes => overhead::writes(&cluster, &options),
            Part::Layers => overhead::layers(&cluster, &options),
            Part::Versions => versions::list(&mut cluster, &options),
            Part::Clone => large::copy(&cluster, &options),
            Part::Mirror => large::mirror(&cluster, &options),
            Part::Rollback => rollback::changed_files(&cluster, &options),
        }?;
        finish(cluster)?;
    }
    Ok(())
}

fn finish(mut cluster: HostCluster) -> Result<()> {
    // A saturated disk causes warnings about slow calls.
    cluster.allow_log("WARN");
    cluster.finish()
}

fn create_volume(cluster: &HostCluster, name: &str) -> Result<PathBuf> {
    let dir = cluster.mountpoint().join(name);
    std::fs::create_dir(&dir)?;
    Run::new(binary()?).args(["volume", "create"]).arg(&dir).ok().map(|_| dir)
}

fn take_snapshot(volume: &Path, name: &str) -> Result<Done> {
    Run::new(binary()?).args(["snapshot", "create"]).arg(volume).arg(name).ok()
}

/// Writes a file, or overwrites it in place, and syncs it.
fn write_file(path: &Path, mib: u64) -> Result<File> {
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    let block = seed::bytes(1, 0, MIB);
    (0..mib).try_for_each(|number| file.write_all_at(&block, number * MIB as u64))?;
    file.sync_all()?;
    Ok(file)
}
