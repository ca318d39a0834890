//! Rounds, medians, rates, cold caches and the memory of a process.
//!
//! Invariants:
//! 1. The two sides of a comparison take turns, so a slow minute of the host slows both (`tests::sides_take_turns`).

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

/// The middle figure, or the mean of the two in the middle. It is not a number if there are no figures.
pub fn median(figures: &[f64]) -> f64 {
    let mut sorted = figures.to_vec();
    sorted.sort_by(f64::total_cmp);
    match sorted.len() {
        0 => f64::NAN,
        n if n % 2 == 1 => sorted[n / 2],
        n => f64::midpoint(sorted[n / 2 - 1], sorted[n / 2]),
    }
}

/// A duration in milliseconds.
pub fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// The median of durations, in milliseconds.
pub fn median_ms(times: &[Duration]) -> f64 {
    median(&times.iter().copied().map(ms).collect::<Vec<_>>())
}

/// The median of so many rounds. `measure` gets the number of the round.
pub fn median_of(rounds: u64, measure: impl FnMut(u64) -> Result<f64>) -> Result<f64> {
    let figures: Vec<f64> = (0..rounds).map(measure).collect::<Result<_>>()?;
    Ok(median(&figures))
}

/// Measures two sides in turns, and returns the median of each. `measure` gets a side and the number of the round.
pub fn in_turns<T>(
    rounds: u64,
    sides: &[T; 2],
    mut measure: impl FnMut(&T, u64) -> Result<f64>,
) -> Result<[f64; 2]> {
    let mut figures = [Vec::new(), Vec::new()];
    for round in 0..rounds {
        let first = round as usize % 2;
        for side in [first, 1 - first] {
            figures[side].push(measure(&sides[side], round)?);
        }
    }
    Ok(figures.map(|figures| median(&figures)))
}

/// The seconds that some work takes.
pub fn seconds_of<T>(work: impl FnOnce() -> Result<T>) -> Result<f64> {
    let begun = Instant::now();
    work().map(|_| begun.elapsed().as_secs_f64())
}

/// How many `units` a second some work does.
pub fn rate_of<T>(units: f64, work: impl FnOnce() -> Result<T>) -> Result<f64> {
    Ok(units / seconds_of(work)?)
}

/// Runs a command and returns its output. [`brickyard_tests::Run`] polls for a command's end, which is too coarse for timing.
pub fn output_of(command: &mut Command) -> Result<String> {
    let output = command.env("LC_ALL", "C").stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("cannot start {command:?}"))?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} ended with {}:\n{stdout}{stderr}", output.status);
    Ok(stdout.into_owned())
}

/// Writes back all dirty data of this host, and then drops its cached pages, names and attributes.
pub fn drop_caches() -> Result<()> {
    rustix::fs::sync();
    std::fs::write("/proc/sys/vm/drop_caches", "3")
        .context("cannot drop the kernel's caches, without which reads are not cold: run as root")
}

/// A field of `/proc/PID/status` such as `VmHWM`, in MiB.
pub fn memory_mib(pid: u32, field: &str) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let value = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    let value = value.with_context(|| format!("process {pid} has no {field}"))?;
    let kib: f64 = value.trim_end_matches("kB").trim().parse()?;
    Ok(kib / 1024.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sides_take_turns() -> Result<()> {
        let mut order = Vec::new();
        let medians = in_turns(3, &[10, 20], |side, round| {
            order.push(*side);
            Ok((side + round) as f64)
        })?;
        assert_eq!(order, [10, 20, 20, 10, 10, 20]);
        assert_eq!(medians, [11.0, 21.0]);
        Ok(())
    }

    #[test]
    fn the_median_of_an_even_count_is_the_mean_of_the_middle() {
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), 2.5);
        assert!(median(&[]).is_nan());
    }
}
