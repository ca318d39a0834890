//! The supervisor closes a brick when its disk has failed, and reopens it when the disk works.
//!
//! ```text
//!           disk fails; the namespace is told               a new incarnation
//!  open ──────────────────────────────────────> closed ────────────────────────> open
//!                                                 └── tried after 2 s, 4 s, ... LONGEST_PAUSE
//! ```
//!
//! 1. Unstable writes are lost with the disk. The next incarnation has another boot id, so clients replay them
//!    (`a_disk_that_comes_back_is_served_again`).
//! 2. A closed brick has no open file, so its disk can be unmounted and repaired.
//! 3. The supervisor ends when it is stopped, whatever the disk does.

use std::sync::Arc;
use std::time::Duration;

use store::ChunkStore;
use store::dir::{self, FileStore, LockedDir};
use store::state::incarnations::Incarnations;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use wire::id::{BootId, BrickId};
use wire::map::ClusterMap;
use wire::meta::{BrickReport, ClusterRequest};
use wire::net::{Endpoint, Net};

use crate::brick::{Brick, Parts};
use crate::cluster::namespace::NamespaceClient;
use crate::config::{self, Config};
use crate::disk::commit::Committer;
use crate::disk::locks::ChunkLocks;
use crate::disk::pool::Pool;
use crate::disk::running_reads::RunningReads;
use crate::disk::{Directory, Disk};
use crate::error::Error;
use crate::metrics::Metrics;
use crate::resync::dirty_range_saver;
use crate::resync::dirty_ranges::DirtyRangeLog;
use crate::server::{BrickState, Server};

/// How long abandoned requests may delay the closing of a brick.
const LINGER: Duration = Duration::from_secs(20);
/// Pause before a closed brick is opened again; twice that after each time it failed.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
/// Longest such pause.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// The pause resets after an incarnation has run this long.
const FORGIVEN_AFTER: Duration = Duration::from_secs(600);

/// Pauses between tries to open a directory, each longer than the one before, up to a minute.
#[derive(Debug)]
pub struct Pauses(Duration);

impl Default for Pauses {
    fn default() -> Self {
        Pauses(FIRST_PAUSE)
    }
}

impl Pauses {
    /// The one to make now.
    pub fn next_pause(&mut self) -> Duration {
        let pause = self.0;
        self.0 = (pause * 2).min(LONGEST_PAUSE);
        pause
    }
}

/// A brick's directory whose store is open. Nothing in it was changed.
pub struct Opened {
    held: LockedDir,
    store: FileStore,
}

/// An open directory in which the next incarnation is recorded.
pub struct Recorded {
    opened: Opened,
    boot: BootId,
    lives: Incarnations,
    saved_map: Option<ClusterMap>,
    dirty_ranges: DirtyRangeLog,
}

impl Opened {
    /// Records a new incarnation on the disk.
    ///
    /// # Errors
    /// [`Error::Dir`], also if there are no random numbers.
    pub async fn record_incarnation(self) -> Result<Recorded, Error> {
        let note = move || -> Result<_, Error> {
            let boot = BootId(u64::from_le_bytes(dir::random()?).max(1));
            let saved_map = self.held.saved_map()?;
            let lives = self.held.begin_incarnation(boot, &self.store)?;
            let dirty_ranges = dirty_range_saver::load(&self.held);
            Ok(Recorded { opened: self, boot, lives, saved_map, dirty_ranges })
        };
        tokio::task::spawn_blocking(note).await.map_err(|e| Error::Thread(std::io::Error::other(e)))?
    }
}

/// Takes a brick's directory and opens the store in it. Waits for the disk, and reads the whole index after a crash.
///
/// # Errors
/// [`Error::Dir`]; nothing was changed.
pub async fn open(config: &Config) -> Result<Opened, Error> {
    let (dir, cluster, brick, limits) = (config.dir.clone(), config.cluster, config.brick, config.limits);
    let open = move || -> Result<_, Error> {
        let held = LockedDir::acquire(&dir, cluster, Some(brick))?;
        let store = held.open(limits)?;
        Ok(Opened { held, store })
    };
    tokio::task::spawn_blocking(open).await.map_err(|e| Error::Thread(std::io::Error::other(e)))?
}

/// One brick of the process, through all its incarnations.
pub struct Supervisor {
    config: Config,
    net: Net,
    endpoint: Endpoint,
    server: Arc<Server>,
    metrics: Arc<Metrics>,
}

/// A brick from its opening to its closing.
pub struct Incarnation {
    brick: Arc<Brick>,
    began: Instant,
    stop: watch::Sender<bool>,
    loops: JoinSet<()>,
}

impl Supervisor {
    /// Of a brick that answers at `endpoint` by `server`.
    pub fn new(config: Config, net: Net, endpoint: Endpoint, server: Arc<Server>) -> Supervisor {
        Supervisor { config, net, endpoint, server, metrics: Arc::default() }
    }

    /// The brick's id.
    pub fn brick(&self) -> BrickId {
        self.config.brick
    }

    /// The counters of all incarnations.
    pub fn metrics(&self) -> Arc<Metrics> {
        self.metrics.clone()
    }

