//! The thread that publishes what the host's runs have used so far. See [`queue::usage`].
//!
//! It is not the agent's own thread, so that a write that waits for the bricks delays no heartbeat.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use files::disk::{self, Disk};
use files::{At, Result, sealed};
use ha::background::Background;
use queue::usage::{FILE, Live, OfHost, USAGE};

use crate::spool::Spool;

/// The time between two files while a run is younger than [`YOUNG_FOR`].
const PERIOD: Duration = Duration::from_secs(5);
const YOUNG_FOR: Duration = Duration::from_secs(60);
/// The time between two files otherwise.
const LONG_PERIOD: Duration = Duration::from_secs(30);

/// Starts the thread. `dir` is the host's directory on the mount.
pub(super) fn start(spool: Spool, dir: &Path) -> Result<Background> {
    let own = dir.to_owned();
    let work = move |done: &files::Stop| {
        let mut publisher = Publisher { first_seen: BTreeMap::new(), published: None };
        while !done.wait(PERIOD) {
            // The agent itself reports a mount that is away.
            if let Err(error) = publisher.step(&spool, &own) {
                tracing::debug!(%error, "the usage of the runs is not published");
            }
        }
    };
    disk::sweep_unfinished_if(&Disk::default(), dir, |name| name == FILE)?;
    Background::start("usage", work).at("start a thread for", dir)
}

struct Publisher {
    /// When each run first had a usage.
    first_seen: BTreeMap<String, Instant>,
    published: Option<Instant>,
}

impl Publisher {
    fn step(&mut self, spool: &Spool, dir: &Path) -> Result<()> {
        let mut runs = OfHost::new();
        for dir in spool.runs()?.into_iter().map(|first| spool.dir(first)) {
            // A crash of the host can damage the file, and that run is over then.
            if let Ok(Some(live)) = sealed::read_json::<Live>(USAGE, &dir.join(FILE)) {
                runs.extend(crate::spool::latest_run(&dir)?.map(|key| (key.to_string(), live)));
            }
        }
        let since =
            |run: &String| (run.clone(), self.first_seen.get(run).copied().unwrap_or_else(Instant::now));
        self.first_seen = runs.keys().map(since).collect();
        let has_young = self.first_seen.values().any(|at| at.elapsed() < YOUNG_FOR);
        if runs.is_empty() || !has_young && self.published.is_some_and(|at| at.elapsed() < LONG_PERIOD) {
            return Ok(());
        }
        self.published = Some(Instant::now());
        Disk::default().publish_unsynced(dir, FILE, &sealed::seal_json(USAGE, &runs)?, 0o644)
    }
}
