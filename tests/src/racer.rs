//! `brickyard-racer DIRECTORY LOGS NUMBER SEED STEPS`: one worker of [`brickyard_tests::race`].

use std::path::Path;

use anyhow::{Context, Result, bail};
use brickyard_tests::race::worker::Worker;

fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [dir, logs, number, seed, steps] = &args[..] else {
        bail!("usage: brickyard-racer DIRECTORY LOGS NUMBER SEED STEPS")
    };
    let mut worker = Worker::new(number.parse()?, Path::new(dir), Path::new(logs), seed.parse()?)?;
    (0..steps.parse::<u64>()?).try_for_each(|_| worker.step()).with_context(|| format!("worker {number}"))
}
