//! `./dev bench growth`: how `check` and the starts of a brick and a namespace server grow with the files, and how the
//! servers' work grows with the [`hosts`].
//!
//! The cluster for the files has one namespace server and one brick. Each file has one block on the brick, and each directory has
//! 1,000 files.

mod hosts;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use brickyard_tests::{HostCluster, Run, Shape, wait};
use clap::{Args, ValueEnum};

use crate::args::{positive, selected};
use crate::cluster::LIMIT;
use crate::data::{FILES_A_DIRECTORY, fill_directory};
use crate::measure::{memory_mib, seconds_of};

const WRITERS: u64 = 8;
/// A byte here makes a file too large to be stored inline.
const OFFSET: u64 = 4096;

/// Measures `check` and the servers' starts with many files, and the servers' work with many hosts
#[derive(Debug, Args)]
pub struct Options {
    /// The numbers of files at which to measure, in thousands
    #[arg(long, value_delimiter = ',', default_value = "100,1000")]
    thousands: Vec<u64>,
    /// The numbers of hosts at which to measure, up to 190
    #[arg(long, value_delimiter = ',', default_value = "10,100")]
    hosts: Vec<usize>,
    /// How long to measure the idle hosts, in seconds; they write their histories once in 120 s
    #[arg(long, value_name = "N", default_value_t = 120, value_parser = positive())]
    idle_seconds: u64,
    /// Measure only one of the two
    #[arg(long)]
    only: Option<Group>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Group {
    Files,
    Hosts,
}

pub fn run(options: &Options) -> Result<()> {
    selected(options.only.as_slice()).into_iter().try_for_each(|group| match group {
        Group::Files => measure_files(&options.thousands),
        Group::Hosts => hosts::run(&options.hosts, Duration::from_secs(options.idle_seconds)),
    })
}

fn fill(mount: &Path, directories: std::ops::Range<u64>) -> Result<()> {
    let writer = |first: u64| {
        let mut numbers = (directories.start + first..directories.end).step_by(WRITERS as usize);
        move || numbers.try_for_each(|number| fill_directory(mount, number, OFFSET))
    };
    wait::together((0..WRITERS).map(writer).collect())?;
    Run::new("sync").arg("-f").arg(mount).ok().map(drop)
}

fn measure_files(steps: &[u64]) -> Result<()> {
    let mut cluster = HostCluster::prepare_with_bricks(Shape { bricks: 1, replicas: 1 })?;
    println!("    files  server start  brick start    check  server memory  growth in check");
    let mut filled = 0;
    for &thousands in steps {
        cluster.start_mount()?;
        fill(cluster.mountpoint(), filled..thousands)?;
        filled = thousands.max(filled);
        cluster.stop()?;
        // A start ends when the process says that it is ready.
        let server = seconds_of(|| cluster.namespace.start())?;
        let brick = seconds_of(|| cluster.bricks[0].start())?;
        let pid = cluster.namespace.pid()?;
        let before = memory_mib(pid, "VmRSS")?;
        // Resets the peak.
        std::fs::write(format!("/proc/{pid}/clear_refs"), "5")?;
        let check = cluster.admin(&["check"])?.limit(LIMIT).ok()?.took.as_secs_f64();
        let growth = memory_mib(pid, "VmHWM")? - before;
        let files = filled * FILES_A_DIRECTORY;
        println!(
            "{files:9} {server:11.2} s {brick:10.2} s {check:6.1} s {before:10.0} MiB {growth:12.0} MiB"
        );
    }
    cluster.stop()
}
