//! The benchmark program runs on a cluster from end to end.

use std::time::Duration;

use anyhow::{Result, ensure};
use brickyard_tests::Run;
use brickyard_tests::cluster::binary;

const PROGRAM: &str = env!("CARGO_BIN_EXE_brickyard-bench");

/// The group prints a row for each system as it measures, and once more in the comparison.
#[test]
fn the_benchmark_measures_both_sides() -> Result<()> {
    let run = Run::new(PROGRAM).args(["peers", "--quick", "--systems", "brickyard,local", "--only", "names"]);
    let text = run.env("BRICKYARD_BIN", binary()?).limit(Duration::from_secs(300)).ok()?.text();
    for row in ["create 4 KiB, 4 clients", "rmdir, 4 clients"] {
        ensure!(text.matches(row).count() >= 3, "{row} lacks a figure:\n{text}");
    }
    Ok(())
}

/// Each command line passes the janitor, which starts the program again without arguments.
#[test]
fn each_part_explains_its_options() -> Result<()> {
    for part in ["peers", "leases", "growth", "turns", "snapshots", "classes", "scheduler"] {
        let text = Run::new(PROGRAM).args([part, "--help"]).ok()?.text();
        ensure!(text.contains(&format!("Usage: brickyard-bench {part}")), "{text}");
    }
    Ok(())
}
