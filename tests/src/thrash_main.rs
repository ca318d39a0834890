//! `brickyard-thrash`: see [`brickyard_tests::thrash`]. Needs root.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use brickyard_tests::hardware::Hardware;
use brickyard_tests::{janitor, seed, thrash};
use clap::Parser;

/// Runs real programs on a cluster of six bricks, injects faults, and verifies all data
#[derive(Debug, Parser)]
#[command(name = "brickyard-thrash")]
struct Options {
    /// How long faults are injected
    #[arg(long, value_name = "N", default_value_t = 10.0)]
    minutes: f64,
    /// The seed of all random choices [default: BRICKYARD_SEED, or the clock]
    #[arg(long, value_name = "S")]
    seed: Option<u64>,
    /// The number of copies
    #[arg(long, value_name = "N", default_value_t = 2)]
    replicas: u32,
    /// Leave out a kind of fault, or "classes". It may be repeated
    #[arg(long, value_name = "FAULT")]
    without: Vec<String>,
    #[command(flatten)]
    hardware: Hardware,
}

fn main() -> ExitCode {
    janitor::main("brickyard-thrash", run)
}

fn run() -> Result<()> {
    let Options { minutes, seed, replicas, without, hardware } = Options::parse();
    let duration = Duration::try_from_secs_f64(minutes * 60.0).context("--minutes")?;
    let seed = seed.map_or_else(seed::of_this_run, Ok)?;
    let report = thrash::run_on(hardware, duration, seed, replicas, &without)?;
    println!("thrash: nothing was lost or wrong in {minutes} minutes; seed {seed}");
    for (kind, count) in &report.faults {
        println!("  {count:>5} x {kind}");
    }
    for (program, rounds) in &report.rounds {
        println!("  {rounds:>5} rounds of {program}");
    }
    println!("  {:>5} rounds ended by a full disk", report.out_of_space);
    println!("  {:>5} fsynced files compared at the end", report.promises_kept);
    let [before, after] = report.coded_during_faults;
    println!(
        "  {:>5} of them erasure-coded ({before} before the faults, {after} after them)",
        report.promises_coded
    );
    println!("  {:>5} chains of fragments rebuilt", report.chains_rebuilt);
    println!("  {:>5} snapshots taken", report.snapshots_taken);
    println!("  longest wait for all copies after a fault: {:.1} s", report.longest_heal.as_secs_f64());
    Ok(())
}
