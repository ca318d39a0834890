//! Requests to the namespace and the bricks, with their retries. This layer knows nothing of leases or buffers.

mod abandoned;
mod bricks;
mod cells;
mod chunks;
mod clock;
mod coded;
mod commits;
mod detours;
mod extents;
mod grants;
mod hedges;
mod holes;
mod layered;
mod leaderless;
mod loads;
mod long_poll;
mod losses;
mod namespace;
mod outages;
mod overloads;
mod remote;
mod renewal;
mod resting;
mod retry;
mod saved;
mod session;
mod snapshots;
mod stack;
mod throttle;
mod warming;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use wire::id::{Ino, SessionId};
use wire::leader::NamespaceServers;
use wire::map::ClusterMap;
use wire::meta::{Access, DiskSpace, LeaseRecalls, LockRecall};
use wire::net::Net;

pub(crate) use bricks::{Change, Changed};
pub(crate) use chunks::{ChunkListing, Existing, Fill};
pub(crate) use commits::Urgency;
pub(crate) use extents::without;
pub(crate) use leaderless::reads_file;
pub(crate) use long_poll::LongPoll;
pub(crate) use namespace::Answer;
pub(crate) use overloads::Service;
pub use remote::LayerReader;
pub(crate) use retry::Retry;
pub(crate) use saved::{Contact, SavedRpc};
pub(crate) use session::{RequestTime, slept};
pub(crate) use snapshots::{
    Ancestor, MAX_PARALLEL_SNAPSHOTS, Origin, RAW_NAME, SnapshotDir, Style, View, is_virtual,
};
pub(crate) use stack::{Stack, Validity};
pub(crate) use warming::warming;

use crate::config::ClientConfig;
use crate::error::Error;
use crate::metrics::Counters;
use crate::stuck::Operations;

/// The most bytes in one request to a brick. Every chunk size is a multiple of it.
pub(crate) const PIECE_BYTES: u64 = wire::chunk::MAX_IO_BYTES as u64;
/// How long background tasks may take to notice that the client stops.
const STOP: Duration = Duration::from_secs(2);

/// Passes the namespace's events to the layers above. No method may wait.
pub(crate) trait Listener: Send + Sync {
    /// The session has ended. No request is sent in `next` before this returns.
    fn session_ended(self: Arc<Self>, next: SessionId);
    /// A new session is in use.
    fn session_began(self: Arc<Self>);
    /// The session was renewed after the namespace may have taken its delegations.
    fn renewed_late(&self);
    /// The files to report to a new leader.
    fn open_files(&self) -> Vec<(Ino, Access)>;
    /// Other clients wait for write leases or directory delegations, or the leader has jobs for `session`.
    fn recalled(self: Arc<Self>, session: SessionId, files: LeaseRecalls, dirs: &[Ino]);
    /// These locks have been broken.
    fn locks_broken(self: Arc<Self>, recalls: Vec<LockRecall>);
}

