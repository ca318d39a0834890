//! `./dev bench snapshots`: the cost of [`taking`] a snapshot, the [`overhead`] of having some, and [`large`] files.
//!
//! Each group has its own cluster, with four bricks and two replicas. Each host is a network namespace.

mod fio;
mod large;
mod overhead;
mod rollback;
mod taking;
mod versions;

use std::path::{Path, PathBuf};

use anyhow::Result;
use brickyard_tests::cluster::binary;
use brickyard_tests::run::Done;
use brickyard_tests::{HostCluster, Run};
use clap::{Args, ValueEnum};

use crate::args::{positive, selected};
use crate::cluster::{SHAPE, finish};

/// Measures snapshots, work in a volume that has some, `cp` of a large file, and a mirror's run
#[derive(Debug, Args)]
pub struct Options {
    /// Measure only one group
    #[arg(long)]
    only: Option<Group>,
    /// The number of measurements of which each figure is the median
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = positive())]
    rounds: u64,
    /// The numbers of files in the idle volume, in thousands
    #[arg(long, value_delimiter = ',', default_value = "10,1000")]
    thousands: Vec<u64>,
    /// The size of a stream, and of the file with layers
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = positive())]
    stream_mib: u64,
    /// The size of the file that is copied and mirrored
    #[arg(long, value_name = "N", default_value_t = 10_240, value_parser = positive())]
    large_mib: u64,
    /// The replicas in the mirror's target, each of which stores that file in full
    #[arg(long, value_name = "N", default_value_t = SHAPE.replicas)]
    target_replicas: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Group {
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

pub fn run(options: &Options) -> Result<()> {
    println!("four bricks, two replicas; medians of {} rounds", options.rounds);
    for group in selected(options.only.as_slice()) {
        let mut cluster = HostCluster::start(SHAPE)?;
        match group {
            Group::Idle => taking::idle(&cluster, options),
            Group::Pause => taking::pause(&mut cluster, options),
            Group::Writes => overhead::writes(&cluster, options),
            Group::Layers => overhead::layers(&cluster, options),
            Group::Versions => versions::list(&mut cluster, options),
            Group::Clone => large::copy(&cluster, options),
            Group::Mirror => large::mirror(&cluster, options),
            Group::Rollback => rollback::changed_files(&cluster, options),
        }?;
        finish(cluster)?;
    }
    Ok(())
}

fn create_volume(cluster: &HostCluster, name: &str) -> Result<PathBuf> {
    let dir = cluster.mountpoint().join(name);
    std::fs::create_dir(&dir)?;
    Run::new(binary()?).args(["volume", "create"]).arg(&dir).ok().map(|_| dir)
}

fn take_snapshot(volume: &Path, name: &str) -> Result<Done> {
    Run::new(binary()?).args(["snapshot", "create"]).arg(volume).arg(name).ok()
}