    /// Starts an incarnation. The brick answers requests when this returns.
    ///
    /// # Errors
    /// [`Error::Thread`].
    pub fn begin(&self, recorded: Recorded) -> Result<Incarnation, Error> {
        let Recorded { opened: Opened { held, store }, boot, lives, saved_map, dirty_ranges } = recorded;
        let store: Arc<dyn ChunkStore> = Arc::new(store);
        let name = format!("brick{}", self.config.brick);
        let committer = Committer::start(
            &format!("{name}-commit"),
            store.clone(),
            self.metrics.clone(),
            self.config.commit_interval,
            self.config.write_back_interval,
        );
        let store_id = held.identity.store;
        let disk = Disk {
            ring: store.start_ring(),
            store,
            committer: committer.map_err(Error::Thread)?,
            pool: Pool::start(&name, self.config.threads, config::POOL_JOBS).map_err(Error::Thread)?,
            locks: ChunkLocks::default(),
            running_reads: (self.config.limits.read_cache_bytes > 0).then(RunningReads::default),
            directory: Some(Directory { path: self.config.dir.clone(), lives: lives.into(), held }),
        };
        let brick = Arc::new(Brick::new(Parts {
            config: self.config.clone(),
            store_id,
            boot,
            endpoint: self.endpoint,
            net: self.net.clone(),
            disk,
            metrics: self.metrics.clone(),
            saved_map,
            dirty_ranges,
        }));
        // The namespace probes the brick's address during registration, so the brick must answer first.
        self.server.set_state(self.config.brick, BrickState::Open(brick.clone()));
        let (stop, stopped) = watch::channel(false);
        let loops = brick.loops(&stopped).into_iter().collect();
        tracing::info!(brick = %self.config.brick, %boot, endpoint = %self.endpoint, "serving");
        Ok(Incarnation { brick, began: Instant::now(), stop, loops })
    }

    /// Runs one incarnation after another until `stop`.
    ///
    /// # Errors
    /// [`Error::Commit`] or [`Error::Lingering`] from the last incarnation.
    pub async fn run(
        self,
        mut incarnation: Incarnation,
        mut stop: watch::Receiver<bool>,
    ) -> Result<(), Error> {
        let mut pauses = Pauses::default();
        loop {
            let stopped = tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => true,
                () = incarnation.failure() => false,
            };
            if stopped {
                self.server.set_state(self.config.brick, BrickState::Down);
                return incarnation.end().await;
            }
            if incarnation.began.elapsed() >= FORGIVEN_AFTER {
                pauses = Pauses::default();
            }
            let closed = self.close(incarnation).await;
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return Ok(()),
                next = self.reopen(closed, &mut pauses) => incarnation = next,
            }
        }
    }

    /// Closes a brick whose disk has failed. Returns its boot id and its last report.
    async fn close(&self, incarnation: Incarnation) -> (BootId, BrickReport) {
        let (boot, report) = (incarnation.brick.cluster.boot, incarnation.brick.report());
        self.server.set_state(self.config.brick, BrickState::Failed(report.clone()));
        self.report_failure(boot, &report).await;
        if let Err(error) = incarnation.end().await {
            tracing::warn!(brick = %self.config.brick, %error, "a brick whose disk failed is not closed yet");
        }
        (boot, report)
    }

    /// Opens a closed brick as soon as that can be done.
    async fn reopen(&self, (boot, mut report): (BootId, BrickReport), pauses: &mut Pauses) -> Incarnation {
        let why = report.failed.clone().unwrap_or_default();
        let mut logged = String::new();
        loop {
            tokio::time::sleep(pauses.next_pause()).await;
            let begin = async { self.begin(open(&self.config).await?.record_incarnation().await?) };
            match begin.await {
                Ok(incarnation) => return incarnation,
                Err(error) => {
                    let error = error.to_string();
                    if error != logged {
                        tracing::warn!(brick = %self.config.brick, error, "could not reopen the brick yet");
                    }
                    report.failed = Some(format!("{why}; reopening failed: {error}"));
                    self.server.set_state(self.config.brick, BrickState::Failed(report.clone()));
                    self.report_failure(boot, &report).await;
                    logged = error;
                }
            }
        }
    }

    /// Reports the failure for a brick that sends no heartbeats.
    async fn report_failure(&self, boot: BootId, report: &BrickReport) {
        let namespaces = NamespaceClient::new(self.net.clone(), self.config.namespaces.clone());
        let (brick, map, report) = (self.config.brick, wire::id::MapEpoch(0), report.clone());
        let heartbeat = ClusterRequest::Heartbeat { brick, boot, map, fingerprint: None, report };
        if let Err(error) = namespaces.ask(heartbeat).await {
            tracing::info!(brick = %self.config.brick, %error, "could not report the failure; the namespace will notice the missing heartbeats");
        }
    }
}

impl Incarnation {
    /// Returns when the disk has failed.
    async fn failure(&self) {
        while self.brick.disk.store.failure().is_none() {
            tokio::time::sleep(self.brick.config.heartbeat).await;
        }
    }

    /// Ends all work, makes everything durable where the disk works, and closes the files.
    async fn end(mut self) -> Result<(), Error> {
        // The receivers may all be gone.
        let _ = self.stop.send(true);
        while self.loops.join_next().await.is_some() {}
        let (id, disk) = (self.brick.cluster.id, self.brick.disk.clone());
        drop(self.brick);
        // Abandoned requests and disk jobs still run to their end.
        let begun = Instant::now();
        while Arc::strong_count(&disk) > 1 && begun.elapsed() < LINGER {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let closing = tokio::task::spawn_blocking(move || {
            disk.pool.close();
            let failed = disk.store.failure();
            let closed = disk.committer.close();
            (failed, closed, Arc::into_inner(disk).is_some())
        });
        let (failed, closed, gone) = closing.await.map_err(|e| Error::Thread(std::io::Error::other(e)))?;
        match failed {
            Some(why) => tracing::info!(brick = %id, why, "closed; its disk had failed before"),
            None => {
                tracing::info!(brick = %id, "stopped");
                closed.map_err(Error::Commit)?;
            }
        }
        if gone { Ok(()) } else { Err(Error::Lingering(id)) }
    }
}
