//! `/series`: the history of a row of charts, as JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use monitor::catalog::HOST_METRICS;
use monitor::history::{self, History, Series, Source};
use monitor::now_s;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::Shared;
use super::page::RANGES;
use super::pages::{disk_servers, masters};
use crate::lock;

/// A history is served from memory for so long.
const FRESH: Duration = Duration::from_secs(4);
/// After this time a request gets the last history that was read.
const PATIENCE: Duration = Duration::from_secs(3);
/// The threads that a hanging mount can hold.
const READERS: usize = 8;
const CACHED_MAX: usize = 128;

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
#[derive(Debug)]
pub(super) struct Histories {
    cached: Mutex<BTreeMap<Args, (Instant, Arc<History>)>>,
    readers: Arc<Semaphore>,
}

impl Default for Histories {
    fn default() -> Self {
        Histories { cached: Mutex::default(), readers: Arc::new(Semaphore::new(READERS)) }
    }
}

impl Histories {
    fn keep(&self, wanted: Args, history: History) {
        let mut cached = lock(&self.cached);
        let oldest = cached.iter().min_by_key(|(_, (at, _))| *at).map(|(wanted, _)| wanted.clone());
        if let Some(oldest) = oldest.filter(|_| cached.len() >= CACHED_MAX) {
            cached.remove(&oldest);
        }
        cached.insert(wanted, (Instant::now(), Arc::new(history)));
    }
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
    let cached = || lock(&site.histories.cached).get(&wanted).cloned();
    let refresh = async {
        let turn = site.histories.readers.clone().acquire_owned().await;
        let (site, wanted) = (site.clone(), wanted.clone());
        let work = move || {
            let _turn = turn;
            read(&site.observer.root, &sources, wanted.range)
                .map(|history| site.histories.keep(wanted, history))
                .map_err(|error| error.to_string())
        };
        tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(error.to_string()))
    };
    let problem = match cached() {
        Some((at, _)) if at.elapsed() < FRESH => None,
        _ => match site.observer.observe().mount.problem {
            None => tokio::time::timeout(PATIENCE, refresh)
                .await
                .unwrap_or_else(|_| Err("the mount is slow".into()))
                .err(),
            known => known,
        },
    };
    Json(Answer { history: cached().map(|(_, history)| history).unwrap_or_default(), problem })
        .into_response()
}
