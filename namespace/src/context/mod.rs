//! The handles that all concepts share: settings, the network, the database, the log and the cluster map.
//!
//! 1. While bricks prove that the state was rolled back, [`Context::propose`] and [`Context::propose_for`] reject every
//!    command.
//! 2. No command is proposed that a server of the cluster version could not decode
//!    (`newer_command_is_not_proposed`).
//! 3. The commands of sessions wait before the log, and not in it, so that a brick's death is recorded soon under any load.
//!    Their users take turns there (`users_take_turns_at_a_held_log`).

pub mod map_cache;
pub mod map_changes;
pub mod stop;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use wire::fair::{Permit, Semaphore};
use wire::id::MapEpoch;
use wire::map::ClusterMap;
use wire::meta::{ClockReading, ClusterReply, FsRequest, ServerInfo, Timestamp};
use wire::net::Net;
use wire::status::Status;

use crate::clock::ClusterClock;
use crate::command::{Answer, Caller, Command, Op, Outcome};
use crate::config::{Config, OVERLOADED_AFTER, SESSION_COMMANDS};
use crate::context::map_cache::MapCache;
use crate::context::stop::Stop;
use crate::error::Error;
use crate::log::{Leadership, Log};
use crate::metrics::Metrics;
use crate::store::db::Db;
use crate::store::keys;
use crate::store::records::Counters;
use crate::txn::{TxnError, TxnResult, load};

/// The handles that every request and loop of one server uses.
pub struct Context {
    /// The settings.
    pub config: Config,
    /// The transport to bricks and to other servers.
    pub net: Net,
    /// The replicated state, for reading. Only the state machine writes to it.
    pub db: Arc<Db>,
    /// The log that orders commands.
    pub log: Arc<dyn Log>,
    /// The counters of this server.
    pub metrics: Arc<Metrics>,
    /// The newest cluster map.
    pub maps: Arc<MapCache>,
    /// The message of the store's first failure, for the status.
    pub store_failure: Arc<OnceLock<String>>,
    /// Becomes true when the server stops. Waiting requests then reply at once.
    pub stopping: watch::Sender<bool>,
    /// True while this server leads and has reset its leader state for the term.
    pub leading: watch::Sender<bool>,
    /// Makes the leader check the deadlines of bricks and sessions before its next tick.
    pub liveness_check: Notify,
    /// True while a brick has seen a map that the state does not know.
    rolled_back: AtomicBool,
    /// True while a voter's disk is nearly full.
    out_of_space: AtomicBool,
    /// One permit for each command of a session that the log may still take.
    session_commands: Semaphore,
    /// The number of this server's proposals that the log has applied.
    applied_commands: AtomicU64,
    clock: Arc<Mutex<ClusterClock>>,
}

impl Context {
    /// The context of a server that does not lead yet.
    pub fn new(
        config: Config,
        net: Net,
        db: Arc<Db>,
        log: Arc<dyn Log>,
        metrics: Arc<Metrics>,
        maps: Arc<MapCache>,
        store_failure: Arc<OnceLock<String>>,
    ) -> Self {
        Self {
            config,
            net,
            db,
            log,
            metrics,
            maps,
            store_failure,
            stopping: watch::Sender::new(false),
            leading: watch::Sender::new(false),
            liveness_check: Notify::new(),
            rolled_back: AtomicBool::new(false),
            out_of_space: AtomicBool::new(false),
            session_commands: Semaphore::new(SESSION_COMMANDS),
            applied_commands: AtomicU64::new(0),
            clock: Arc::default(),
        }
    }

    /// Uses the clock that follows the times in the log.
    pub(crate) fn with_clock(self, clock: Arc<Mutex<ClusterClock>>) -> Self {
        Self { clock, ..self }
    }

    /// Keeps the cluster's clock from going back behind a time in the state.
    pub fn observe_time(&self, time: Timestamp) {
        self.clock.lock().observe(time, Timestamp::now(), std::time::Instant::now());
    }

    /// Reads the cluster's clock and the system clock.
    pub fn read_clock(&self) -> ClockReading {
        let mut clock = self.clock.lock();
        // In this order, a delay between the two readings cannot put the cluster's clock ahead of the system clock.
        let before = std::time::Instant::now();
        let system = Timestamp::now();
        let after = std::time::Instant::now();
        ClockReading { time: clock.now(system, before..after), system }
    }

