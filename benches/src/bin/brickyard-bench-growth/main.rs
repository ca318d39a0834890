//! `./dev bench growth`: how `check` and the starts of a brick and a namespace server grow with the files, and how the
//! servers' work grows with the [`hosts`].
//!
//! The cluster for the files has one namespace server and one brick. Each file has one block on the brick, and each directory has
//! 1,000 files.

mod hosts;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use brickyard_tests::hosts::Process;
use brickyard_tests::{HostCluster, Run, Shape};
use clap::{Parser, ValueEnum};

const FILES_A_DIRECTORY: u64 = 1000;
const WRITERS: u64 = 8;
/// A byte here makes a file too large to be stored inline.
const OFFSET: u64 = 4096;

#[derive(Debug, Parser)]
struct Options {
    /// The numbers of files at which to measure, in thousands
    #[arg(long, value_delimiter = ',', default_value = "100,1000")]
    thousands: Vec<u64>,
    /// The numbers of hosts at which to measure, up to 190
    #[arg(long, value_delimiter = ',', default_value = "10,100")]
    hosts: Vec<usize>,
    /// How long to measure the idle hosts, in seconds; they write their histories once in 120 s
    #[arg(long, value_name = "N", default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..))]
    idle_seconds: u64,
    /// Measure only one of the two
    #[arg(long)]
    only: Option<Part>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    Files,
    Hosts,
}

fn fill(mount: &Path, directories: std::ops::Range<u64>) -> Result<()> {
    let write = |first: u64| -> Result<()> {
        for number in (directories.start + first..directories.end).step_by(WRITERS as usize) {
            let dir = mount.join(number.to_string());
            std::fs::create_dir(&dir)?;
            for file in 0..FILES_A_DIRECTORY {
                File::create(dir.join(format!("file-{file}")))?.write_all_at(b"x", OFFSET)?;
            }
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS).map(|first| scope.spawn(move || write(first))).collect();
        writers.into_iter().try_for_each(|writer| writer.join().ok().context("a writer panicked")?)
    })?;
    Run::new("sync").arg("-f").arg(mount).ok().map(drop)
}

/// The seconds from the start of a process until it says that it is ready.
fn start(process: &mut Process) -> Result<f64> {
    let begun = Instant::now();
    process.start()?;
    Ok(begun.elapsed().as_secs_f64())
}

/// A line of `/proc/PID/status`, in MiB.
fn memory(process: &Process, field: &str) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid()?))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field)).context("no such field")?;
    Ok(line.trim_end_matches("kB").trim().parse::<f64>()? / 1024.0)
}

fn main() -> Result<()> {
    let options = Options::parse();
    if options.only != Some(Part::Hosts) {
        measure_files(&options.thousands)?;
    }
    if options.only != Some(Part::Files) {
        hosts::run(&options.hosts, Duration::from_secs(options.idle_seconds))?;
    }
    Ok(())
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
        let (server, brick) = (start(&mut cluster.namespace)?, start(&mut cluster.bricks[0])?);
        let before = memory(&cluster.namespace, "VmRSS:")?;
        // Resets the peak.
        std::fs::write(format!("/proc/{}/clear_refs", cluster.namespace.pid()?), "5")?;
        let check = cluster.admin(&["check"])?.limit(Duration::from_secs(3600)).ok()?.took.as_secs_f64();
        let growth = memory(&cluster.namespace, "VmHWM:")? - before;
        let files = filled * FILES_A_DIRECTORY;
        println!(
            "{files:9} {server:11.2} s {brick:10.2} s {check:6.1} s {before:10.0} MiB {growth:12.0} MiB"
        );
    }
    cluster.stop()
}
