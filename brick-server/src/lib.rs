//! The data service: bricks store chunks and replicate them in chains.
//!
//! Each module imports only modules below it in this table. It holds the state, the RPC handlers and the loops of one
//! concept.
//!
//! | Module | Concept |
//! |---|---|
//! | `supervisor`, `opening`, `server` | the bricks of one process, from opening to failure and reopening |
//! | `brick` | one incarnation: it connects the modules below and routes requests |
//! | `write`, `truncate` | writes, clones and cut-through; chunk truncation |
//! | `resync` | peering, resync and reconciliation |
//! | `read` | reads, listings and version queries |
//! | `repair` | corrupt blocks, scrub, handoff and the paths for salvage |
//! | `cluster` | the map, fencing, heartbeats, access control and requests to peers |
//! | `disk` | disk threads, the committer and chunk locks |
//!
//! Below all of them, the [`store`] crate keeps crash-safe, checksummed chunks on one disk.
//!
//! 1. A committed write is on stable storage (see [`store`]).
//! 2. Serving replicas never show different bytes for one version. A write is acknowledged when all of them have it
//!    (`writers_race_and_copies_agree`).
//! 3. No read returns bytes that fail their checksum (`a_flipped_byte_is_repaired`), or an older version than one that
//!    was acknowledged before (`a_restarted_member_catches_up_before_it_reads`).
//! 4. An ended session changes nothing (`a_blocked_session_changes_nothing`).
//! 5. A brick whose disk has failed serves again, as a new incarnation, when the disk works.
//!
//! This crate knows nothing of directories, file attributes or leases. The namespace decides which bricks are alive and
//! which form a chain.

mod brick;
mod cluster;
mod config;
mod disk;
mod error;
mod metrics;
mod opening;
mod read;
mod repair;
mod resync;
mod server;
#[cfg(test)]
mod sim;
mod supervisor;
mod truncate;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use store::dir;
use tokio::sync::watch;
use tokio::task::JoinSet;
use wire::brick::BrickProtocol;
use wire::id::{BrickId, ClusterId, StoreId};
use wire::map::ClusterMap;
use wire::meta::{BrickRegistration, BrickReport};
use wire::net::{Endpoint, Net, Service, Serving, typed::Typed};
use wire::status::Status;

use brick::Brick;
pub use config::Config;
pub use error::Error;
use metrics::Metrics;
pub use metrics::Snapshot;
use opening::{Opening, Openings};
use server::{BrickState, Server};
pub use supervisor::Pauses;
use supervisor::Supervisor;

/// How long a stopping server waits for running requests.
const DRAIN: Duration = Duration::from_secs(3);

/// Formats an empty brick directory.
///
/// # Errors
/// [`Error::Dir`] if the directory is not empty or not writable.
pub fn format(dir: &Path, cluster: ClusterId, brick: BrickId) -> Result<StoreId, Error> {
    Ok(dir::format(dir, cluster, brick)?)
}

/// Like [`format()`], with a store id that was chosen before the brick had a number.
///
/// # Errors
/// See [`format()`].
pub fn format_as(dir: &Path, cluster: ClusterId, brick: BrickId, store: StoreId) -> Result<(), Error> {
    Ok(dir::format_as(dir, cluster, brick, store)?)
}

/// Reads the identity of a brick directory.
///
/// # Errors
/// [`Error::Dir`] if it is not a brick, is damaged or has another format.
pub fn identify(dir: &Path) -> Result<dir::Identity, Error> {
    Ok(dir::identify(dir)?)
}

/// A running brick server. Call [`Running::stop`]: dropping it leaves its tasks running.
pub struct Running {
    serving: Serving,
    server: Arc<Server>,
    net: Net,
    listen: Endpoint,
    cluster: ClusterId,
    supervised: Mutex<Supervised>,
}

/// The bricks of a server that have a supervisor.
#[derive(Default)]
struct Supervised {
    metrics: Vec<(BrickId, Arc<Metrics>)>,
    /// The stop signal of each supervisor.
    stops: BTreeMap<BrickId, watch::Sender<bool>>,
    supervisors: JoinSet<Result<(), Error>>,
    /// The bricks that were still opening when the server started.
    openings: BTreeMap<BrickId, Opening>,
}

