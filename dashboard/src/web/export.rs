//! The dashboard's `/metrics`: the results of the health checks, the alerts, and the figures of pools and snapshots.

use axum::extract::State;
use axum::response::Response;
use health::checks::lagging_mirrors;
use health::protection::{Health, Protection};
use health::{Area, nagios};
use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{Gauge, GaugeVec, Opts};
use wire::id::PoolId;
use wire::meta::ClusterStatus;

use super::{Shared, Site, failed};
use crate::http;

fn pool_gauges(status: &ClusterStatus) -> prometheus::Result<Vec<GaugeVec>> {
    let protection = Protection::of(status);
    let space = |pool: PoolId| status.pools.iter().find(|space| space.pool == pool);
    let survives = |pool: PoolId| protection.survives.get(&pool);
    let gauge = |name: &str, help: &str, value: &dyn Fn(PoolId) -> f64| -> prometheus::Result<GaugeVec> {
        let gauge = GaugeVec::new(Opts::new(name, help), &["pool"])?;
        status.map.all_pools().for_each(|pool| gauge.with_label_values(&[pool.name]).set(value(pool.id)));
        Ok(gauge)
    };
    Ok(vec![
        gauge(
            "brickyard_pool_total_bytes",
            "The bytes of files that a pool holds when it is full.",
            &|pool| space(pool).map_or(0.0, |space| space.total_bytes as f64),
        )?,
        gauge("brickyard_pool_free_bytes", "The bytes of files that still fit into a pool.", &|pool| {
            space(pool).map_or(0.0, |space| space.free_bytes as f64)
        })?,
        gauge("brickyard_pool_degraded", "1 if a pool lacks a replica or a fragment.", &|pool| {
            u8::from(protection.of_pool(pool) != Health::Whole).into()
        })?,
        gauge(
            "brickyard_pool_survives_disks",
            "The further disks whose loss a pool survives, or -1 if data is unavailable.",
            &|pool| survives(pool).map_or(-1.0, |more| more.disks.into()),
        )?,
        gauge(
            "brickyard_pool_survives_hosts",
            "The further machines whose loss a pool survives, or -1 if data is unavailable.",
            &|pool| survives(pool).map_or(-1.0, |more| more.hosts.into()),
        )?,
    ])
}

fn gauges(status: &ClusterStatus) -> prometheus::Result<Vec<Gauge>> {
    let all = &status.snapshots;
    let conversions = status.jobs.conversions_waiting + status.jobs.conversions_running;
    let figures = [
        ("brickyard_conversions_pending", conversions, "Conversions that wait or run."),
        ("brickyard_rebuilds_pending", status.jobs.rebuilds.len() as u64, "Rebuilds that wait or run."),
        ("brickyard_volumes", all.volumes, "Volumes."),
        ("brickyard_snapshots", all.snapshots, "Snapshots of all volumes."),
        ("brickyard_snapshots_deleting", all.deleting, "Deleted snapshots that are still being freed."),
        ("brickyard_merges_pending", all.merges, "Merges of layers that wait or run."),
        ("brickyard_schedules_late", all.overdue.len() as u64, "Volumes whose scheduled snapshot is late."),
        (
            "brickyard_mirrors_lagging",
            lagging_mirrors(all).len() as u64,
            "Mirrors whose last copy is too old.",
        ),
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
    let verdict = board.judge(&seen);
    for area in Area::ALL {
        let code =
            verdict.reports.get(&area).map_or(nagios::UNKNOWN, |report| nagios::code(&report.findings));
        health.with_label_values(&[area.name()]).set(code.into());
    }
    for finding in board.engine.active.values().map(|alert| &alert.finding) {
        alerts
            .with_label_values(&[finding.kind.into(), finding.subject.as_str(), finding.severity.name()])
            .set(1.0);
    }
    let data = seen.storage.current();
    let figures = data.map(gauges).transpose()?.unwrap_or_default();
    let pools = data.map(pool_gauges).transpose()?.unwrap_or_default();
    Ok([health, alerts]
        .iter()
        .chain(&pools)
        .flat_map(Collector::collect)
        .chain(figures.iter().flat_map(Collector::collect))
        .filter(|family| !family.get_metric().is_empty())
        .collect())
}

pub(super) async fn serve(State(site): Shared) -> Response {
    families(&site).map_or_else(|error| failed(&error), http::metrics_page)
}
