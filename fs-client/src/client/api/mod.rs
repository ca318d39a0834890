//! The operations of [`Client`], one group in each file.

mod attributes;
mod classes;
mod clone;
mod close;
mod copy;
mod differences;
mod handover;
mod held;
mod job_files;
mod load;
mod locks;
mod lost_chains;
mod mapping;
mod names;
mod open;
mod paths;
mod privileges;
mod publish;
mod quotas;
mod read;
mod seek;
mod shutdown;
mod snapshot_space;
mod space;
mod sync;
mod trash;
mod volumes;
mod watch;
mod worker;
mod write;
mod xattrs;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use wire::id::{Ino, SessionId};
use wire::map::ClusterMap;
use wire::meta::{FsReply, FsRequest};
use wire::net::Net;

pub(crate) use handover::{Frozen, SavedClient};
pub use locks::LockList;
pub use names::DirPage;
pub use open::Created;
pub(crate) use privileges::CAPABILITIES;
pub(crate) use read::Reader;
pub use space::FallocateMode;
pub use worker::Worker;
pub(crate) use write::Position;

use super::file::Files;
use super::lease::{Borrower, Namespace};
use super::rpc::Rpc;
use crate::config::{ClientConfig, Sharing};
use crate::error::Error;
use crate::metrics::{Counter, Snapshot};
use crate::stuck::Stuck;

/// Operations younger than this are not stuck.
const STUCK: Duration = Duration::from_secs(1);

/// A client of the filesystem. Cheap to clone; clones are the same client. Ends with
/// [`Client::shutdown`]; one that is only dropped goes on renewing its session.
#[derive(Clone)]
pub struct Client {
    files: Arc<Files>,
    /// Limits the watches that wait at the namespace.
    watches: Arc<Semaphore>,
    /// The bytes that clones under a quota may add before the namespace has counted them.
    clone_budget: Arc<Semaphore>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("session", &self.rpc().session.id()).finish_non_exhaustive()
    }
}

impl Client {
    /// Opens a session. Needs a tokio runtime, which runs the background work from then on.
    ///
    /// # Errors
    /// [`Error::Deadline`] if no server replies, and [`Error::Net`] if one rejects the connection.
    pub async fn connect(config: ClientConfig, net: Net) -> Result<Client, Error> {
        Client::connect_boxed(config, net).await
    }

    /// The future is boxed so that the client's background tasks are compiled here, and not in each caller.
    #[inline(never)]
    fn connect_boxed(config: ClientConfig, net: Net) -> BoxFuture<'static, Result<Client, Error>> {
        Box::pin(async {
            let files = Files::new(Rpc::connect(config, net).await?);
            files.start();
            Ok(Client::of(files))
        })
    }

    fn of(files: Arc<Files>) -> Client {
        Client {
            files,
            watches: Arc::new(Semaphore::new(watch::WAITS)),
            clone_budget: Arc::new(Semaphore::new(clone::STEP_BYTES as usize)),
        }
    }

    /// Whether other clients may change the files.
    pub fn sharing(&self) -> Sharing {
        self.rpc().config.sharing
    }

    /// The counters at this moment.
    pub fn metrics(&self) -> Snapshot {
        self.rpc().metrics.snapshot()
    }

    /// All of the client's counters.
    pub fn counters(&self) -> Vec<Counter> {
        self.rpc().metrics.list()
    }

    /// Counts a request of a mount's kernel.
    pub(crate) fn count_fuse_request(&self) {
        crate::metrics::add(&self.rpc().metrics.fuse_requests, 1);
    }

    /// Operations that have run for more than a second, and what they wait for.
    pub fn stuck(&self) -> Vec<Stuck> {
        self.rpc().operations.stuck(STUCK)
    }

    /// The time for a change that happens now, by the cluster's clock.
    pub(crate) fn now(&self) -> wire::meta::Timestamp {
        self.rpc().clock.now()
    }

    /// The cluster map as known now.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.rpc().map()
    }

    /// A receiver of the newest cluster map.
    pub(crate) fn map_changes(&self) -> tokio::sync::watch::Receiver<Arc<ClusterMap>> {
        self.rpc().session.map_changes()
    }

    /// The runtime its work runs on.
    pub fn runtime(&self) -> &Handle {
        &self.rpc().runtime
    }

    /// From now on the client caches under read leases, and perhaps asks for directory delegations.
    pub(crate) fn take_leases(&self, takes_delegations: bool) {
        self.namespace().take_read_leases();
        // The reply says whether the bricks have free space, without which every `close` waits.
        self.rpc().session.hurry.notify_one();
        // The namespace checks each operation of a restricted client, so it delegates nothing to one.
        if takes_delegations && !self.rpc().is_restricted() {
            self.namespace().take_delegations();
        }
    }

    /// Registers a borrower, which is notified of each inode that leaves the cache.
    pub(crate) fn lend_to(&self, borrower: &Arc<impl Borrower + 'static>) {
        self.namespace().lend_to(borrower);
    }

    /// Tells the client how to find the namespace servers again, as by resolving their names. The client calls `resolve`
    /// every few seconds while it cannot renew its session. The function may block.
    pub fn resolve_servers_with(
        &self,
        resolve: impl Fn() -> Vec<wire::net::Endpoint> + Send + Sync + 'static,
    ) {
        self.rpc().run_until_stopped(self.files.rpc.clone().keep_resolving(Arc::new(resolve)));
    }

    /// Tells the client how to find out that its mount has left its mount point. The first mount counts.
    pub(crate) fn follow_mount(&self, is_detached: impl Fn() -> bool + Send + Sync + 'static) {
        self.rpc().is_detached.get_or_init(|| Box::new(is_detached));
    }

    /// Whether the credential keeps the client from reading some files.
    pub(crate) fn hides_files(&self) -> bool {
        self.rpc().needs_grants()
    }

    /// The current session.
    pub(crate) fn session(&self) -> SessionId {
        self.rpc().session.id()
    }

    fn rpc(&self) -> &Arc<Rpc> {
        &self.files.rpc
    }

    fn namespace(&self) -> &Arc<Namespace> {
        &self.files.namespace
    }

    /// Runs an operation under the name by which [`Client::stuck`] lists it.
    fn run<T>(&self, what: &'static str, ino: Ino, work: impl Future<Output = T>) -> impl Future<Output = T> {
        self.rpc().operations.run(what, ino, work)
    }

    /// Sends a request whose reply has no content.
    async fn done(&self, request: FsRequest) -> Result<(), Error> {
        match self.namespace().fs(request).await? {
            FsReply::Done | FsReply::Attr(_) => Ok(()),
            _ => Err(Error::unexpected("the namespace", "done")),
        }
    }
}
