//! `--metrics ADDR:PORT`: a role's metrics for Prometheus. The metric names are a public interface.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};

use anyhow::{Context, Result};
use cli::launch::MetricsOptions;
use dashboard::http::serve_metrics;
use health::protection::unavailable;
use prometheus::proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType};
use tokio::net::TcpListener;
use wire::net::Net;

/// The gauges whose names do not end in `_now`.
const OTHER_GAUGES: [&str; 4] = ["total_bytes", "free_bytes", "map_epoch", "slowest_apply_us"];

/// One number, under its name in the code. [`families`] derives the exported name.
pub struct Sample {
    name: &'static str,
    help: &'static str,
    brick: Option<String>,
    value: u64,
}

/// The metrics listener, if `--metrics` was given.
pub struct Exporter(Option<TcpListener>);

impl Exporter {
    /// Binds the listener.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn bind(options: &MetricsOptions) -> Result<Exporter> {
        let Some(address) = options.metrics else { return Ok(Exporter(None)) };
        let listener = TcpListener::bind(address)
            .await
            .with_context(|| format!("--metrics: cannot listen at {address}"))?;
        Ok(Exporter(Some(listener)))
    }

    /// A copy of the listener, for a successor process.
    ///
    /// # Errors
    /// The process has too many descriptors.
    pub fn descriptor(&self) -> Result<Option<OwnedFd>> {
        Ok(self.0.as_ref().map(|listener| listener.as_fd().try_clone_to_owned()).transpose()?)
    }

    /// Uses the result of a predecessor's [`Exporter::descriptor`].
    ///
    /// # Errors
    /// The runtime cannot register the listener.
    pub fn inherit(listener: Option<&OwnedFd>) -> Result<Exporter> {
        let adopt = |listener: &OwnedFd| TcpListener::from_std(listener.try_clone()?.into());
        Ok(Exporter(listener.map(adopt).transpose().context("cannot take over the metrics socket")?))
    }

    /// Serves some samples and the process's default registry. It never returns.
    pub async fn serve(&self, role: &str, samples: impl Fn() -> Vec<Sample>) {
        let Some(listener) = &self.0 else { return std::future::pending().await };
        match serve_metrics(listener, || families(role, samples())).await {}
    }
}

/// Serves the default registry from a thread, for a role without an asynchronous runtime.
///
/// # Errors
/// The address cannot be bound.
pub fn serve_in_background(options: &MetricsOptions, role: &'static str) -> Result<()> {
    if options.metrics.is_some() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let exporter = runtime.block_on(Exporter::bind(options))?;
        std::thread::Builder::new()
            .name("exporter".into())
            .spawn(move || runtime.block_on(exporter.serve(role, Vec::new)))?;
    }
    Ok(())
}

/// A counter gets `_total`, and a time is in seconds.
fn families(role: &str, samples: Vec<Sample>) -> Vec<MetricFamily> {
    let mut families: BTreeMap<String, MetricFamily> = BTreeMap::new();
    for Sample { name, help, brick, value } in samples {
        let is_gauge = name.ends_with("_now") || OTHER_GAUGES.contains(&name);
        let (kind, suffix) = if is_gauge { (MetricType::GAUGE, "") } else { (MetricType::COUNTER, "_total") };
        let (name, value) = match name.strip_suffix("_us") {
            Some(stem) => (format!("{stem}_seconds{suffix}"), value as f64 / 1e6),
            None => (format!("{name}{suffix}"), value as f64),
        };
        let family = families.entry(name.clone()).or_default();
        family.set_name(format!("brickyard_{role}_{name}"));
        family.set_help(help.trim().to_owned());
        family.set_field_type(kind);
        family.mut_metric().push(metric(kind, brick.as_deref(), value));
    }
    families.into_values().collect()
}

fn metric(kind: MetricType, brick: Option<&str>, value: f64) -> Metric {
    let label = |brick: &str| {
        let mut label = LabelPair::default();
        label.set_name("brick".into());
        label.set_value(brick.into());
        label
    };
    let mut metric = Metric::from_label(brick.map(label).into_iter().collect());
    if kind == MetricType::COUNTER {
        let mut counter = Counter::default();
        counter.set_value(value);
        metric.set_counter(counter);
    } else {
        let mut gauge = Gauge::default();
        gauge.set_value(value);
        metric.set_gauge(gauge);
    }
    metric
}

fn sample((name, value, help): (&'static str, u64, &'static str)) -> Sample {
    Sample { name, help, brick: None, value }
}

fn described(
    values: Vec<(&'static str, u64)>,
    help: &'static [&'static str],
) -> impl Iterator<Item = Sample> {
    values.into_iter().zip(help).map(|((name, value), help)| sample((name, value, help)))
}

