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
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use brick_server::Pauses;
use cli::admin::status;
use cli::connect::connection::Admin;
use cli::dirs::brick_dir::{self, Place, Server, Unfit};
use cli::process::life::{self, Ending};
use cli::process::notify;
use cli::term::errors;
use futures_util::future::join_all;
use tokio::time::Instant;
use wire::id::{BootId, BrickId, MapEpoch};
use wire::meta::{BrickReport, ClusterRequest};
use wire::net::{Credential, Endpoint, Net};
use wire::status::Status;

use crate::roles::exporter::{self, Exporter};
use crate::roles::renewal;

/// The interval of the poll for the bricks' admission.
const PAUSE: Duration = Duration::from_millis(20);
/// The interval of the poll for rejected registrations.
const LOOK_PAUSE: Duration = Duration::from_secs(1);
/// A disk is retired after the namespace has rejected it as the wrong disk for this long.
const REFUSED_FOR: Duration = Duration::from_secs(2);
/// The interval at which unserved bricks are reported to the namespace.
const TELL_PAUSE: Duration = Duration::from_secs(2);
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
    pub places: Vec<Place>,
    /// The directories that cannot be served.
    pub unfit: Vec<Unfit>,
    /// See [`brick_server::Config::copy_bytes_per_second`]. `None` means the default.
    pub copy_rate: Option<u64>,
}

impl Prepared {
    /// The bricks, with their directories.
    pub fn bricks(&self) -> impl Iterator<Item = (BrickId, &Path)> {
        self.places.iter().filter_map(|place| Some((place.brick?.brick, place.dir.as_path())))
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
        brick_server::Config { copy_bytes_per_second, ..usual }
    }
}

/// Serves the usable bricks until a signal arrives or all directories are retired.
///
/// # Errors
/// No brick can be served, or a brick was not closed cleanly.
pub async fn serve(prepared: Prepared, exporter: Exporter, mut ending: Ending) -> Result<ExitCode> {
    let net = prepared.net.clone();
    let admin = Admin::over(net.clone(), prepared.credential.namespaces().to_vec())?;
    renewal::follow(net.clone(), prepared.places.iter().map(Place::credential_file).collect())?;
    let configs = prepared.bricks().map(|(brick, dir)| prepared.config(dir, brick)).collect();
    let (running, refused) = tokio::select! {
        started = brick_server::start_all(configs, net.clone()) => started?,
        // Opening a hung disk never returns.
        () = ending.asked() => return Ok(ExitCode::SUCCESS),
    };
    let crew = Crew::new(prepared, running, refused);
    let life = async {
        let_in(&crew.running).await;
        crew.remember_namespaces();
        life::ready(&crew.summary())?;
        crew.is_ready.store(true, Ordering::Relaxed);
        std::future::pending::<Result<ExitCode>>().await
    };
    let waiting = async {
        join_all(crew.waiting().iter().map(|dir| crew.wait_for(dir))).await;
        std::future::pending::<Result<ExitCode>>().await
    };
    let lived = tokio::select! {
        lived = life => lived,
        never = waiting => never,
        never = crew.tell_of_unfit(&admin) => match never {},
        () = exporter.serve("brick", || exporter::bricks(&crew.running, &net)) => Ok(ExitCode::SUCCESS),
        () = ending.asked() => Ok(ExitCode::SUCCESS),
        why = crew.all_over(&admin) => {
            errors::say(&anyhow!("{}", why.join("; and ")));
            // All of its bricks were removed from the cluster or replaced.
            Ok(ExitCode::from(life::OVER))
        }
    };
    let stopped = crew.running.stop().await.context("a brick could not be closed cleanly");
    let code = lived?;
    stopped?;
    Ok(code)
}

/// Returns when the namespace has admitted the current incarnation of every brick.
async fn let_in(running: &brick_server::Running) {
    while !are_known(running) {
        tokio::time::sleep(PAUSE).await;
    }
}

/// Whether the last cluster map has the current incarnation of every brick.
fn are_known(running: &brick_server::Running) -> bool {
    let registrations = running.registrations();
    running.map().is_some_and(|map| {
        registrations
            .iter()
            .all(|own| map.bricks.get(&own.brick).is_some_and(|brick| brick.alive && brick.boot == own.boot))
    })
}

/// The state of a brick directory.
#[derive(Debug, Clone)]
enum Standing {
    /// Its brick is served.
    Served(BrickId),
    /// It cannot be served now. Holds its brick, if known, and the reason.
    Waits(Option<BrickId>, String),
    /// It will never be served again. Holds the reason.
    Over(String),
}

