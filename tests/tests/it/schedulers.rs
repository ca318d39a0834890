//! The comparison with the recorded answers of real schedulers. `tests/schedulers/compare.py` describes it.

use std::time::Duration;

use anyhow::Result;
use brickyard_tests::Run;
use brickyard_tests::cluster::binary;

const COMPARE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/schedulers/compare.py");
const LIMIT: Duration = Duration::from_secs(330);

/// The record names the architecture on which it was made.
#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the record is from x86-64")]
fn the_answers_are_grid_engines_unless_the_manual_lists_them() -> Result<()> {
    let check = Run::new("/usr/bin/python3").args([COMPARE, "check", "grid-engine"]);
    check.env("BRICKYARD_BIN", binary()?).limit(LIMIT).ok().map(drop)
}