/// Opens a brick and serves it. The future is boxed so that the server is compiled here, and not in each caller.
///
/// # Errors
/// See [`Error`]. A rejected directory stays unchanged.
#[inline(never)]
pub fn start(config: Config, net: Net) -> BoxFuture<'static, Result<Running, Error>> {
    Box::pin(async { Ok(start_all(vec![config], net).await?.0) })
}

/// A running server, and the bricks that it could not open, each with its error.
pub type Started = (Running, Vec<(Config, Error)>);

/// Opens several bricks and serves them at one endpoint. It succeeds if at least one of them opens.
///
/// # Errors
/// See [`Error`]. No brick is served then.
#[inline(never)]
pub fn start_all(configs: Vec<Config>, net: Net) -> BoxFuture<'static, Result<Started, Error>> {
    Box::pin(open_and_serve(configs, net))
}

async fn open_and_serve(configs: Vec<Config>, net: Net) -> Result<Started, Error> {
    let (listen, cluster) = configs.first().map(|c| (c.listen, c.cluster)).ok_or(Error::Config)?;
    if configs.iter().any(|c| c.listen != listen || c.cluster != cluster) {
        return Err(Error::Config);
    }
    let server = Arc::new(Server::new(configs.iter().map(|config| config.brick)));
    // Open all bricks before listening, so that a start in which all fail has no effect.
    let mut taken = BTreeSet::new();
    let (configs, twice): (Vec<Config>, Vec<Config>) =
        configs.into_iter().partition(|config| taken.insert(config.brick));
    let Openings { opened, mut refused, slow } = opening::open_all(configs).await;
    refused.extend(twice.into_iter().map(|config| {
        let twice = Error::Twice { brick: config.brick, dir: config.dir.clone() };
        (config, twice)
    }));
    let mut recorded = Vec::new();
    for (config, open) in opened {
        match open.record_incarnation().await {
            Ok(incarnation) => recorded.push((config, incarnation)),
            Err(error) => refused.push((config, error)),
        }
    }
    if recorded.is_empty() {
        let mut refused = refused.into_iter();
        let first = refused.next().map_or(Error::Config, |(_, error)| error);
        for (config, error) in refused {
            tracing::error!(brick = %config.brick, %error, "cannot serve a brick");
        }
        return Err(first);
    }
    // A brick registers with its endpoint, so the listener comes first.
    let handler = Typed::<BrickProtocol, _>::handler(server.clone());
    let serving = net.serve(&listen, Service::Brick, handler).await?;
    let running = Running { serving, server, net, listen, cluster, supervised: Mutex::default() };
    for (config, incarnation) in recorded {
        running.supervise(config, incarnation)?;
    }
    for opening in slow {
        let config = opening.config.clone();
        let slow = Error::Slow { dir: config.dir.clone() };
        running.supervised.lock().openings.insert(config.brick, opening);
        refused.push((config, slow));
    }
    for (config, error) in &refused {
        if !matches!(error, Error::Twice { .. }) {
            let report = BrickReport { failed: Some(error.to_string()), ..BrickReport::default() };
            running.server.set_state(config.brick, BrickState::Failed(report));
        }
    }
    Ok((running, refused))
}