fn network(net: &Net) -> [Sample; 7] {
    let counters = net.counters();
    [
        ("net_calls_made", counters.calls_made.get(), "Requests sent."),
        ("net_calls_failed", counters.calls_failed.get(), "Requests that got no reply."),
        ("net_calls_served", counters.calls_served.get(), "Requests received."),
        ("net_bytes_sent", counters.bytes_sent.get(), "Bytes of requests and replies sent."),
        ("net_bytes_received", counters.bytes_received.get(), "Bytes of requests and replies received."),
        ("net_connections_now", counters.connections_now.get(), "Open incoming connections."),
        (
            "net_callers_refused",
            counters.callers_refused.get(),
            "Connections rejected for their certificate or handshake.",
        ),
    ]
    .map(sample)
}

/// The metrics of a namespace server.
pub fn namespace(running: &namespace::Running, net: &Net) -> Vec<Sample> {
    let (counted, map) = (running.metrics(), running.map());
    let unserved = unavailable(&map, |chain| chain.head().is_some()).len();
    let own = [
        ("commands", counted.commands, "Commands applied."),
        ("batches", counted.batches, "Batches of commands."),
        ("apply_us", counted.apply_us, "Time spent applying batches."),
        ("slowest_apply_us", counted.slowest_apply_us, "The longest time for one batch."),
        ("reads", counted.reads, "Read-only requests answered."),
        ("trims_done", counted.truncations_done, "Chunk truncations that bricks have acknowledged."),
        ("trims_failed", counted.truncations_failed, "Chunk truncations that have failed and are retried."),
        ("inodes_reclaimed", counted.reclaimed, "Inodes freed."),
        ("changes_told", counted.events_sent, "Change events sent to watchers."),
        ("sessions_expired", counted.sessions_expired, "Sessions that were not renewed."),
        ("bricks_died", counted.bricks_died, "Times that a brick was marked dead."),
        ("map_epoch", map.epoch.0, "The epoch of the cluster map."),
        ("bricks_now", map.bricks.len() as u64, "All bricks."),
        (
            "bricks_alive_now",
            map.bricks.values().filter(|brick| brick.alive).count() as u64,
            "Running bricks.",
        ),
        ("chains_now", map.chains.len() as u64, "All chains."),
        ("chains_unserved_now", unserved as u64, "Chains that can be neither read nor decoded."),
    ];
    own.map(sample).into_iter().chain(network(net)).collect()
}

/// The metrics of a server's bricks.
pub fn bricks(running: &brick_server::Running, net: &Net) -> Vec<Sample> {
    let mut samples = Vec::from(network(net));
    for (brick, report) in running.reports() {
        let own = [
            ("total_bytes", report.total_bytes, "The brick's capacity."),
            ("free_bytes", report.free_bytes, "The brick's free space."),
            ("chunks_now", report.chunks, "Stored chunks."),
            ("failed_now", u64::from(report.failed.is_some()), "1 if the brick's disk has failed."),
        ];
        samples.extend(own.map(|own| Sample { brick: Some(brick.to_string()), ..sample(own) }));
    }
    for (brick, counted) in running.store_counters() {
        let own = [
            ("disk_read_bytes", counted.read_bytes, "Bytes read from the data files."),
            ("cache_hits", counted.cache_hits, "Blocks of 4 KiB that clients got from the read cache."),
            ("cache_misses", counted.cache_misses, "Blocks of 4 KiB that clients got from the disk."),
            ("cache_bytes_now", counted.cache_bytes, "Bytes in the read cache."),
        ];
        samples.extend(own.map(|own| Sample { brick: Some(brick.to_string()), ..sample(own) }));
    }
    for (brick, counted) in running.metrics() {
        let own = described(counted.each(), brick_server::Snapshot::HELP);
        samples.extend(own.map(|own| Sample { brick: Some(brick.to_string()), ..own }));
    }
    samples
}

/// The metrics of a mount.
pub fn mount(client: &fs_client::Client, net: &Net) -> Vec<Sample> {
    let own =
        client.counters().into_iter().map(|counter| sample((counter.name, counter.value, counter.help)));
    own.chain(network(net)).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn names_follow_the_conventions_of_prometheus() {
        let own = [("apply_us", 1_500_000, "Time."), ("free_bytes", 7, "Space.")].map(sample);
        let text = prometheus::TextEncoder::new().encode_to_string(&families("x", own.into())).unwrap();
        let lines = text.lines().filter(|line| !line.starts_with("# HELP"));
        let expected = [
            "# TYPE brickyard_x_apply_seconds_total counter",
            "brickyard_x_apply_seconds_total 1.5",
            "# TYPE brickyard_x_free_bytes gauge",
            "brickyard_x_free_bytes 7",
        ];
        assert_eq!(Vec::from_iter(lines), expected);
    }
}
