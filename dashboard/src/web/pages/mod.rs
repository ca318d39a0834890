//! What each page shows. These functions read only what they are given, and never the mount.

pub(super) mod alerts;
pub(super) mod cluster;
pub(super) mod hosts;
pub(super) mod job;
pub(super) mod jobs;
mod load;
pub(super) mod machines;
mod problems;
pub(super) mod storage;
pub(super) mod usage;
pub(super) mod volumes;

use std::collections::BTreeSet;
use std::sync::Arc;

use files::units;
use health::{Area, Observation, Seen, Verdict};
use serde::Deserialize;
use wire::map::BrickInfo;

use super::page::{Block, Chart, Page, Text};
use crate::alerts::Board;
use crate::load::Load;
use crate::observation::{Observer, PublicImage};

/// What a page says in place of a part that has never been read.
const UNKNOWN: &str = "This has not been read yet.";

/// The query of a page. An empty filter selects everything.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Params {
    metric: String,
    user: String,
    group: String,
    queue: String,
    host: String,
    account: String,
    state: String,
    /// The text that jobs are searched for.
    q: String,
    page: String,
    by: String,
    days: String,
    from: String,
    to: String,
}

#[derive(Debug, Default)]
pub(super) struct Context {
    seen: Observation,
    verdict: Verdict,
    load: Seen<Load>,
    images: Seen<Vec<PublicImage>>,
    board: Arc<Board>,
    watches_storage: bool,
    params: Params,
}

fn banner<T>(what: &str, seen: &Seen<T>) -> Option<String> {
    let age = seen
        .last
        .as_ref()
        .map(|(_, at)| format!(" What is shown of it is {} old.", units::duration(at.elapsed().as_secs())));
    Some(format!("{what}: {}.{}", seen.problem.as_ref()?, age.unwrap_or_default()))
}

/// Says why a part that one page reads for itself is old or missing.
fn note_problem<T>(what: &str, seen: &Seen<T>, page: &mut Page) {
    page.blocks.extend(banner(what, seen).map(|text| Block::Note(Text::styled(text, "bad"))));
}

/// A table of those facts that have a value.
fn facts(all: impl IntoIterator<Item = (&'static str, Option<Text>)>) -> Block {
    Block::Facts(all.into_iter().filter_map(|(label, value)| Some((label, value?))).collect())
}

impl Context {
    pub fn new(observer: &Observer, board: Arc<Board>, params: Params) -> Context {
        let seen = observer.observe();
        Context {
            verdict: board.judge(&seen),
            seen,
            load: observer.load(),
            images: observer.images(),
            board,
            watches_storage: observer.watches_storage(),
            params,
        }
    }

    /// Why the figures of the bricks are old, if they are.
    fn storage_banner(&self) -> Option<String> {
        let is_blind = self.verdict.reports.get(&Area::Storage).is_some_and(|report| report.is_blind);
        banner("The namespace is down", &self.seen.storage).or_else(|| {
            is_blind.then(|| "The namespace serves no files. The state of the bricks may be old.".to_owned())
        })
    }

    /// Whether no master keeps the states of jobs and hosts current.
    fn lacks_master(&self) -> bool {
        self.seen.masters.current().is_some_and(|masters| masters.working().is_none())
    }

    /// Why the figures of jobs, hosts, services and VMs are old.
    fn mount_banners(&self) -> Vec<String> {
        let seen = &self.seen;
        if let Some(mount) = banner("The mount is down", &seen.mount) {
            return vec![mount];
        }
        let is_hung = seen.masters.any().is_some_and(|masters| masters.active.is_some());
        let cause = if is_hung { "The master hangs" } else { "No master is active" };
        let all = [
            self.lacks_master().then(|| {
                format!("{cause}. Waiting jobs do not start, and the states of jobs and hosts may be old.")
            }),
            banner("The masters cannot be read", &seen.masters),
            banner("The queue cannot be read", &seen.scheduler),
            banner("The services cannot be read", &seen.services),
            banner("The VMs cannot be read", &seen.vms),
            banner("The images cannot be read", &self.images),
        ];
        all.into_iter().flatten().collect()
    }

    /// Adds what every page has: the verdict, and what is old.
    pub fn complete(&self, page: Page) -> Page {
        let of_storage = self.storage_banner();
        let of_mount = self.mount_banners();
        let is_old = match page.section {
            "Alerts" => false,
            "Storage" | "Volumes" => of_storage.is_some(),
            _ => of_storage.is_some() || !of_mount.is_empty(),
        };
        let banners = of_storage.into_iter().chain(of_mount).collect();
        Page {
            banners,
            is_old,
            verdict: problems::headline(self),
            alerts: self.board.engine.active.len(),
            ..page
        }
    }

    /// A link if the host has a page.
    fn host(&self, name: &str) -> Text {
        let known = self.seen.scheduler.any().and_then(|overview| match overview.hosts.contains_key(name) {
            true => Some(name),
            false => files::names::find_host(name, overview.hosts.keys()).ok()?,
        });
        known.map_or_else(|| name.into(), |host| Text::link(name, format!("/hosts/{host}")))
    }
}

fn queue_link(name: &str) -> Text {
    Text::link(name, format!("/queues/{name}"))
}

/// Only a host with an agent has a history.
fn with_agents<'a>(seen: &Observation, hosts: impl Iterator<Item = &'a String>) -> BTreeSet<String> {
    hosts
        .filter(|name| seen.scheduler.any().is_some_and(|overview| overview.hosts.contains_key(*name)))
        .cloned()
        .collect()
}

