//! The dashboard's `/metrics`: the results of the health checks, the alerts, and the figures of snapshots.

use axum::extract::State;
use axum::response::Response;
use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{Gauge, GaugeVec, Opts};

use super::{Shared, Site, failed};
use crate::checks;
use crate::finding::{Area, Kind};
use crate::storage::Snapshots;
use crate::{http, nagios};

fn snapshot_gauges(all: &Snapshots) -> prometheus::Result<Vec<Gauge>> {
    let figures = [
        ("brickyard_volumes", all.volumes, "Volumes."),
        ("brickyard_snapshots", all.snapshots, "Snapshots of all volumes."),
        ("brickyard_snapshots_deleting", all.deleting, "Deleted snapshots that are still being freed."),
        ("brickyard_merges_pending", all.merges, "Merges of layers that wait or run."),
        (
            "brickyard_schedules_late",
            all.count(Kind::SnapshotLate),
            "Volumes whose scheduled snapshot is late.",
        ),
        ("brickyard_mirrors_lagging", all.count(Kind::MirrorLag), "Mirrors whose last copy is too old."),
    ];
    let gauge = |(name, value, help): (&str, u64, &str)| {
        Gauge::new(name, help).inspect(|gauge| gauge.set(value as f64))
    };
    figures.into_iter().map(gauge).collect()
}

fn families(site: &Site) -> prometheus::Result<Vec<MetricFamily>> {
    let health = GaugeVec::new(
        Opts::new("brickyard_health", "The exit code of `brickyard health` for an area."),
        &["area"],
    )?;
    let alerts = GaugeVec::new(
        Opts::new("brickyard_alert", "1 for each alert that is active."),
        &["kind", "subject", "severity"],
    )?;
    let (seen, board) = (site.observer.observe(), site.alerts.board());
    for area in Area::ALL {
        let code = checks::check(area, &seen, &board.rules)
            .map_or(nagios::UNKNOWN, |report| nagios::verdict("", &[report]).1);
        health.with_label_values(&[area.name()]).set(code.into());
    }
    for finding in board.engine.active.values().map(|alert| &alert.finding) {
        alerts
            .with_label_values(&[finding.kind.into(), finding.subject.as_str(), finding.severity.name()])
            .set(1.0);
    }
    let data = seen.storage.current().and_then(|storage| storage.data.as_ref());
    let snapshots = data.map(|data| snapshot_gauges(&data.snapshots)).transpose()?.unwrap_or_default();
    Ok([health, alerts]
        .iter()
        .flat_map(Collector::collect)
        .chain(snapshots.iter().flat_map(Collector::collect))
        .filter(|family| !family.get_metric().is_empty())
        .collect())
}

pub(super) async fn serve(State(site): Shared) -> Response {
    families(&site).map_or_else(|error| failed(&error), http::metrics_page)
}
