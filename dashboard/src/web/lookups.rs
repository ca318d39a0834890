//! The routes whose pages need more than the observation. Each reads that through a [`Cache`].

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::response::Response;
use commands::report::{self, JobName, JobReport, Search, Task};
use health::Seen;

use super::cache::Cache;
use super::page::Page;
use super::pages::{self, Params};
use super::{Shared, Site, render};
use crate::volumes::{Inventory, ReadVolumes, VolumeSnapshots};

/// Each read of a job loads the whole queue.
const JOB_READERS: usize = 2;
const FRESH_FOR: Duration = Duration::from_secs(4);
/// Each read of the usage goes through the accounting of its period.
const USAGE_FRESH_FOR: Duration = Duration::from_secs(10);
/// The leader finds the path of each directory that has a quota.
const INVENTORY_FRESH_FOR: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Lookups {
    jobs: Cache<JobName, JobReport>,
    ended: Cache<Search, Vec<Task>>,
    usage: Cache<pages::usage::Question, pages::usage::Totals>,
    inventory: Cache<(), Inventory>,
    snapshots: Cache<u64, Option<VolumeSnapshots>>,
    volumes: Option<Arc<dyn ReadVolumes>>,
}

impl Lookups {
    pub fn new(volumes: Option<Arc<dyn ReadVolumes>>) -> Lookups {
        Lookups {
            jobs: Cache::new(JOB_READERS, FRESH_FOR),
            ended: Cache::new(JOB_READERS, FRESH_FOR),
            usage: Cache::new(JOB_READERS, USAGE_FRESH_FOR),
            inventory: Cache::new(1, INVENTORY_FRESH_FOR),
            snapshots: Cache::new(1, FRESH_FOR),
            volumes,
        }
    }
}

pub(super) async fn jobs(State(site): Shared, Query(params): Query<Params>) -> Response {
    let mut ended = Seen::default();
    if let Some(search) = pages::jobs::search_of_ended(&params) {
        let root = site.observer.root.clone();
        let outage = site.observer.observe().mount.problem;
        let key = search.clone();
        let read = move || report::ended(&root, &search).map_err(|failure| failure.text);
        ended = site.lookups.ended.get(key, outage, read).await;
    }
    render(site, params, move |context| pages::jobs::list(context, &ended)).await
}

pub(super) async fn usage(State(site): Shared, Query(params): Query<Params>) -> Response {
    let question = pages::usage::Question::of(&params);
    let mut totals = Seen::default();
    if let Ok(question) = question {
        let root = site.observer.root.clone();
        let outage = site.observer.observe().mount.problem;
        let read =
            move || report::usage(&root, question.by, &question.period()?).map_err(|failure| failure.text);
        totals = site.lookups.usage.get(question, outage, read).await;
    }
    render(site, params, move |context| pages::usage::page(context, question, &totals)).await
}

pub(super) async fn job(State(site): Shared, Path(word): Path<String>) -> Response {
    let Some(name) = JobName::parse(&word) else {
        return render(site, Params::default(), |_| Page::missing("There is no such job.")).await;
    };
    let root = site.observer.root.clone();
    let outage = site.observer.observe().mount.problem;
    let read = move || report::job(&root, name).map_err(|failure| failure.text);
    let seen = site.lookups.jobs.get(name, outage, read).await;
    render(site, Params::default(), move |context| pages::job::page(context, name, &seen)).await
}

/// The reader, or why the page has no content. On a mount only root may list quotas and volumes, and without passwords
/// every user of this host can read the dashboard.
fn volume_reader(site: &Site) -> Result<Arc<dyn ReadVolumes>, &'static str> {
    let reader = site.lookups.volumes.clone();
    let reader =
        reader.ok_or("Start the dashboard with --cred FILE to see quotas, volumes and snapshots.")?;
    site.passwords.as_ref().map(|_| reader).ok_or(
        "Only root may list quotas and volumes. To see them here, start the dashboard with --passwords FILE, or \
         brickyard up with --dashboard-passwords FILE.",
    )
}

async fn withheld(site: Arc<Site>, why: &'static str) -> Response {
    render(site, Params::default(), move |_| pages::volumes::blank().with_note(why)).await
}

pub(super) async fn volumes(State(site): Shared) -> Response {
    let reader = match volume_reader(&site) {
        Ok(reader) => reader,
        Err(why) => return withheld(site, why).await,
    };
    let seen = site.lookups.inventory.get((), None, move || reader.inventory()).await;
    render(site, Params::default(), move |_| pages::volumes::all(&seen)).await
}

pub(super) async fn volume(State(site): Shared, Path(root): Path<u64>) -> Response {
    let reader = match volume_reader(&site) {
        Ok(reader) => reader,
        Err(why) => return withheld(site, why).await,
    };
    let seen = site.lookups.snapshots.get(root, None, move || reader.snapshots(root)).await;
    render(site, Params::default(), move |_| pages::volumes::one(&seen)).await
}
