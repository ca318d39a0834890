//! A running brick server. It tracks the state of each of its directories.
//!
//! ```text
//!  served ─────────> retired   removed from the cluster, replaced by another disk
//!    ^                 ^
//!    └─── waiting ─────┘       unreadable, unmounted or locked: retried; from another cluster or of a
//!                              newer format: never retried
//! ```
//!
//! 1. An unusable directory is logged, and the others are still served (`tests`:
//!    `a_directory_that_cannot_be_served_keeps_no_other_from_it`).
//! 2. The server exits when all directories are retired. It waits indefinitely for the others (the same test).

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use brick_server::Pauses;
use cli::admin::status;
use cli::connect::connection::Admin;
use cli::dirs::brick_dir::{self, BrickDir, Server, Unusable};
use cli::process::lifecycle::{self, StopSignals};
use cli::process::notify;
use cli::term::errors;
use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;
use wire::brick::RemoteReader;
use wire::id::{BootId, BrickId, MapEpoch};
use wire::meta::{BrickReport, ClusterRequest};
use wire::net::{Credential, Endpoint, Net};
use wire::status::Status;

use super::{devices, worker};
use crate::roles::exporter::{self, Exporter};
use crate::roles::renewal;

/// The interval of the poll for the bricks' admission.
const PAUSE: Duration = Duration::from_millis(20);
/// The interval of the poll for rejected registrations.
const REJECTION_PAUSE: Duration = Duration::from_secs(1);
/// A disk is retired after the namespace has rejected it as the wrong disk for this long.
const REJECTED_FOR: Duration = Duration::from_secs(2);
/// The interval at which unserved bricks are reported to the namespace.
const REPORT_PAUSE: Duration = Duration::from_secs(2);
/// The interval of the poll for removed bricks, while a brick is not admitted.
const REMOVED_PAUSE: Duration = Duration::from_secs(5);
/// The same interval while the last cluster map shows all bricks as admitted.
const REMOVED_PAUSE_KNOWN: Duration = Duration::from_secs(60);

/// The result of the start-up checks.
pub struct Prepared {
    /// The server's network endpoint.
    pub net: Net,
    /// The server's credential, with the addresses of the namespace.
    pub credential: Credential,
    /// The server's address and host name.
    pub server: Server,
    /// Directories with bricks.
    pub brick_dirs: Vec<BrickDir>,
    /// The directories that cannot be served.
    pub unusable: Vec<Unusable>,
    /// See [`brick_server::Config::copy_bytes_per_second`]. `None` means the default.
    pub copy_rate: Option<u64>,
    /// See [`brick_server::Config::scrub_bytes_per_second`]. `None` means the default.
    pub scrub_rate: Option<u64>,
    /// See [`store::Limits::read_cache_bytes`]. `None` means the default.
    pub read_cache: Option<u64>,
    /// See [`brick_server::Config::worker_wanted`].
    pub worker_wanted: Arc<Notify>,
    /// See [`brick_server::Config::remote_reader`].
    pub remote_reader: Arc<dyn RemoteReader>,
}

impl Prepared {
    /// The bricks, with their directories.
    pub fn bricks(&self) -> impl Iterator<Item = (BrickId, &Path)> {
        self.brick_dirs.iter().filter_map(|brick_dir| Some((brick_dir.brick?.brick, brick_dir.dir.as_path())))
    }

    fn config(&self, dir: &Path, brick: BrickId) -> brick_server::Config {
        let usual = brick_server::Config::new(
            dir.to_owned(),
            brick,
            self.credential.identity().cluster,
            self.credential.identity().node,
            self.server.host.clone(),
            Endpoint::Tls(self.server.listen),
            self.credential.namespaces().to_vec(),
        );
        let copy_bytes_per_second = self.copy_rate.unwrap_or(usual.copy_bytes_per_second);
        let read_cache_bytes = self.read_cache.unwrap_or(usual.limits.read_cache_bytes);
        brick_server::Config {
            limits: store::Limits { read_cache_bytes, ..usual.limits },
            copy_bytes_per_second,
            scrub_bytes_per_second: self.scrub_rate.unwrap_or(usual.scrub_bytes_per_second),
            worker_wanted: self.worker_wanted.clone(),
            remote_reader: Some(self.remote_reader.clone()),
            ..usual
        }
    }
}