fn master_hosts(seen: &Observation) -> impl Iterator<Item = &String> {
    let processes = seen
        .masters
        .any()
        .into_iter()
        .flat_map(|masters| masters.active.iter().map(|active| &active.process).chain(&masters.standbys));
    processes.map(|process| &process.host)
}

fn bricks(seen: &Observation) -> impl Iterator<Item = &BrickInfo> {
    seen.storage.any().into_iter().flat_map(|status| status.map.bricks.values())
}

/// The hosts of the charts of the masters.
pub(super) fn masters(seen: &Observation) -> BTreeSet<String> {
    with_agents(seen, master_hosts(seen))
}

/// The hosts of the charts of the disk servers.
pub(super) fn disk_servers(seen: &Observation) -> BTreeSet<String> {
    with_agents(seen, bricks(seen).map(|brick| &brick.host))
}

/// The charts that several pages have.
#[derive(Debug, Clone, Copy)]
enum Topic {
    Jobs,
    Slots,
    Load,
    Cpu,
    Memory,
    Network,
    Disk,
    DiskUsed,
    Temperature,
    Space,
    Gpu,
    GpuMemory,
    GpuTemperature,
    GpuPower,
}

fn charts(topics: &[Topic]) -> Vec<Chart> {
    let chart = |topic: &Topic| match topic {
        Topic::Jobs => Chart::new(
            "Jobs",
            &[("jobs_running", "running"), ("jobs_waiting", "waiting"), ("jobs_subordinate", "subordinate")],
        ),
        Topic::Slots => Chart::new("Slots", &[("slots_used", "used"), ("slots", "all")]),
        Topic::Load => Chart::new("Load", &[("load", "load"), ("cores", "cores")]),
        Topic::Cpu => {
            Chart::new("CPU", &[("cpu_user", "user"), ("cpu_system", "system"), ("cpu_wait", "I/O wait")])
        }
        Topic::Memory => {
            Chart::new("Memory", &[("memory_used", "used"), ("memory_total", "all"), ("swap_used", "swap")])
        }
        Topic::Network => Chart::new("Network", &[("network_in", "in"), ("network_out", "out")]),
        Topic::Disk => Chart::new("Disk I/O", &[("disk_read", "read"), ("disk_write", "write")]),
        Topic::DiskUsed => Chart::new("Fullest local disk", &[("disk_used", "used")]),
        Topic::Temperature => Chart::new("Temperature", &[("temperature", "hottest")]),
        Topic::Gpu => Chart::new("GPU", &[("gpu_used", "used")]),
        Topic::GpuMemory => {
            Chart::new("GPU memory", &[("gpu_memory_used", "used"), ("gpu_memory_total", "all")])
        }
        Topic::GpuTemperature => Chart::new("GPU temperature", &[("gpu_temperature", "hottest")]),
        Topic::GpuPower => Chart::new("GPU power", &[("gpu_power", "drawn")]),
        Topic::Space => Chart::new("Free space", &[("space_free", "free"), ("space_total", "all")]),
    };
    topics.iter().map(chart).collect()
}
