//! The built-in metrics of a host. Users and alert rules depend on these names.

use queue::sample::{Reading, Sample};

/// The file that a namespace server rewrites after each of its hourly backups.
pub const BACKUP_STAMP: &str = "/srv/brickyard/namespace/last-backup";

/// How the values of several hosts become one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Combine {
    Sum,
    Mean,
    Max,
}

/// A built-in metric.
#[derive(Debug, Clone, Copy)]
pub struct Metric {
    /// Its name in the history, on the dashboard and in alert rules.
    pub name: &'static str,
    /// `B`, `B/s`, `%`, `°C`, `W`, `h` or nothing.
    pub units: &'static str,
    /// One sentence.
    pub help: &'static str,
    combine: Combine,
}

const fn metric(name: &'static str, units: &'static str, combine: Combine, help: &'static str) -> Metric {
    Metric { name, units, help, combine }
}

/// What an agent records.
pub const HOST_METRICS: [Metric; 22] = [
    metric("load", "", Combine::Sum, "The load average of one minute."),
    metric("cores", "", Combine::Sum, "Logical processors."),
    metric("cpu_user", "%", Combine::Mean, "Processor time in programs."),
    metric("cpu_system", "%", Combine::Mean, "Processor time in the kernel."),
    metric("cpu_wait", "%", Combine::Mean, "Idle time while I/O was pending."),
    metric("memory_used", "B", Combine::Sum, "Memory that is not available to new programs."),
    metric("memory_total", "B", Combine::Sum, "All memory."),
    metric("swap_used", "B", Combine::Sum, "Swap space in use."),
    metric("network_in", "B/s", Combine::Sum, "Traffic received by the network cards."),
    metric("network_out", "B/s", Combine::Sum, "Traffic sent by the network cards."),
    metric("disk_read", "B/s", Combine::Sum, "Data read from local disks."),
    metric("disk_write", "B/s", Combine::Sum, "Data written to local disks."),
    metric("disk_used", "%", Combine::Max, "The used part of the fullest local filesystem."),
    metric("temperature", "°C", Combine::Max, "The hottest sensor."),
    metric("namespace_backup_age", "h", Combine::Max, "The time since the namespace server's last backup."),
    metric("gpus", "", Combine::Sum, "GPUs that answer."),
    metric(
        "gpus_lost",
        "",
        Combine::Sum,
        "GPUs that have answered since the agent's start, and no longer do.",
    ),
    metric("gpu_used", "%", Combine::Mean, "Time in which the GPUs compute."),
    metric("gpu_memory_used", "B", Combine::Sum, "Memory of the GPUs in use."),
    metric("gpu_memory_total", "B", Combine::Sum, "All memory of the GPUs."),
    metric("gpu_temperature", "°C", Combine::Max, "The hottest GPU."),
    metric("gpu_power", "W", Combine::Sum, "The power that the GPUs draw."),
];

/// The built-in metric of this name.
#[must_use]
pub fn builtin(name: &str) -> Option<&'static Metric> {
    HOST_METRICS.iter().find(|metric| metric.name == name)
}

/// Whether no custom metric may have this name. Sites had their own metrics of GPUs first, and those keep their names.
pub(crate) fn is_reserved(name: &str) -> bool {
    builtin(name).is_some() && !name.starts_with("gpu")
}

/// A metric without a value is left out.
pub(crate) fn sample_of<const N: usize>(values: [(&str, Option<f64>); N]) -> Sample {
    let rounded = |(name, value): (&str, Option<f64>)| {
        Some((name.to_owned(), ((value.filter(|value| value.is_finite())? * 100.0).round() / 100.0).into()))
    };
    values.into_iter().filter_map(rounded).collect()
}

/// The units of a built-in or custom metric.
#[must_use]
pub fn units_of<'a>(name: &str, reading: &'a Reading) -> &'a str {
    builtin(name).filter(|_| reading.units.is_empty()).map_or(&reading.units, |metric| metric.units)
}

impl Metric {
    /// The value for a group of hosts. `None` if no host has one.
    pub fn combine(&self, values: impl Iterator<Item = f64>) -> Option<f64> {
        let fold = |(count, sum, max): (u32, f64, f64), value: f64| (count + 1, sum + value, max.max(value));
        let (count, sum, max) = values.fold((0, 0.0, f64::MIN), fold);
        (count > 0).then(|| match self.combine {
            Combine::Sum => sum,
            Combine::Mean => sum / f64::from(count),
            Combine::Max => max,
        })
    }
}

/// The built-in metrics of a group of hosts.
pub(crate) fn combine(samples: &[&Sample]) -> Sample {
    let combined = |metric: &Metric| {
        let values = samples.iter().filter_map(|sample| Some(sample.get(metric.name)?.value));
        Some((metric.name.to_owned(), metric.combine(values)?.into()))
    };
    HOST_METRICS.iter().filter_map(combined).collect()
}