/// Serves the usable bricks until a signal arrives or all directories are retired.
///
/// # Errors
/// No brick can be served, or a brick was not closed cleanly.
pub async fn serve(prepared: Prepared, exporter: Exporter, mut stop: StopSignals) -> Result<ExitCode> {
    let net = prepared.net.clone();
    let admin = Admin::over(net.clone(), prepared.credential.namespaces().to_vec())?;
    let credential_files: Vec<_> = prepared.brick_dirs.iter().map(BrickDir::credential_file).collect();
    renewal::follow(net.clone(), credential_files.clone())?;
    crate::roles::addresses::follow(net.clone(), credential_files)?;
    let configs: Vec<_> = prepared.bricks().map(|(brick, dir)| prepared.config(dir, brick)).collect();
    let worker =
        worker::OnDemand::start(configs.first().context("no directory has a brick")?.clone(), net.clone());
    let (running, refused) = tokio::select! {
        started = brick_server::start_all(configs, net.clone()) => started?,
        // Opening a hung disk never returns.
        () = stop.received() => return Ok(ExitCode::SUCCESS),
    };
    let set = BrickSet::new(prepared, running, refused);
    let ready = async {
        until_admitted(&set.running).await;
        set.save_namespaces();
        lifecycle::ready(&set.summary())?;
        set.is_ready.store(true, Ordering::Relaxed);
        std::future::pending::<Result<ExitCode>>().await
    };
    let waiting = async {
        join_all(set.waiting().iter().map(|dir| set.wait_for(dir))).await;
        std::future::pending::<Result<ExitCode>>().await
    };
    let outcome = tokio::select! {
        outcome = ready => outcome,
        never = waiting => never,
        never = set.report_unusable(&admin) => match never {},
        never = devices::report(&admin, &set.running, || set.bricks()) => match never {},
        () = exporter.serve("brick", || exporter::bricks(&set.running, &net)) => Ok(ExitCode::SUCCESS),
        () = stop.received() => Ok(ExitCode::SUCCESS),
        why = set.all_retired(&admin) => {
            errors::report(&anyhow!("{}", why.join("; and ")));
            // All of its bricks were removed from the cluster or replaced.
            Ok(ExitCode::from(lifecycle::EXIT_REMOVED))
        }
    };
    worker.stop().await;
    let stopped = set.running.stop().await.context("a brick could not be closed cleanly");
    let code = outcome?;
    stopped?;
    Ok(code)
}

/// Returns when the namespace has admitted the current incarnation of every brick.
async fn until_admitted(running: &brick_server::Running) {
    while !are_admitted(running) {
        tokio::time::sleep(PAUSE).await;
    }
}

/// Whether the last cluster map has the current incarnation of every brick.
fn are_admitted(running: &brick_server::Running) -> bool {
    let registrations = running.registrations();
    running.map().is_some_and(|map| {
        registrations
            .iter()
            .all(|own| map.bricks.get(&own.brick).is_some_and(|brick| brick.alive && brick.boot == own.boot))
    })
}

/// The state of a brick directory.
#[derive(Debug, Clone)]
enum DirState {
    /// Its brick is served.
    Served(BrickId),
    /// It cannot be served now. Holds its brick, if known, and the reason.
    Waiting(Option<BrickId>, String),
    /// It will never be served again. Holds the reason.
    Retired(String),
}

/// A server's directories and its running bricks.
struct BrickSet {
    prepared: Arc<Prepared>,
    running: brick_server::Running,
    states: Mutex<BTreeMap<PathBuf, DirState>>,
    /// Whether the ready line has been printed.
    is_ready: AtomicBool,
}

impl BrickSet {
    fn new(
        mut prepared: Prepared,
        running: brick_server::Running,
        refused: Vec<(brick_server::Config, brick_server::Error)>,
    ) -> BrickSet {
        let unusable = std::mem::take(&mut prepared.unusable);
        let served =
            prepared.bricks().map(|(brick, dir)| (dir.to_owned(), DirState::Served(brick))).collect();
        let set = BrickSet {
            prepared: Arc::new(prepared),
            running,
            states: Mutex::new(served),
            is_ready: AtomicBool::new(false),
        };
        for unusable in unusable {
            set.set_unusable(None, unusable);
        }
        for (config, error) in refused {
            set.set_unusable(Some(config.brick), Unusable::new(&config.dir, error.into()));
        }
        // Save only now that the directories are locked, so that a rejected start changes nothing.
        for brick_dir in &set.prepared.brick_dirs {
            if matches!(set.state(&brick_dir.dir), Some(DirState::Served(_))) {
                set.save_address(brick_dir);
            }
        }
        set
    }

    /// Only the next start needs the saved address, so a failure is not fatal.
    fn save_address(&self, brick_dir: &BrickDir) {
        if let Err(error) = brick_dir.save_server(&self.prepared.server) {
            tracing::warn!("{}; the next start may need --listen and --host", errors::one_line(&error));
        }
    }

