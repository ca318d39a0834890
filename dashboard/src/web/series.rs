//! `/series`: the history of a row of charts, as JSON.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use monitor::catalog::HOST_METRICS;
use monitor::history::{self, History, Series, Source};
use monitor::now_s;
use serde::{Deserialize, Serialize};

use super::Shared;
use super::cache::Cache;
use super::page::RANGES;
use super::pages::{disk_servers, masters};

/// A history is served from memory for so long.
const FRESH: Duration = Duration::from_secs(4);
/// The threads that a hanging mount can hold.
const READERS: usize = 8;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(super) struct Args {
    /// `cluster`, `masters`, `disk-servers`, `queue:NAME` or `host:NAME`.
    source: String,
    /// In seconds.
    range: u64,
}

#[derive(Debug, Serialize)]
struct Answer {
    #[serde(flatten)]
    history: Arc<History>,
    /// Why the history is old or empty.
    problem: Option<String>,
}

/// The histories that were read lately.
pub(super) type Histories = Cache<Args, History>;

pub(super) fn histories() -> Histories {
    Cache::new(READERS, FRESH)
}

/// The history of one source, or the built-in metrics of several together.
fn read(root: &Path, sources: &[Source], range_s: u64) -> files::Result<History> {
    let now_s = now_s();
    let mut all = sources
        .iter()
        .map(|source| history::read(root, source, range_s, now_s))
        .collect::<Result<Vec<_>, _>>()?;
    if all.len() <= 1 {
        return Ok(all.pop().unwrap_or_default());
    }
    let mut sum = History { times: all[0].times.clone(), ..History::default() };
    for metric in &HOST_METRICS {
        let parts: Vec<&Series> = all.iter().filter_map(|history| history.series.get(metric.name)).collect();
        let known = |at: usize| parts.iter().filter_map(move |part| part.values[at].map(f64::from));
        // The hosts write their newest samples at different moments.
        let is_partial =
            |at: usize| at + 1 == sum.times.len() && at > 0 && known(at).count() < known(at - 1).count();
        let at = |at: usize| metric.combine(known(at)).filter(|_| !is_partial(at)).map(|value| value as f32);
        let values = (0..sum.times.len()).map(at).collect();
        sum.series.insert(metric.name.into(), Series { units: metric.units.into(), values });
    }
    Ok(sum)
}

pub(super) async fn serve(State(site): Shared, Query(wanted): Query<Args>) -> Response {
    let hosts = |names: BTreeSet<String>| names.into_iter().map(Source::Host).collect();
    let sources: Vec<Source> = match wanted.source.split_once(':').unwrap_or((&wanted.source, "")) {
        _ if !RANGES.iter().any(|(_, seconds)| *seconds == wanted.range) => {
            let ranges = RANGES.map(|(_, seconds)| seconds);
            return (StatusCode::BAD_REQUEST, format!("The range must be one of {ranges:?}.\n"))
                .into_response();
        }
        ("cluster", "") => vec![Source::Cluster],
        ("masters", "") => hosts(masters(&site.observer.observe())),
        ("disk-servers", "") => hosts(disk_servers(&site.observer.observe())),
        ("queue", name) => vec![Source::Queue(name.into())],
        ("host", name) => vec![Source::Host(name.into())],
        _ => return (StatusCode::BAD_REQUEST, "There is no such source.\n").into_response(),
    };
    let root = site.observer.root.clone();
    let range_s = wanted.range;
    let outage = site.observer.observe().mount.problem;
    let work = move || read(&root, &sources, range_s).map_err(|error| error.to_string());
    let seen = site.histories.get(wanted, outage, work).await;
    let history = seen.last.map(|(history, _)| history).unwrap_or_default();
    Json(Answer { history, problem: seen.problem }).into_response()
}