/// A server's directories and its running bricks.
struct Crew {
    prepared: Arc<Prepared>,
    running: brick_server::Running,
    standings: Mutex<BTreeMap<PathBuf, Standing>>,
    /// Whether the ready line has been printed.
    is_ready: AtomicBool,
}

impl Crew {
    fn new(
        mut prepared: Prepared,
        running: brick_server::Running,
        refused: Vec<(brick_server::Config, brick_server::Error)>,
    ) -> Crew {
        let unfit = std::mem::take(&mut prepared.unfit);
        let served =
            prepared.bricks().map(|(brick, dir)| (dir.to_owned(), Standing::Served(brick))).collect();
        let crew = Crew {
            prepared: Arc::new(prepared),
            running,
            standings: Mutex::new(served),
            is_ready: AtomicBool::new(false),
        };
        for unfit in unfit {
            crew.set_unfit(None, unfit);
        }
        for (config, error) in refused {
            crew.set_unfit(Some(config.brick), Unfit::new(&config.dir, error.into()));
        }
        // Save only now that the directories are locked, so that a rejected start changes nothing.
        for place in &crew.prepared.places {
            if matches!(crew.standing(&place.dir), Some(Standing::Served(_))) {
                crew.remember(place);
            }
        }
        crew
    }

    /// Only the next start needs the saved address, so a failure is not fatal.
    fn remember(&self, place: &Place) {
        if let Err(error) = place.remember_server(&self.prepared.server) {
            tracing::warn!("{}; the next start may need --listen and --host", errors::one_line(&error));
        }
    }

    /// Stores the addresses of `--join`, now that they have proven right.
    fn remember_namespaces(&self) {
        let is_served = |place: &&Place| matches!(self.standing(&place.dir), Some(Standing::Served(_)));
        for place in self.prepared.places.iter().filter(is_served) {
            if let Err(error) = place.remember_namespaces(self.prepared.credential.namespaces()) {
                tracing::warn!("{}; the next start may need --join", errors::one_line(&error));
            }
        }
    }

    fn standings(&self) -> MutexGuard<'_, BTreeMap<PathBuf, Standing>> {
        self.standings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn standing(&self, dir: &Path) -> Option<Standing> {
        self.standings().get(dir).cloned()
    }

    fn set(&self, dir: &Path, standing: Standing) {
        self.standings().insert(dir.to_owned(), standing);
        if self.is_ready.load(Ordering::Relaxed) {
            notify::status(&self.summary());
        }
    }

    /// Marks a directory as unusable. Logs each reason once.
    fn set_unfit(&self, brick: Option<BrickId>, unfit: Unfit) {
        let why = errors::one_line(&unfit.why);
        let before = self.standing(&unfit.dir);
        if unfit.lasts {
            tracing::error!(
                "{why}; this server's other bricks continue, and this one is not retried before the next start"
            );
            self.set(&unfit.dir, Standing::Over(why));
        } else if !matches!(before, Some(Standing::Waits(_, told)) if told == why) {
            tracing::error!("{why}; this server's other bricks continue, and this one is retried");
            self.set(&unfit.dir, Standing::Waits(brick, why));
        }
    }

    /// Directories that may be served later.
    fn waiting(&self) -> Vec<PathBuf> {
        let waits = |(dir, standing): (&PathBuf, &Standing)| {
            matches!(standing, Standing::Waits(..)).then(|| dir.clone())
        };
        self.standings().iter().filter_map(waits).collect()
    }

    /// The known bricks that are served or waiting, with their directories.
    fn bricks(&self) -> Vec<(BrickId, PathBuf)> {
        let known = |(dir, standing): (&PathBuf, &Standing)| match standing {
            Standing::Served(brick) | Standing::Waits(Some(brick), _) => Some((*brick, dir.clone())),
            Standing::Waits(None, _) | Standing::Over(_) => None,
        };
        self.standings().iter().filter_map(known).collect()
    }