    /// Stores the addresses of `--join`, now that they have proven right.
    fn save_namespaces(&self) {
        let is_served =
            |brick_dir: &&BrickDir| matches!(self.state(&brick_dir.dir), Some(DirState::Served(_)));
        for brick_dir in self.prepared.brick_dirs.iter().filter(is_served) {
            if let Err(error) = brick_dir.save_namespaces(self.prepared.credential.namespaces()) {
                tracing::warn!("{}; the next start may need --join", errors::one_line(&error));
            }
        }
    }

    fn states(&self) -> MutexGuard<'_, BTreeMap<PathBuf, DirState>> {
        self.states.lock()
    }

    fn state(&self, dir: &Path) -> Option<DirState> {
        self.states().get(dir).cloned()
    }

    fn set(&self, dir: &Path, state: DirState) {
        self.states().insert(dir.to_owned(), state);
        if self.is_ready.load(Ordering::Relaxed) {
            notify::status(&self.summary());
        }
    }

    /// Marks a directory as unusable. Logs each reason once.
    fn set_unusable(&self, brick: Option<BrickId>, unusable: Unusable) {
        let why = errors::one_line(&unusable.why);
        let before = self.state(&unusable.dir);
        if unusable.is_permanent {
            tracing::error!(
                "{why}; this server's other bricks continue, and this one is not retried before the next start"
            );
            self.set(&unusable.dir, DirState::Retired(why));
        } else if !matches!(before, Some(DirState::Waiting(_, logged)) if logged == why) {
            tracing::error!("{why}; this server's other bricks continue, and this one is retried");
            self.set(&unusable.dir, DirState::Waiting(brick, why));
        }
    }

    /// Directories that may be served later.
    fn waiting(&self) -> Vec<PathBuf> {
        let waits =
            |(dir, state): (&PathBuf, &DirState)| matches!(state, DirState::Waiting(..)).then(|| dir.clone());
        self.states().iter().filter_map(waits).collect()
    }

    /// The known bricks that are served or waiting, with their directories.
    fn bricks(&self) -> Vec<(BrickId, PathBuf)> {
        let known = |(dir, state): (&PathBuf, &DirState)| match state {
            DirState::Served(brick) | DirState::Waiting(Some(brick), _) => Some((*brick, dir.clone())),
            DirState::Waiting(None, _) | DirState::Retired(_) => None,
        };
        self.states().iter().filter_map(known).collect()
    }

    /// The text of the ready line and of the systemd status.
    fn summary(&self) -> String {
        let states = self.states();
        let (mut served, mut others) = (Vec::new(), Vec::new());
        for (dir, state) in states.iter() {
            match state {
                DirState::Served(brick) => served.push(*brick),
                DirState::Waiting(..) | DirState::Retired(_) => others.push(dir.display().to_string()),
            }
        }
        served.sort();
        let word = if served.len() == 1 { "brick" } else { "bricks" };
        let numbers: Vec<String> = served.iter().map(BrickId::to_string).collect();
        let mut text = format!("{word} {} at {}", numbers.join(", "), self.running.endpoint());
        if !others.is_empty() {
            text.push_str(&format!("; not served, the log says why: {}", others.join(", ")));
        }
        text
    }

    /// Retries a directory until it is served or retired.
    async fn wait_for(&self, dir: &Path) {
        let mut pauses = Pauses::default();
        while matches!(self.state(dir), Some(DirState::Waiting(..))) {
            tokio::time::sleep(pauses.next_pause()).await;
            match self.try_serve(dir).await {
                Ok(brick) if matches!(self.state(dir), Some(DirState::Waiting(..))) => {
                    tracing::info!(%brick, dir = %dir.display(), "the brick is served now");
                    self.set(dir, DirState::Served(brick));
                }
                // It was removed from the cluster meanwhile.
                Ok(brick) => self.running.close(brick).await,
                Err((brick, unusable)) => self.set_unusable(brick, unusable),
            }
        }
    }

    async fn try_serve(&self, dir: &Path) -> Result<BrickId, (Option<BrickId>, Unusable)> {
        let (prepared, path) = (self.prepared.clone(), dir.to_owned());
        let cluster = prepared.credential.identity().cluster;
        let scan = move || brick_dir::usable(&path, cluster, &prepared.credential);
        let scanned = tokio::task::spawn_blocking(scan).await.context("a thread panicked");
        let brick_dir = scanned
            .map_err(|why| Unusable::new(dir, why))
            .and_then(|usable| usable)
            .map_err(|unusable| (None, unusable))?;
        let Some(brick) = brick_dir.brick.map(|brick| brick.brick) else {
            return Err((None, brick_dir.missing()));
        };
        let added = self.running.add(self.prepared.config(dir, brick)).await;
        added.map_err(|error| (Some(brick), Unusable::new(dir, error.into())))?;
        self.save_address(&brick_dir);
        Ok(brick)
    }

    /// Reports to the namespace why bricks are not served, for `status`. Such bricks send no heartbeats of their own.
    async fn report_unusable(&self, admin: &Admin) -> Infallible {
        loop {
            let waits = |state: &DirState| match state {
                DirState::Waiting(Some(brick), why) => Some((*brick, why.clone())),
                _ => None,
            };
            let unusable: Vec<(BrickId, String)> = self.states().values().filter_map(waits).collect();
            for (brick, why) in unusable {
                let report = BrickReport { failed: Some(why), ..BrickReport::default() };
                let (boot, map) = (BootId(0), MapEpoch(0));
                let request = ClusterRequest::Heartbeat { brick, boot, map, fingerprint: None, report };
                if let Err(error) = admin.cluster(request).await {
                    tracing::debug!(
                        %brick, "cannot report why the brick is not served: {}", errors::one_line(&error)
                    );
                }
            }
            tokio::time::sleep(REPORT_PAUSE).await;
        }
    }

    /// Closes and logs each brick that was removed or replaced. Returns the reasons once all directories are retired.
    async fn all_retired(&self, admin: &Admin) -> Vec<String> {
        let mut asked = Instant::now();
        loop {
            tokio::time::sleep(REJECTION_PAUSE).await;
            let refused = self.running.refusals();
            let others =
                refused.iter().filter(|(_, why, held)| *why == Status::OtherDisk && *held >= REJECTED_FOR);
            let mut found: Vec<(BrickId, Retirement)> =
                others.map(|(brick, _, _)| (*brick, Retirement::OtherDisk)).collect();
            // A brick misses its removal if its disk has failed, or if the namespace was being restored from a backup.
            let pause = if are_admitted(&self.running) { REMOVED_PAUSE_KNOWN } else { REMOVED_PAUSE };
            if refused.iter().any(|(_, why, _)| matches!(why, Status::Forbidden | Status::Revoked))
                || asked.elapsed() >= pause
            {
                asked = Instant::now();
                match admin.status().await {
                    Ok(now) => {
                        let removed =
                            self.bricks().into_iter().filter(|(brick, _)| status::is_removed(&now, *brick));
                        found.extend(removed.map(|(brick, _)| (brick, Retirement::Removed)));
                    }
                    Err(error) if error.downcast_ref() == Some(&Status::Revoked) => {
                        found
                            .extend(self.bricks().into_iter().map(|(brick, _)| (brick, Retirement::Revoked)));
                    }
                    Err(error) => {
                        tracing::debug!(
                            "cannot ask whether bricks were removed: {}",
                            errors::one_line(&error)
                        );
                    }
                }
            }
            for (brick, why) in found {
                let Some((_, dir)) = self.bricks().into_iter().find(|(known, _)| *known == brick) else {
                    continue;
                };
                let text = why.text(brick, &dir);
                self.set(&dir, DirState::Retired(text.clone()));
                self.running.close(brick).await;
                if let Err(error) = cli::setup::backups::delete(&dir) {
                    tracing::warn!("{}; they have the cluster's private key", errors::one_line(&error));
                }
                if self.retired().is_none() {
                    tracing::warn!("{text}; this server's other bricks continue");
                }
            }
            if let Some(retired) = self.retired() {
                return retired;
            }
        }
    }

    /// The reason for each directory, if all are retired.
    fn retired(&self) -> Option<Vec<String>> {
        let why =
            |state: &DirState| if let DirState::Retired(why) = state { Some(why.clone()) } else { None };
        self.states().values().map(why).collect()
    }
}

