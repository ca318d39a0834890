//! Numbers and times for people.

pub use files::units::quantity;

/// A size with about three digits.
#[must_use]
pub fn bytes(bytes: u64) -> String {
    quantity(bytes as f64, "B")
}

/// Seconds since 1970 as this machine's local time.
#[must_use]
pub fn time(at_s: u64) -> String {
    let at = jiff::Timestamp::from_second(at_s.cast_signed());
    at.map(|at| {
        at.to_zoned_datetime(jiff::tz::TimeZone::system()).strftime("%Y-%m-%d %H:%M:%S %Z").to_string()
    })
    .unwrap_or_default()
}

/// The name of a host's metric for people. A custom metric keeps its own.
#[must_use]
pub fn metric_in_words(name: &str) -> &str {
    match name {
        "cpu_user" => "CPU in programs",
        "cpu_system" => "CPU in the kernel",
        "cpu_wait" => "CPU waiting for I/O",
        "memory_used" => "used memory",
        "memory_total" => "installed memory",
        "swap_used" => "used swap space",
        "network_in" => "incoming traffic",
        "network_out" => "outgoing traffic",
        "disk_read" => "disk reads",
        "disk_write" => "disk writes",
        "disk_used" => "fullest local disk",
        "namespace_backup_age" => "age of the namespace's backup",
        "gpus" => "GPUs",
        "gpus_lost" => "lost GPUs",
        "gpu_used" => "GPU use",
        "gpu_memory_used" => "used GPU memory",
        "gpu_memory_total" => "installed GPU memory",
        "gpu_temperature" => "GPU temperature",
        "gpu_power" => "GPU power",
        other => other,
    }
}

/// A number with its noun.
#[must_use]
pub fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_builtin_metric_has_words() {
        for metric in &monitor::catalog::HOST_METRICS {
            assert!(!metric_in_words(metric.name).contains('_'), "{}", metric.name);
        }
    }
}