impl Running {
    /// Opens one more brick and serves it beside the others.
    ///
    /// # Errors
    /// See [`Error`]. The other bricks keep serving.
    #[inline(never)]
    pub fn add(&self, config: Config) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.open_and_supervise(config))
    }

    async fn open_and_supervise(&self, config: Config) -> Result<(), Error> {
        if config.listen != self.listen || config.cluster != self.cluster {
            return Err(Error::Config);
        }
        if self.supervised.lock().stops.contains_key(&config.brick) {
            return Err(Error::Twice { brick: config.brick, dir: config.dir });
        }
        let begun = self
            .supervised
            .lock()
            .openings
            .remove(&config.brick)
            .filter(|begun| begun.config.dir == config.dir);
        let opened = begun.unwrap_or_else(|| Opening::begin(config.clone())).end().await?;
        let incarnation = opened.record_incarnation().await?;
        self.supervise(config, incarnation)
    }

    /// Starts a brick under a supervisor.
    fn supervise(&self, config: Config, incarnation: supervisor::Recorded) -> Result<(), Error> {
        let supervisor =
            Supervisor::new(config, self.net.clone(), self.serving.endpoint(), self.server.clone());
        let incarnation = supervisor.begin(incarnation)?;
        let (stop, stopped) = watch::channel(false);
        let mut supervised = self.supervised.lock();
        supervised.metrics.push((supervisor.brick(), supervisor.metrics()));
        supervised.stops.insert(supervisor.brick(), stop);
        supervised.supervisors.spawn(supervisor.run(incarnation, stopped));
        Ok(())
    }

    /// The endpoint at which the server listens.
    pub fn endpoint(&self) -> Endpoint {
        self.serving.endpoint()
    }

    /// The registration that each open brick sends to the namespace.
    pub fn registrations(&self) -> Vec<BrickRegistration> {
        self.server.open().iter().map(|brick| brick.cluster.registration.clone()).collect()
    }

    /// The report of each open or failed brick.
    pub fn reports(&self) -> Vec<(BrickId, BrickReport)> {
        let report = |(id, state)| match state {
            BrickState::Open(brick) => Some((id, brick.report())),
            BrickState::Failed(report) => Some((id, report)),
            BrickState::Down => None,
        };
        self.server.states().into_iter().filter_map(report).collect()
    }

    /// The counters of each brick.
    pub fn metrics(&self) -> Vec<(BrickId, Snapshot)> {
        self.supervised.lock().metrics.iter().map(|(brick, metrics)| (*brick, metrics.snapshot())).collect()
    }

    /// The counters of each open brick's store. They start at 0 when a brick is reopened.
    pub fn store_counters(&self) -> Vec<(BrickId, store::StoreCounters)> {
        self.server.open().iter().map(|brick| (brick.cluster.id, brick.disk.store.counters())).collect()
    }

    /// The newest cluster map that any of the bricks has.
    pub fn map(&self) -> Option<Arc<ClusterMap>> {
        self.server.open().iter().map(|brick| brick.cluster.map()).max_by_key(|map| map.epoch)
    }

    /// The bricks that the namespace rejects, with the reason and its age.
    pub fn refusals(&self) -> Vec<(BrickId, Status, Duration)> {
        let refused =
            |brick: &Arc<Brick>| brick.cluster.rejection().map(|(why, since)| (brick.cluster.id, why, since));
        self.server.open().iter().filter_map(refused).collect()
    }

    /// Permanently closes one brick and unlocks its directory. [`Running::stop`] returns any error from that.
    pub async fn close(&self, brick: BrickId) {
        let stop = self.supervised.lock().stops.remove(&brick);
        if let Some(stop) = stop {
            // The supervisor may have ended already.
            let _ = stop.send(true);
            stop.closed().await;
        }
        self.server.leave(brick);
    }

    /// Ends running requests, makes everything durable and unlocks the directories. A brick whose disk has failed is
    /// only unlocked: it has reported the failure and has acknowledged nothing since.
    ///
    /// # Errors
    /// [`Error::Commit`] if an acknowledged write could not be made durable, [`Error::Lingering`] if a request still
    /// uses a brick.
    pub async fn stop(self) -> Result<(), Error> {
        self.end(DRAIN, false).await
    }

    /// Simulates a crash, for tests. The server neither commits nor notifies the namespace, so uncommitted writes are
    /// lost.
    ///
    /// # Errors
    /// [`Error::Lingering`] if a request still uses a brick.
    pub async fn crash(self) -> Result<(), Error> {
        self.end(Duration::ZERO, true).await
    }

    async fn end(self, patience: Duration, crash: bool) -> Result<(), Error> {
        for brick in self.server.open() {
            brick.cluster.reachability.stop();
            if crash {
                brick.disk.store.fail("crashed on purpose".to_owned());
            } else if brick.config.farewell {
                brick.cluster.say_goodbye().await;
            }
        }
        self.serving.stop(patience).await;
        let mut supervised = self.supervised.into_inner();
        for stop in supervised.stops.values() {
            // The supervisor may have ended already.
            let _ = stop.send(true);
        }
        let mut done = Ok(());
        while let Some(ended) = supervised.supervisors.join_next().await {
            if let Err(error) = ended.unwrap_or_else(|e| Err(Error::Thread(std::io::Error::other(e)))) {
                done = Err(error);
            }
        }
        done
    }
}
