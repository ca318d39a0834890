//! The dashboard's `/metrics`: the results of the health checks, and the alerts.

use axum::extract::State;
use axum::response::Response;
use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{GaugeVec, Opts};

use super::{Shared, Site, failed};
use crate::checks;
use crate::finding::Area;
use crate::{http, nagios};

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
    Ok([health, alerts]
        .iter()
        .flat_map(Collector::collect)
        .filter(|family| !family.get_metric().is_empty())
        .collect())
}

pub(super) async fn serve(State(site): Shared) -> Response {
    families(&site).map_or_else(|error| failed(&error), http::metrics_page)
}