    /// The text of the ready line and of the systemd status.
    fn summary(&self) -> String {
        let standings = self.standings();
        let (mut served, mut others) = (Vec::new(), Vec::new());
        for (dir, standing) in standings.iter() {
            match standing {
                Standing::Served(brick) => served.push(*brick),
                Standing::Waits(..) | Standing::Over(_) => others.push(dir.display().to_string()),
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
        while matches!(self.standing(dir), Some(Standing::Waits(..))) {
            tokio::time::sleep(pauses.next_pause()).await;
            match self.take_up(dir).await {
                Ok(brick) if matches!(self.standing(dir), Some(Standing::Waits(..))) => {
                    tracing::info!(%brick, dir = %dir.display(), "the brick is served now");
                    self.set(dir, Standing::Served(brick));
                }
                // It was removed from the cluster meanwhile.
                Ok(brick) => self.running.close(brick).await,
                Err((brick, unfit)) => self.set_unfit(brick, unfit),
            }
        }
    }

    async fn take_up(&self, dir: &Path) -> Result<BrickId, (Option<BrickId>, Unfit)> {
        let (prepared, path) = (self.prepared.clone(), dir.to_owned());
        let cluster = prepared.credential.identity().cluster;
        let look = move || brick_dir::fit(&path, cluster, &prepared.credential);
        let looked = tokio::task::spawn_blocking(look).await.context("a thread panicked");
        let place =
            looked.map_err(|why| Unfit::new(dir, why)).and_then(|fit| fit).map_err(|unfit| (None, unfit))?;
        let Some(brick) = place.brick.map(|brick| brick.brick) else { return Err((None, place.missing())) };
        let added = self.running.add(self.prepared.config(dir, brick)).await;
        added.map_err(|error| (Some(brick), Unfit::new(dir, error.into())))?;
        self.remember(&place);
        Ok(brick)
    }

    /// Reports to the namespace why bricks are not served, for `status`. Such bricks send no heartbeats of their own.
    async fn tell_of_unfit(&self, admin: &Admin) -> Infallible {
        loop {
            let waits = |standing: &Standing| match standing {
                Standing::Waits(Some(brick), why) => Some((*brick, why.clone())),
                _ => None,
            };
            let unfit: Vec<(BrickId, String)> = self.standings().values().filter_map(waits).collect();
            for (brick, why) in unfit {
                let report = BrickReport { failed: Some(why), ..BrickReport::default() };
                let (boot, map) = (BootId(0), MapEpoch(0));
                let tell = ClusterRequest::Heartbeat { brick, boot, map, mark: None, report };
                if let Err(error) = admin.cluster(tell).await {
                    tracing::debug!(
                        %brick, "cannot report why the brick is not served: {}", errors::one_line(&error)
                    );
                }
            }
            tokio::time::sleep(TELL_PAUSE).await;
        }
    }

    /// Closes and logs each brick that was removed or replaced. Returns the reasons once all directories are retired.
    async fn all_over(&self, admin: &Admin) -> Vec<String> {
        let mut asked = Instant::now();
        loop {
            tokio::time::sleep(LOOK_PAUSE).await;
            let refused = self.running.refusals();
            let others =
                refused.iter().filter(|(_, why, held)| *why == Status::OtherDisk && *held >= REFUSED_FOR);
            let mut found: Vec<(BrickId, Over)> =
                others.map(|(brick, _, _)| (*brick, Over::OtherDisk)).collect();
            // A brick misses its removal if its disk has failed, or if the namespace was being restored from a backup.
            let pause = if are_known(&self.running) { REMOVED_PAUSE_KNOWN } else { REMOVED_PAUSE };
            if refused.iter().any(|(_, why, _)| *why == Status::Forbidden) || asked.elapsed() >= pause {
                asked = Instant::now();
                match admin.status().await {
                    Ok(now) => {
                        let removed =
                            self.bricks().into_iter().filter(|(brick, _)| status::is_removed(&now, *brick));
                        found.extend(removed.map(|(brick, _)| (brick, Over::Removed)));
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
                self.set(&dir, Standing::Over(text.clone()));
                self.running.close(brick).await;
                if self.over().is_none() {
                    tracing::warn!("{text}; this server's other bricks continue");
                }
            }
            if let Some(over) = self.over() {
                return over;
            }
        }
    }

    /// The reason for each directory, if all are retired.
    fn over(&self) -> Option<Vec<String>> {
        let why =
            |standing: &Standing| if let Standing::Over(why) = standing { Some(why.clone()) } else { None };
        self.standings().values().map(why).collect()
    }
}

/// The reason why a directory is retired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Over {
    /// It was removed from the cluster.
    Removed,
    /// Another disk has replaced it, or it belongs to another brick.
    OtherDisk,
}

impl Over {
    /// The message for the administrator.
    fn text(self, brick: BrickId, dir: &Path) -> String {
        let dir = dir.display();
        match self {
            // The namespace never removes a brick that holds the only replica of a chain.
            Over::Removed => format!(
                "removed from the cluster: brick {brick}. The other bricks have its data: to use {dir} again, empty \
                 it and rejoin with --join and --token"
            ),
            Over::OtherDisk => format!(
                "{dir} is not brick {brick} any more: another disk has replaced it, or it belongs to another brick. \
                 To use it again, empty it (`brickyard salvage` can extract its files first) and rejoin with --join \
                 and --token"
            ),
        }
    }
}
