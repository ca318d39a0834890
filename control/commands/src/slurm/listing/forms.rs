//! Durations, sizes and lists of tasks as Slurm prints them.

use std::sync::LazyLock;

use files::clock::now_ms;
use plan::Ranges;
use queue::local_time;
use queue::rows::number_list;

/// What Slurm prints for a text that is not set.
pub(crate) const NULL: &str = "(null)";
const UNITS: [char; 5] = ['K', 'M', 'G', 'T', 'P'];

/// The text, or else [`NULL`].
pub(crate) fn or_null(text: &str) -> &str {
    if text.is_empty() { NULL } else { text }
}

/// `[D-]HH:MM:SS`, as in `sacct` and `scontrol`.
pub(crate) fn long_duration(seconds: u64) -> String {
    let clock = format!("{:02}:{:02}:{:02}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    if seconds < 86_400 { clock } else { format!("{}-{clock}", seconds / 86_400) }
}

/// `[[D-H]H:M]M:SS`, as in `squeue` and `sinfo`.
pub(crate) fn short_duration(seconds: u64) -> String {
    match seconds {
        0..3600 => format!("{}:{:02}", seconds / 60, seconds % 60),
        3600..86_400 => format!("{}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60),
        _ => long_duration(seconds),
    }
}

/// CPU time, which has milliseconds below an hour.
pub(crate) fn cpu_time(ms: u64) -> String {
    match ms {
        1..3_600_000 => format!("{:02}:{:02}.{:03}", ms / 60_000, ms / 1000 % 60, ms % 1000),
        _ => long_duration(ms / 1000),
    }
}

/// A moment in the local time zone and in the form that `SLURM_TIME_FORMAT` asks for, or else `missing`.
pub(crate) fn moment(seconds: Option<i64>, missing: &str) -> String {
    static FORMAT: LazyLock<String> =
        LazyLock::new(|| std::env::var("SLURM_TIME_FORMAT").unwrap_or_default());
    match (seconds, FORMAT.as_str()) {
        (None, _) => missing.to_owned(),
        (Some(seconds), "relative") => local_time::relative(seconds, now_ms() / 1000),
        (Some(seconds), format) if format.contains('%') => local_time::formatted(seconds, format),
        (Some(seconds), _) => local_time::iso(seconds.saturating_mul(1000)),
    }
}

/// The unit in which sizes are printed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Units {
    /// The largest that leaves whole or half numbers.
    #[default]
    Fitting,
    /// `--noconvert`.
    Own,
    /// `--units`, by its place in [`UNITS`].
    Fixed(usize),
}

impl Units {
    pub fn named(name: &str) -> Option<Units> {
        let first = name.chars().next()?.to_ascii_uppercase();
        UNITS.iter().position(|unit| *unit == first).map(Units::Fixed)
    }

    /// Requested memory, whose own unit is MiB.
    pub fn mib(self, bytes: u64) -> String {
        self.show(bytes.div_ceil(1 << 20), 1)
    }

    /// Used memory, whose own unit is KiB.
    pub fn kib(self, bytes: u64) -> String {
        self.show(bytes.div_ceil(1 << 10), 0)
    }

    /// Bytes that were read or written, which Slurm prints in MiB.
    pub fn disk(self, bytes: u64) -> String {
        match self {
            Units::Fixed(_) => self.kib(bytes),
            _ if bytes == 0 => "0".into(),
            _ => format!("{:.2}M", bytes as f64 / f64::from(1 << 20)),
        }
    }

    fn show(self, amount: u64, own: usize) -> String {
        let in_unit = |unit: usize| amount as f64 * 1024f64.powi(own as i32 - unit as i32);
        let unit = match self {
            _ if amount == 0 => return "0".into(),
            Units::Own => own,
            Units::Fixed(unit) => unit,
            Units::Fitting => {
                let is_last = |unit: &usize| in_unit(*unit) < 1024.0 || in_unit(*unit) % 512.0 != 0.0;
                (own..UNITS.len()).find(is_last).unwrap_or(UNITS.len() - 1)
            }
        };
        let value = in_unit(unit);
        format!("{value:.decimals$}{}", UNITS[unit], decimals = if value.fract() == 0.0 { 0 } else { 2 })
    }
}

/// Task numbers such as `1,5,9-12%2`. A long list with a fixed step is written as `1-99:2`.
pub(crate) fn task_list(tasks: &Ranges, limit: u32) -> String {
    let spans: Vec<(u64, u64)> = tasks.intervals().collect();
    let list = match spans[..] {
        [(first, _), (second, _), _, _, _, .., (last, _)]
            if last - first > 10
                && spans.iter().zip(0..).all(|(span, n)| {
                    let number = first + n * (second - first);
                    *span == (number, number)
                }) =>
        {
            format!("{first}-{last}:{}", second - first)
        }
        _ => number_list(tasks),
    };
    if limit == 0 { list } else { format!("{list}%{limit}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_slurms() {
        assert_eq!([0, 300, 5400, 183_840].map(short_duration), ["0:00", "5:00", "1:30:00", "2-03:04:00"]);
        assert_eq!([0, 300, 86_400].map(long_duration), ["00:00:00", "00:05:00", "1-00:00:00"]);
        assert_eq!(
            [0, 3, 61_500, 3_600_000].map(cpu_time),
            ["00:00:00", "00:00.003", "01:01.500", "01:00:00"]
        );
    }

    #[test]
    fn sizes_are_slurms() {
        let sizes = |units: Units| [0, 100, 1500, 1536, 4096].map(|mib: u64| units.mib(mib << 20));
        assert_eq!(sizes(Units::Fitting), ["0", "100M", "1500M", "1.50G", "4G"]);
        assert_eq!(sizes(Units::Own), ["0", "100M", "1500M", "1536M", "4096M"]);
        assert_eq!(
            Units::named("g").map(sizes),
            Some(["0", "0.10G", "1.46G", "1.50G", "4G"].map(String::from))
        );
        assert_eq!((Units::Fitting.kib(4680 << 10), Units::named("X")), ("4680K".to_owned(), None));
    }

    #[test]
    fn lists_of_tasks_are_slurms() {
        assert_eq!(task_list(&Ranges::from(vec![(1, 1), (5, 5), (9, 12)]), 2), "1,5,9-12%2");
        assert_eq!(task_list(&(0..16).step_by(4).collect(), 0), "0,4,8,12");
        assert_eq!(task_list(&(1..100).step_by(2).collect(), 3), "1-99:2%3");
        assert_eq!(task_list(&[1, 4, 7, 10, 13, 17].into_iter().collect(), 0), "1,4,7,10,13,17");
    }
}
