//! The handles that all concepts share: settings, the network, the database, the log and the cluster map.
//!
//! 1. While bricks prove that the state was rolled back, [`Context::propose`] and [`Context::propose_for`] reject every
//!    command.

pub mod map_cache;
pub mod map_changes;
pub mod stop;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::{Notify, watch};
use wire::id::MapEpoch;
use wire::map::ClusterMap;
use wire::meta::{ClusterReply, MemberInfo, Timestamp};
use wire::net::Net;
use wire::status::Status;

use crate::command::{Answer, Caller, Command, Op, Outcome};
use crate::config::Config;
use crate::context::map_cache::MapCache;
use crate::error::Error;
use crate::log::{Leadership, Log};
use crate::metrics::Metrics;
use crate::store::db::Db;
use crate::store::keys;
use crate::store::records::Counters;
use crate::txn::{Do, Fail, load};

/// What every request and loop of one server uses.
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
        }
    }

    /// Returns when the server stops.
    pub async fn stopped(&self) {
        // The wait cannot fail, because `self` owns the sender.
        let _ = self.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }

    /// Publishes the result of rollback detection. The caller holds the lock on the maps that bricks have seen.
    pub fn set_rolled_back(&self, is_rolled_back: bool) {
        self.rolled_back.store(is_rolled_back, Ordering::SeqCst);
    }

    /// The newest map.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.maps.current()
    }

    /// What a caller hears while this member does not lead.
    ///
    /// # Errors
    /// "Not the leader".
    pub fn leads(&self) -> Result<(), Status> {
        if *self.leading.borrow() {
            return Ok(());
        }
        match *self.log.leadership().borrow() {
            // It is about to be ready.
            Leadership::Leading { .. } => Err(Status::NotLeader(None)),
            Leadership::Following { leader } => Err(Status::NotLeader(leader)),
        }
    }

    /// Proposes a command of the service itself.
    ///
    /// # Errors
    /// What the command answers.
    pub async fn propose(&self, op: Op) -> Answer {
        if self.is_behind() {
            return Err(Status::NamespaceBehind);
        }
        self.propose_anyway(op).await
    }

    /// The same, though bricks have seen what the state does not know.
    ///
    /// # Errors
    /// What the command answers.
    pub async fn propose_anyway(&self, op: Op) -> Answer {
        let _wait = wire::trace::wait("Raft log");
        self.log.propose(Command { at: Timestamp::now(), who: None, op }).await?.answer
    }

    /// Proposes a command for a call.
    ///
    /// # Errors
    /// What the command answers.
    pub async fn propose_for(&self, who: Caller, op: Op) -> Answer {
        if self.is_behind() {
            return Err(Status::NamespaceBehind);
        }
        let _wait = wire::trace::wait("Raft log");
        self.log.propose(Command { at: Timestamp::now(), who: Some(who), op }).await?.answer
    }

    /// Makes of a failure of the store what the caller hears, logs it, and keeps it for `status`. Where others have the same state on disks of
    /// their own and go on without this member, it leaves everything to them.
    pub fn failed(&self, error: &Error) -> Status {
        if matches!(error, Error::Abandoned) {
            return Status::Busy;
        }
        tracing::error!(%error, "reading the namespace's store failed");
        self.store_failure.get_or_init(|| error.to_string());
        match error {
            // A record that makes no sense is the same everywhere; a block that can't be read is not.
            Error::Db(_) if self.log.leave_to_others() => Status::NotLeader(None),
            _ => Status::from(error),
        }
    }

    /// Numbers of things.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn counters(&self) -> Result<Counters, Error> {
        load(&*self.db, keys::COUNTERS)?.ok_or_else(|| Error::Corrupt {
            key: keys::COUNTERS.escape_ascii().to_string(),
            detail: "missing".to_owned(),
        })
    }

    /// Whether bricks have seen what the state does not know.
    pub fn is_behind(&self) -> bool {
        self.rolled_back.load(Ordering::SeqCst)
    }

    /// Reads much, on a thread that nobody waits for.
    pub async fn read_aside<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl FnOnce(&Context) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Status> {
        let this = self.clone();
        match tokio::task::spawn_blocking(move || read(&this)).await {
            Ok(reply) => reply.map_err(|error| self.failed(&error)),
            Err(error) => {
                tracing::error!(%error, "reading the namespace did not end");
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

    /// An order about bricks.
    pub async fn order(&self, op: Op) -> Result<ClusterReply, Status> {
        match self.propose(op.clone()).await? {
            Outcome::Added(brick) => {
                tracing::info!(%brick, "a brick has got its number");
                Ok(ClusterReply::Added(brick))
            }
            Outcome::Refused(why) => Ok(ClusterReply::Refused(why)),
            _ => {
                tracing::info!(order = ?op, "an order of the administrator");
                Ok(ClusterReply::Done)
            }
        }
    }

    /// The present by the machine's clock.
    pub fn wall_now(&self) -> Timestamp {
        let mut wall = Timestamp::now();
        wall.secs = wall.secs.saturating_add(self.config.clock_offset_s);
        wall
    }

    /// The members, as this one knows.
    pub fn members(&self) -> Vec<MemberInfo> {
        let endpoint = self.config.listen;
        let alone = || vec![MemberInfo { id: 0, endpoint, votes: true, leads: true, has: None, away: None }];
        self.log.servers().unwrap_or_else(alone)
    }

    /// An answer of the state, or why there is none.
    pub fn told<T>(&self, reply: Do<T>) -> Result<T, Status> {
        reply.map_err(|fail| match fail {
            Fail::Status(status) => status,
            Fail::Store(error) => self.failed(&error),
        })
    }
}
