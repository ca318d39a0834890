//! One running namespace server. It composes the concepts and owns the work that involves several of them.
//!
//! [`startup`] opens the directory and starts the log, and [`dispatch`] passes each request to its concept. [`observer`]
//! reports each applied batch to the concepts, and [`term`] runs their loops while this server leads.

mod dispatch;
pub(crate) mod liveness;
mod namespace;
mod observer;
mod pools;
mod rollback;
pub(crate) mod solo;
mod startup;
mod status;
pub(crate) mod term;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::{info, warn};
use wire::map::ClusterMap;
use wire::net::{Endpoint, Serving};

use crate::log::Leadership;
use crate::metrics::Snapshot;
use crate::raft::loops::removal;
use crate::raft::raft_log::RaftLog;
use crate::server::namespace::Namespace;
use crate::server::solo::Solo;
use crate::store::hold::DirGuard;

pub use startup::start;

/// How long each step of a stop waits for requests and threads to finish.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A running server. Dropping it stops it abruptly, which loses no acknowledged change.
pub struct Running {
    serving: Serving,
    namespace: Arc<Namespace>,
    log_kind: LogKind,
    dir_guard: DirGuard,
    stop: watch::Sender<bool>,
    terms: JoinHandle<()>,
}

/// The implementation of the log.
#[derive(Clone)]
enum LogKind {
    Solo(Arc<Solo>),
    Raft(Arc<RaftLog>),
}

impl Running {
    /// The address that it listens at. If the settings gave port 0, this has the real port.
    pub fn endpoint(&self) -> Endpoint {
        self.serving.endpoint()
    }

    /// The newest map.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.namespace.ctx.map()
    }

    /// The current values of its counters.
    pub fn metrics(&self) -> Snapshot {
        self.namespace.ctx.metrics.snapshot()
    }

    /// The replicated log, if the server runs Raft.
    pub fn raft(&self) -> Option<&Arc<RaftLog>> {
        match &self.log_kind {
            LogKind::Solo(_) => None,
            LogKind::Raft(raft) => Some(raft),
        }
    }

    /// Announces that all bricks are about to stop with this process. Those that stop first are not declared dead.
    pub fn expect_bricks_to_stop(&self) {
        self.namespace.bricks.heartbeats().stop();
    }

    /// Whether it leads and serves requests.
    pub fn leads(&self) -> bool {
        *self.namespace.ctx.leading.borrow()
    }

    /// Returns when this server learns that it was removed from the namespace. It never returns otherwise.
    pub async fn removed(&self) {
        removal::wait(&self.namespace.servers).await;
    }

    /// Returns the error with which the replicated log has stopped, when it has.
    pub async fn failure(&self) -> String {
        match self.raft() {
            Some(raft) => raft.failure().await,
            None => std::future::pending().await,
        }
    }

    /// Returns when this server leads and serves requests, when it knows the leader, or after `limit`.
    pub async fn await_leader(&self, limit: Duration) {
        let mut leading = self.namespace.ctx.leading.subscribe();
        let mut leadership = self.namespace.ctx.log.leadership();
        let known = async {
            let leads = async { leading.wait_for(|leading| *leading).await.is_ok() };
            let follows = async {
                let other = |now: &Leadership| matches!(now, Leadership::Following { leader: Some(_) });
                leadership.wait_for(other).await.is_ok()
            };
            tokio::select! {
                known = leads => known,
                known = follows => known,
            }
        };
        if tokio::time::timeout(limit, known).await.is_err() {
            warn!("the namespace has no leader; this server waits for the others");
        }
    }

    /// Transfers the leadership before a planned stop, so that clients need not wait for an election. It does nothing on
    /// a follower or a single server.
    pub async fn resign(&self) {
        if self.leads() && self.namespace.ctx.servers().len() > 1 {
            let resigned = tokio::time::timeout(STOP_TIMEOUT, self.namespace.servers.resign()).await;
            if !matches!(resigned, Ok(true)) {
                info!("no other server has taken the leadership before this one stops");
            }
        }
    }

    /// Stops accepting requests, gives those in flight some seconds to finish, and closes the database.
    pub async fn stop(self) {
        let _ = self.stop.send(true);
        self.namespace.ctx.stopping.send_replace(true);
        let drained = self.serving.stop(STOP_TIMEOUT).await;
        if drained.calls_given_up > 0 {
            warn!(requests = drained.calls_given_up, "stopped with requests in flight");
        }
        if let Err(error) = self.terms.await {
            warn!(%error, "the namespace's loops did not end cleanly");
        }
        match &self.log_kind {
            LogKind::Solo(solo) => solo.stop().await,
            LogKind::Raft(raft) => raft.stop().await,
        }
        drop(self.log_kind);
        let db = self.namespace.ctx.db.clone();
        drop(self.namespace);
        // A check may still be reading.
        let deadline = Instant::now() + STOP_TIMEOUT;
        while Arc::strong_count(&db) > 1 && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let closed = tokio::task::spawn_blocking(move || {
            let flushed = db.flush();
            drop(db);
            flushed
        });
        match closed.await {
            Ok(Ok(())) => info!("the namespace is closed"),
            Ok(Err(error)) => warn!(%error, "the database could not be flushed; its log has all changes"),
            Err(error) => warn!(%error, "the database could not be closed"),
        }
        if !self.dir_guard.wait_for_others(STOP_TIMEOUT).await {
            warn!("the namespace's directory is still in use");
        }
    }

    /// Stops at once, like a killed process: it flushes nothing, and callers get no reply.
    pub async fn kill(self) {
        let _ = self.stop.send(true);
        self.terms.abort();
        let _ = self.terms.await;
        drop(self.serving);
        match &self.log_kind {
            LogKind::Solo(solo) => solo.stop().await,
            LogKind::Raft(raft) => raft.stop().await,
        }
        drop(self.log_kind);
        drop(self.namespace);
        if !self.dir_guard.wait_for_others(STOP_TIMEOUT).await {
            warn!("the namespace's directory is still in use");
        }
    }
}
