//! `brickyard-racer data|turns DIRECTORY LOGS NUMBER SEED STEPS`: one worker of [`brickyard_tests::race`].

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use brickyard_tests::race::turns;
use brickyard_tests::race::worker::Worker;

/// Tests that kill a mount expect the workers to fail. The message is one line, so that it does not hide the test's own.
fn main() -> ExitCode {
    let Err(error) = work() else { return ExitCode::SUCCESS };
    let line = format!("racer: {error:#}\n");
    eprint!("{line}");
    ExitCode::FAILURE
}

fn work() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [race, dir, logs, number, seed, steps] = &args[..] else {
        bail!("usage: brickyard-racer data|turns DIRECTORY LOGS NUMBER SEED STEPS")
    };
    let dir = Path::new(dir);
    let logs = Path::new(logs);
    let number: u64 = number.parse()?;
    let seed: u64 = seed.parse()?;
    let steps: u64 = steps.parse()?;
    let result = match race.as_str() {
        "data" => {
            let mut worker = Worker::new(number, dir, logs, seed)?;
            (0..steps).try_for_each(|_| worker.step())
        }
        "turns" => turns::worker::Worker::new(number, dir, logs, seed)?.run(steps),
        other => bail!("unknown race: {other}"),
    };
    result.with_context(|| format!("worker {number}"))
}
