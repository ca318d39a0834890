//! One running namespace server. It composes the concepts and owns the work that involves several of them.
//!
//! [`startup`] opens the directory and starts the log, and [`dispatch`] passes each request to its concept. [`observer`]
//! reports each applied batch to the concepts, and [`term`] runs their loops while this server leads.

mod dispatch;
pub(crate) mod liveness;
mod namespace;
mod observer;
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
use crate::store::hold::Hold;

pub use startup::start;

/// Longest time calls may take to end when the service stops.
const PATIENCE: Duration = Duration::from_secs(5);

/// A member that runs. Dropping it ends it without ceremony; nothing that was answered is lost.
pub struct Running {
    serving: Serving,
    namespace: Arc<Namespace>,
    order: Order,
    hold: Hold,
    stop: watch::Sender<bool>,
    terms: JoinHandle<()>,
}

/// Who puts commands in order.
#[derive(Clone)]
enum Order {
    Alone(Arc<Solo>),
    Member(Arc<RaftLog>),
}

impl Running {
    /// Where it is reached: the real port, where 0 was asked for.
    pub fn endpoint(&self) -> Endpoint {
        self.serving.endpoint()
    }

    /// The newest map.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.namespace.ctx.map()
    }

    /// What it has done.
    pub fn metrics(&self) -> Snapshot {
        self.namespace.ctx.metrics.snapshot()
    }

    /// The log, where there are or may be other members.
    pub fn raft(&self) -> Option<&Arc<RaftLog>> {
        match &self.order {
            Order::Alone(_) => None,
            Order::Member(raft) => Some(raft),
        }
    }

    /// All bricks are about to stop, and this process with them: those that are faster count as dead no more.
    pub fn bricks_stop(&self) {
        self.namespace.bricks.heartbeats().stop();
    }

    /// Whether it leads and answers.
    pub fn leads(&self) -> bool {
        *self.namespace.ctx.leading.borrow()
    }

    /// Returns when it is known that this member was taken out of the namespace; never, where it is one.
    pub async fn removed(&self) {
        removal::wait(&self.namespace.servers).await;
    }

    /// Returns when this member leads and answers, or knows who does, or after `limit`.
    pub async fn settled(&self, limit: Duration) {
        let mut reigns = self.namespace.ctx.leading.subscribe();
        let mut leadership = self.namespace.ctx.log.leadership();
        let known = async {
            let leads = async { reigns.wait_for(|reigns| *reigns).await.is_ok() };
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
            warn!("no member of the namespace leads; this one waits for the others");
        }
    }

    /// Stops: takes no further calls, lets running ones end for some seconds, and closes the
    /// database.
    pub async fn stop(self) {
        let _ = self.stop.send(true);
        self.namespace.ctx.stopping.send_replace(true);
        let drained = self.serving.stop(PATIENCE).await;
        if drained.calls_given_up > 0 {
            warn!(calls = drained.calls_given_up, "stopped in the middle of calls");
        }
        if let Err(error) = self.terms.await {
            warn!(%error, "the loops of the namespace did not end well");
        }
        match &self.order {
            Order::Alone(solo) => solo.stop().await,
            Order::Member(raft) => raft.stop().await,
        }
        drop(self.order);
        let db = self.namespace.ctx.db.clone();
        drop(self.namespace);
        // A check may still be reading.
        let deadline = Instant::now() + PATIENCE;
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
            Ok(Err(error)) => warn!(%error, "the database could not be flushed; its log has everything"),
            Err(error) => warn!(%error, "the database could not be closed"),
        }
        if !self.hold.let_go(PATIENCE).await {
            warn!("something still works in the directory of the namespace");
        }
    }

    /// Ends at once, as a killed process does: nothing is flushed, and who calls hears nothing.
    pub async fn kill(self) {
        let _ = self.stop.send(true);
        self.terms.abort();
        let _ = self.terms.await;
        drop(self.serving);
        match &self.order {
            Order::Alone(solo) => solo.stop().await,
            Order::Member(raft) => raft.stop().await,
        }
        drop(self.order);
        drop(self.namespace);
        if !self.hold.let_go(PATIENCE).await {
            warn!("something still works in the directory of the namespace");
        }
    }
}