    /// Returns when the server stops.
    pub async fn stopped(&self) {
        // The wait cannot fail, because `self` owns the sender.
        let _ = self.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }

    /// Runs one pass of a loop, unless a rollback is detected, and then waits for [`Config::sweep`]. Returns false as
    /// soon as the loop must stop.
    pub async fn sweep(&self, stop: &mut Stop, pass: impl Future<Output = Result<(), Error>>) -> bool {
        let round = async {
            if !self.is_rolled_back()
                && let Err(error) = pass.await
            {
                self.store_failed(&error);
            }
            tokio::time::sleep(self.config.sweep).await;
        };
        tokio::select! {
            () = stop::stopped(stop) => false,
            () = round => true,
        }
    }

    /// Publishes the result of rollback detection. The caller holds the lock on the maps that bricks have seen.
    pub fn set_rolled_back(&self, is_rolled_back: bool) {
        self.rolled_back.store(is_rolled_back, Ordering::SeqCst);
    }

    /// The newest map.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.maps.current()
    }

    /// Checks that this server is the leader.
    ///
    /// # Errors
    /// [`Status::NotLeader`], with the leader if it is known.
    pub fn check_leader(&self) -> Result<(), Status> {
        if *self.leading.borrow() {
            return Ok(());
        }
        match *self.log.leadership().borrow() {
            // This server was elected, but has not reset its leader state yet.
            Leadership::Leading { .. } => Err(Status::NotLeader(None)),
            Leadership::Following { leader } => Err(Status::NotLeader(leader)),
        }
    }

    /// Proposes a command that belongs to no session.
    ///
    /// # Errors
    /// If a rollback was detected, the log rejects the command, or the command fails.
    pub async fn propose(&self, op: Op) -> Answer {
        self.propose_as(None, op).await
    }

    /// Like [`Self::propose`], but also while a rollback is detected.
    ///
    /// # Errors
    /// If the log rejects the command, or the command fails.
    pub async fn propose_anyway(&self, op: Op) -> Answer {
        self.submit(None, op).await
    }

    /// Proposes a command for a request of a session.
    ///
    /// # Errors
    /// If a rollback was detected, the log rejects the command, or the command fails.
    pub async fn propose_for(&self, caller: Caller, op: Op) -> Answer {
        self.propose_as(Some(caller), op).await
    }

    /// [`Self::propose_for`] if there is a caller, and otherwise [`Self::propose`].
    ///
    /// # Errors
    /// If a rollback was detected, the log rejects the command, or the command fails.
    pub async fn propose_as(&self, caller: Option<Caller>, op: Op) -> Answer {
        if self.is_rolled_back() {
            return Err(Status::NamespaceBehind);
        }
        self.submit(caller, op).await
    }

    async fn submit(&self, caller: Option<Caller>, op: Op) -> Answer {
        let allowed = self.map().version().max(op.raises_version_to());
        if !wire::codec::version_of(&op).is_ok_and(|version| version <= allowed) {
            tracing::warn!(allowed, "rejected a command that is newer than the cluster version");
            return Err(Status::Malformed);
        }
        let _wait = wire::trace::wait("Raft log");
        // A holder has only seconds to release a broken lock.
        let releases_lock = matches!(
            op,
            Op::Fs(FsRequest::Unlock { .. } | FsRequest::DropLocks { .. } | FsRequest::ReturnLocks(_))
        );
        let _turn =
            if caller.is_some() && !releases_lock { Some(self.turn_of_session().await?) } else { None };
        let committed = self.log.propose(Command { at: self.read_clock().time, caller, op }).await?;
        self.applied_commands.fetch_add(1, Ordering::Relaxed);
        committed.answer
    }

    /// Waits until the log may take another command of a session (invariant 3).
    async fn turn_of_session(&self) -> Result<Permit<'_>, Status> {
        if let Some(turn) = self.session_commands.try_acquire(1) {
            return Ok(turn);
        }
        let before = self.applied_commands.load(Ordering::Relaxed);
        match tokio::time::timeout(OVERLOADED_AFTER, self.session_commands.acquire(1)).await {
            Ok(turn) => Ok(turn),
            _ if self.applied_commands.load(Ordering::Relaxed) == before => Err(Status::Busy),
            _ => Err(Status::OVERLOADED),
        }
    }

    /// Whether a voter's disk is nearly full.
    pub fn is_out_of_space(&self) -> bool {
        self.out_of_space.load(Ordering::Relaxed)
    }

    /// Sets [`Self::is_out_of_space`], and returns its previous value.
    pub fn set_out_of_space(&self, is_out_of_space: bool) -> bool {
        self.out_of_space.swap(is_out_of_space, Ordering::Relaxed)
    }

    /// Logs a failure of the store, keeps it for the status, and returns the error for the caller. After a database
    /// error, this server withdraws if the other servers can continue without it.
    pub fn store_failed(&self, error: &Error) -> Status {
        if matches!(error, Error::Abandoned) {
            return Status::Busy;
        }
        tracing::error!(%error, "could not read the namespace's store");
        self.store_failure.get_or_init(|| error.to_string());
        match error {
            // An invalid record is the same on all servers, but an unreadable block is local.
            Error::Db(_) if self.log.leave_to_others() => Status::NotLeader(None),
            _ => Status::from(error),
        }
    }

    /// Reads the global counters.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn counters(&self) -> Result<Counters, Error> {
        load(&*self.db, keys::COUNTERS)?.ok_or_else(|| Error::Corrupt {
            key: keys::COUNTERS.escape_ascii().to_string(),
            detail: "missing".to_owned(),
        })
    }

    /// Whether a brick has seen a map that the state does not know.
    pub fn is_rolled_back(&self) -> bool {
        self.rolled_back.load(Ordering::SeqCst)
    }

    /// Runs a long read on a blocking thread.
    pub async fn read_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl FnOnce(&Context) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Status> {
        let this = self.clone();
        match tokio::task::spawn_blocking(move || read(&this)).await {
            Ok(reply) => reply.map_err(|error| self.store_failed(&error)),
            Err(error) => {
                tracing::error!(%error, "a read of the namespace panicked or was cancelled");
                Err(Status::Busy)
            }
        }
    }

    /// The reply that carries the whole map.
    pub fn map_reply(&self) -> ClusterReply {
        ClusterReply::Map(self.map().as_ref().clone())
    }

    /// The changes since the caller's map if they are kept, and otherwise the whole map.
    pub fn map_since(&self, known: MapEpoch) -> ClusterReply {
        if known == self.map().epoch {
            return ClusterReply::MapChanges(Vec::new());
        }
        let changes = self.maps.changes_since(known);
        changes.map_or_else(|| self.map_reply(), ClusterReply::MapChanges)
    }

    /// Proposes an administrator's command about bricks, and converts its outcome to a reply.
    pub async fn propose_admin(&self, op: Op) -> Result<ClusterReply, Status> {
        match self.propose(op.clone()).await? {
            Outcome::Added(brick) => {
                tracing::info!(%brick, "allocated the number of a new brick");
                Ok(ClusterReply::Added(brick))
            }
            Outcome::Rejected(rejection) => Ok(ClusterReply::Rejected(rejection)),
            _ => {
                tracing::info!(command = ?op, "applied an administrator's command");
                Ok(ClusterReply::Done)
            }
        }
    }

    /// The time on the system clock, plus the configured offset.
    pub fn wall_now(&self) -> Timestamp {
        let mut wall = Timestamp::now();
        wall.secs = wall.secs.saturating_add(self.config.clock_offset_s);
        wall
    }

    /// The namespace servers as this one knows them.
    pub fn servers(&self) -> Vec<ServerInfo> {
        let endpoint = self.config.listen;
        let standalone = || {
            vec![ServerInfo {
                id: 0,
                endpoint,
                votes: true,
                leads: true,
                last_log_index: None,
                down: None,
                disk: None.into(),
            }]
        };
        self.log.servers().unwrap_or_else(standalone)
    }

    /// Converts the failure of a query to the error for the caller. A failure of the store is also logged.
    pub fn to_status<T>(&self, reply: TxnResult<T>) -> Result<T, Status> {
        reply.map_err(|fail| match fail {
            TxnError::Status(status) => status,
            TxnError::Store(error) => self.store_failed(&error),
        })
    }
}
