//! The built-in metrics of a host. Users and alert rules depend on these names.

use queue::sample::{Reading, Sample};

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
    /// `B`, `B/s`, `%`, `°C` or nothing.
    pub units: &'static str,
    /// One sentence.
    pub help: &'static str,
    combine: Combine,
}

const fn metric(name: &'static str, units: &'static str, combine: Combine, help: &'static str) -> Metric {
    Metric { name, units, help, combine }
}

/// What an agent records.
pub const HOST_METRICS: [Metric; 14] = [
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
];

/// The built-in metric of this name.
#[must_use]
pub fn builtin(name: &str) -> Option<&'static Metric> {
    HOST_METRICS.iter().find(|metric| metric.name == name)
}

/// The units of a built-in or custom metric.
#[must_use]
pub fn units_of<'a>(name: &str, reading: &'a Reading) -> &'a str {
    builtin(name).map_or(&reading.units, |metric| metric.units)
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