/// A client's connection to the cluster.
pub(crate) struct Rpc {
    pub(crate) config: ClientConfig,
    pub(crate) metrics: Counters,
    pub(crate) runtime: Handle,
    pub(crate) session: session::Session,
    pub(crate) clock: clock::Clock,
    pub(crate) operations: Operations,
    pub(crate) abandoned: abandoned::Abandoned,
    pub(crate) snapshots: snapshots::Snapshots,
    pub(crate) overloads: overloads::Overloads,
    net: Net,
    /// The addresses of the namespace servers.
    members: NamespaceServers,
    /// How many namespace servers vote. One server can have several addresses.
    voters: AtomicUsize,
    /// The last renewal said that no brick is close to full.
    has_room: AtomicBool,
    /// The disk space of the namespace servers, as last reported.
    namespace_space: Mutex<DiskSpace>,
    /// Whether the client holds a write lease or a delegation: see [`Rpc::note_grants`].
    has_grants: AtomicBool,
    leaderless: leaderless::Leaderless,
    grants: grants::Grants,
    loads: loads::Loads,
    batches: commits::Batches,
    cells: cells::Cells,
    outages: outages::Outages,
    last_loss_report: losses::LastReport,
    writing: throttle::Throttle,
    /// Small writes have their own queue, so that they do not wait behind a stream.
    small_writing: throttle::Throttle,
    reading: throttle::Throttle,
    listener: OnceLock<Weak<dyn Listener>>,
    /// Whether the client's mount has left its mount point. It lives on while programs have files open.
    pub(crate) is_detached: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    stopping: watch::Sender<bool>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl Rpc {
    /// Opens a session. [`Rpc::start`] keeps it alive.
    pub(crate) async fn connect(config: ClientConfig, net: Net) -> Result<Arc<Rpc>, Error> {
        let (members, metrics) = (NamespaceServers::new(config.namespaces.clone()), Counters::default());
        let overloads = overloads::Overloads::new(config.deadline);
        let deadline = Instant::now() + config.deadline;
        let grant = session::open((&config, &metrics), (&members, &net), &overloads, deadline).await?;
        let rpc = Rpc::new((config, metrics), (members, net), session::Session::new(grant));
        // The configuration may name one server, which may fail before the first renewal.
        rpc.learn_members().await;
        rpc.read_clock().await;
        Ok(Arc::new(rpc))
    }

    fn new(
        (config, metrics): (ClientConfig, Counters),
        (members, net): (NamespaceServers, Net),
        session: session::Session,
    ) -> Rpc {
        Rpc {
            overloads: overloads::Overloads::new(config.deadline),
            config,
            metrics,
            runtime: Handle::current(),
            session,
            clock: clock::Clock::default(),
            operations: Operations::default(),
            abandoned: abandoned::Abandoned::default(),
            snapshots: snapshots::Snapshots::default(),
            net,
            members,
            voters: AtomicUsize::new(1),
            has_room: AtomicBool::new(false),
            namespace_space: Mutex::new(DiskSpace::Ample),
            has_grants: AtomicBool::new(false),
            leaderless: leaderless::Leaderless::default(),
            grants: grants::Grants::default(),
            loads: loads::Loads::default(),
            batches: commits::Batches::default(),
            cells: cells::Cells::default(),
            outages: outages::Outages::default(),
            last_loss_report: losses::LastReport::default(),
            writing: throttle::Throttle::new(throttle::WRITE_HORIZON),
            small_writing: throttle::Throttle::new(throttle::WRITE_HORIZON),
            reading: throttle::Throttle::new(throttle::READ_HORIZON),
            listener: OnceLock::new(),
            is_detached: OnceLock::new(),
            stopping: watch::Sender::new(false),
            tasks: Mutex::default(),
        }
    }

    /// Starts the background tasks.
    pub(crate) fn start(self: &Arc<Self>, listener: Weak<dyn Listener>) {
        self.listener.get_or_init(|| listener);
        self.run_until_stopped(self.clone().keep_session());
        self.run_until_stopped(self.clone().keep_map());
        if self.config.reads_stale {
            self.run_until_stopped(self.clone().keep_looking_for_leaders());
        }
        self.run_until_stopped(self.clone().keep_probing());
        self.run_until_stopped(self.clone().keep_closing_connections());
        self.run_until_stopped(self.clone().keep_cancelling());
    }

    fn listener(&self) -> Option<Arc<dyn Listener>> {
        self.listener.get()?.upgrade()
    }

    /// Spawns a task that ends when the client stops.
    pub(crate) fn run_until_stopped(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().push(self.runtime.spawn(task));
    }

    /// Signals the background tasks to end. Returns `false` if they were signalled before.
    pub(crate) fn begin_stopping(&self) -> bool {
        !self.stopping.send_replace(true)
    }

    /// Waits for the background tasks to end, and aborts those that do not.
    pub(crate) async fn join_tasks(&self) {
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for mut task in tasks {
            if timeout(STOP, &mut task).await.is_err() {
                task.abort();
            }
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Returns when the client stops.
    pub(crate) async fn stopped(&self) {
        // The sender lives in `self`.
        let _ = self.stopping.subscribe().wait_for(|stop| *stop).await;
    }

    /// Sleeps. Returns false as soon as the client stops.
    pub(crate) async fn sleep_unless_stopping(&self, time: Duration) -> bool {
        tokio::select! {
            () = sleep(time) => !self.is_stopping(),
            () = self.stopped() => false,
        }
    }

    /// Runs a computation that takes too long for a thread of the runtime.
    pub(crate) async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.runtime.spawn_blocking(work).await.map_err(|_| Error::Stopping)
    }

    pub(crate) fn is_restricted(&self) -> bool {
        self.net.holder().restrictions.any()
    }

    /// The newest cluster map that the client has.
    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.session.map()
    }

    /// The deadline of an operation that begins now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.config.deadline
    }

    /// The retries of an operation that begins now.
    pub(crate) fn retry(&self) -> Retry<'_> {
        Retry::until(&self.metrics, self.deadline())
    }

    /// Whether the bricks can be expected to accept what is written to a new file.
    pub(crate) fn has_room(&self) -> bool {
        self.has_room.load(Ordering::Relaxed)
    }

    /// How short of disk space the namespace is.
    pub(crate) fn namespace_space(&self) -> DiskSpace {
        *self.namespace_space.lock()
    }

    /// The largest file to store inline, in bytes. It is 0 if the namespace has fewer servers than a pool has copies, or is
    /// short of disk space (`small_files_go_to_bricks_while_the_namespace_is_short_of_space`).
    pub(crate) fn inline_limit(&self) -> u64 {
        let has_copies = self.voters.load(Ordering::Relaxed) >= usize::from(self.map().most_copies());
        let is_allowed = has_copies && self.namespace_space() == DiskSpace::Ample;
        if is_allowed { self.config.kept_bytes.min(wire::meta::MAX_INLINE_BYTES) as u64 } else { 0 }
    }
}
