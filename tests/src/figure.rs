//! Times and sizes that a test observes on its way.
//!
//! A test checks behaviour under a generous deadline, so that it passes on a busy machine. The measured value is a
//! benchmark result: `./dev bench waits` runs these tests one at a time and collects the values in the file that
//! `BRICKYARD_FIGURES` names.

use std::fs::File;
use std::io::Write;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

/// Longer than any timeout after which the product recovers by itself, and shorter than the 60 s after which a
/// mount fails an operation.
pub const DEADLINE: Duration = Duration::from_secs(45);

/// Records how long something took.
///
/// # Errors
/// It took longer than [`DEADLINE`].
pub fn timed(what: &str, took: Duration) -> Result<()> {
    record(what, took.as_secs_f64() * 1e3, "ms")?;
    ensure!(took < DEADLINE, "{what}: {took:?}, and the deadline is {DEADLINE:?}");
    Ok(())
}

/// Records a value without judging it.
pub fn record(what: &str, value: f64, unit: &str) -> Result<()> {
    eprintln!("{what}: {value:.1} {unit}");
    let Some(path) = std::env::var_os("BRICKYARD_FIGURES") else { return Ok(()) };
    let test = std::thread::current().name().unwrap_or("?").to_owned();
    let mut file = File::options().create(true).append(true).open(&path).context("BRICKYARD_FIGURES")?;
    Ok(file.write_all(format!("{test}\t{what}\t{value:.1}\t{unit}\n").as_bytes())?)
}