/// The reason why a directory is retired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Retirement {
    /// It was removed from the cluster.
    Removed,
    /// Another disk has replaced it, or it belongs to another brick.
    OtherDisk,
    /// The credential was revoked. That happens when the last brick that uses it is removed or replaced.
    Revoked,
}

impl Retirement {
    /// The message for the administrator.
    fn text(self, brick: BrickId, dir: &Path) -> String {
        let dir = dir.display();
        match self {
            // The namespace never removes a brick that holds the only replica of a chain.
            Retirement::Removed => format!(
                "removed from the cluster: brick {brick}. The other bricks have its data: to use {dir} again, empty \
                 it and rejoin with --join and --token"
            ),
            Retirement::Revoked => format!(
                "removed from the cluster: brick {brick}, or another disk has replaced it, or its credential was revoked. \
                 If `brickyard brick list` still shows it in this place, delete {dir}/node/server.cred. Otherwise empty \
                 {dir} (`brickyard salvage` can extract its files first). Then rejoin with --join and --token"
            ),
            Retirement::OtherDisk => format!(
                "{dir} is not brick {brick} any more: another disk has replaced it, or it belongs to another brick. \
                 To use it again, empty it (`brickyard salvage` can extract its files first) and rejoin with --join \
                 and --token"
            ),
        }
    }
}
