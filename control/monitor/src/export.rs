//! The Prometheus metrics of masters and agents, in the process's default registry. Outsiders depend on these names.

use std::sync::LazyLock;

use prometheus::core::Collector;
use prometheus::{Gauge, GaugeVec, Histogram, HistogramOpts, Opts};
use queue::sample::{Details, Sample};

use crate::catalog::{HOST_METRICS, Metric};
use crate::history::Source;

/// Only a mistake in this file can make a definition fail, and the tests export every metric.
#[allow(clippy::expect_used)]
fn registered<C: Collector + Clone + 'static>(collector: prometheus::Result<C>) -> C {
    let collector = collector.expect("the metric has a valid name");
    prometheus::register(Box::new(collector.clone())).expect("the metric is defined once");
    collector
}

fn gauges(name: &str, help: &str, labels: &[&str]) -> GaugeVec {
    registered(GaugeVec::new(Opts::new(format!("brickyard_{name}"), help), labels))
}

fn rounds(role: &str) -> Histogram {
    let name = format!("brickyard_{role}_round_duration_seconds");
    let buckets = vec![0.001, 0.004, 0.016, 0.064, 0.25, 1.0, 4.0, 16.0];
    registered(Histogram::with_opts(
        HistogramOpts::new(name, format!("The time of one round of the {role}.")).buckets(buckets),
    ))
}

/// The durations of the master's rounds.
pub static MASTER_ROUNDS: LazyLock<Histogram> = LazyLock::new(|| rounds("master"));
/// The durations of the agent's rounds.
pub static AGENT_ROUNDS: LazyLock<Histogram> = LazyLock::new(|| rounds("agent"));
static ACTIVE: LazyLock<Gauge> = LazyLock::new(|| {
    registered(Gauge::new("brickyard_master_active", "1 while this master is the active one."))
});

/// A family for the cluster and one for its queues, for each count of the master.
static COUNTS: LazyLock<Vec<(&str, GaugeVec, GaugeVec)>> = LazyLock::new(|| {
    let counts = [
        ("jobs_running", "Tasks that have started, including suspended ones."),
        ("jobs_subordinate", "Tasks that run in subordinate queues."),
        ("jobs_waiting", "Waiting and held tasks."),
        ("slots_used", "Slots that jobs and VMs have."),
        ("slots", "Slots of the hosts that are up."),
        ("hosts_up", "Hosts that take jobs."),
    ];
    let families = |(name, help)| {
        (
            name,
            gauges(&format!("master_{name}"), help, &[]),
            gauges(&format!("master_queue_{name}"), help, &["queue"]),
        )
    };
    counts.map(families).into()
});

/// The suffix and the factor for Prometheus's base units.
fn base_units(metric: &Metric) -> (&'static str, f64) {
    match metric.units {
        "%" => ("_ratio", 0.01),
        "B" => ("_bytes", 1.0),
        "B/s" => ("_bytes_per_second", 1.0),
        "°C" => ("_celsius", 1.0),
        "W" => ("_watts", 1.0),
        "h" => ("_seconds", 3600.0),
        _ => ("", 1.0),
    }
}

static HOST: LazyLock<[GaugeVec; HOST_METRICS.len()]> = LazyLock::new(|| {
    HOST_METRICS
        .map(|metric| gauges(&format!("agent_{}{}", metric.name, base_units(&metric).0), metric.help, &[]))
});
static CUSTOM: LazyLock<GaugeVec> =
    LazyLock::new(|| gauges("agent_custom", "A metric from `brickyard metric set`.", &["name", "units"]));

static VM_CORES: LazyLock<GaugeVec> =
    LazyLock::new(|| gauges("agent_vm_busy_cores", "The processors that a VM keeps busy.", &["vm"]));
static VM_MEMORY: LazyLock<GaugeVec> =
    LazyLock::new(|| gauges("agent_vm_memory_bytes", "The host's memory that a VM occupies.", &["vm"]));

const NO_LABELS: [&str; 0] = [];

pub(crate) fn host(sample: &Sample) {
    for (metric, gauge) in HOST_METRICS.iter().zip(&*HOST) {
        match sample.get(metric.name) {
            Some(reading) => gauge.with_label_values(&NO_LABELS).set(reading.value * base_units(metric).1),
            None => gauge.reset(),
        }
    }
}

pub(crate) fn vms(details: &Details) {
    VM_CORES.reset();
    VM_MEMORY.reset();
    for (vm, usage) in &details.vms {
        usage.cores.into_iter().for_each(|cores| VM_CORES.with_label_values(&[vm]).set(cores));
        VM_MEMORY.with_label_values(&[vm]).set(usage.memory_bytes as f64);
    }
}

pub(crate) fn custom(sample: &Sample) {
    CUSTOM.reset();
    sample
        .iter()
        .for_each(|(name, reading)| CUSTOM.with_label_values(&[name, &reading.units]).set(reading.value));
}

/// A standby has no samples.
pub fn master(samples: &[(Source, Sample)]) {
    ACTIVE.set(f64::from(!samples.is_empty()));
    for (name, cluster, queues) in &*COUNTS {
        cluster.reset();
        queues.reset();
        for (source, reading) in
            samples.iter().filter_map(|(source, sample)| Some((source, sample.get(*name)?)))
        {
            match source {
                Source::Queue(queue) => queues.with_label_values(&[queue]).set(reading.value),
                _ => cluster.with_label_values(&NO_LABELS).set(reading.value),
            }
        }
    }
}
