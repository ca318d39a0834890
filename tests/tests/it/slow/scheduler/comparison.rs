//! The comparison with the recorded answers of real schedulers. `tests/schedulers/compare.py` describes it.

use std::time::Duration;

use anyhow::Result;
use brickyard_tests::Run;
use brickyard_tests::cluster::binary;

const COMPARE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/schedulers/compare.py");
const LIMIT: Duration = Duration::from_secs(330);

pub fn check(arguments: &[&str]) -> Result<()> {
    let check = Run::new("/usr/bin/python3").args([COMPARE, "check"]).args(arguments);
    check.env("BRICKYARD_BIN", binary()?).limit(LIMIT).ok().map(drop)
}

/// The record names the architecture on which it was made.
#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the record is from x86-64")]
fn the_answers_are_grid_engines_unless_the_manual_lists_them() -> Result<()> {
    check(&["grid-engine"])
}

/// The topic `tools` replays the calls of Nextflow, Open OnDemand and others.
#[test]
fn the_answers_are_slurms_unless_the_manual_lists_them() -> Result<()> {
    check(&["slurm", "--except", "limit"])
}

/// GPUs, steps, constraints and binding. Most rows with GPUs wait for each other, so the table has two tests.
#[test]
fn the_answers_are_slurms_for_gpus_and_steps() -> Result<()> {
    check(&["slurm/gpus", "--except", "qos", "--except", "reservation"])
}

#[test]
fn the_answers_are_slurms_for_qos_and_reservations() -> Result<()> {
    check(&["slurm/gpus", "qos", "reservation"])
}

/// The inputs that `tests/schedulers/draw.py` draws, on each shape of a cluster.
#[test]
fn drawn_inputs_agree_with_slurm_on_small_hosts() -> Result<()> {
    check(&["slurm/drawn-small"])
}

#[test]
fn drawn_inputs_agree_with_slurm_on_hosts_with_gpus() -> Result<()> {
    check(&["slurm/drawn-gpus"])
}

#[test]
fn drawn_inputs_agree_with_slurm_on_mixed_hosts() -> Result<()> {
    check(&["slurm/drawn-mixed"])
}
