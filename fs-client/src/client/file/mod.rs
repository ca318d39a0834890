//! The inodes that are in use, their handles, and the I/O that drives each file's write-back cache.
//!
//! | module | job |
//! |---|---|
//! | `inode`, `table`, `handle` | the state of an inode, the set of inodes, and open files |
//! | `leasing` | acquires and releases write leases, and answers recalls |
//! | `creations` | the requests in flight that may bring the write lease of a new file |
//! | `send`, `commit`, `flush`, `inline` | take writes to the bricks and the namespace |
//! | `window`, `elastic` | limit the bytes that are dirty or in flight, by the measured rate |
//! | `stalled` | keeps files with a dead chain outside those limits |
//! | `current` | makes sure that a read sees the writes of other clients |
//! | `layers` | renews a file's list of layers, and reads and writes through it |
//! | `shares` | changes chunks durably, past the write-back cache |
//! | `jobs`, `merges` | run the merges, conversions and rebuilds that the leader assigns |
//! | `events`, `ticker` | react to the namespace and to time |
//! | `locks`, `guards` | locks, and the operations that depend on them |
//! | `backlog` | closed files whose data is not sent yet |
//! | `drain` | small buffers before a snapshot |
//! | `pages` | the hashes of the pages that the kernel may have mapped |
//! | `mappings` | has other machines drop their pages of a written file |
//! | `saved` | what a successor process gets of the open files |
//!
//! Locks are taken in this order: an inode's `order`, its `gate`, the delegations, the table, an inode's state.

mod backlog;
mod commit;
mod creations;
mod current;
mod drain;
mod elastic;
mod events;
mod flush;
mod guards;
mod handle;
mod inline;
mod inode;
mod jobs;
mod known;
mod layers;
mod leasing;
mod locks;
mod mappings;
mod merges;
mod pages;
mod pieces;
mod saved;
mod send;
mod shares;
mod stalled;
mod table;
mod ticker;
mod window;

use std::collections::HashSet;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use tokio::sync::Notify;
use wire::fair::Semaphore;
use wire::id::{DataVersion, Ino};

pub(crate) use current::{Content, Progress};
pub(crate) use handle::ContentToken;
pub use handle::{File, OpenOptions, SyncMode};
pub(crate) use inode::{Inode, State};
pub(crate) use layers::FileChunks;
pub(crate) use leasing::Turn;
pub use locks::Lock;
pub(crate) use mappings::Mappings;
pub(crate) use pages::PAGE_BYTES;
pub(crate) use saved::{InUse, SavedFiles};
pub(crate) use window::Room;

use self::elastic::{BYTES_PER_SECOND, Elastic, SMALL_WRITES_PER_SECOND};
use super::lease::Namespace;
use super::readahead::{NextFiles, Streams};
use super::rpc::Rpc;
use crate::error::Error;

/// The most attribute flushes in flight. The namespace keeps only some thousand replies for a session.
const MAX_FLUSHES: usize = 256;

type FollowLoss = Box<dyn Fn(Ino, &Error) + Send + Sync>;

/// All files of a client.
pub(crate) struct Files {
    pub(crate) rpc: Arc<Rpc>,
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) table: table::Table,
    pub(crate) locks: locks::Locks,
    pub(crate) lock_delegations: locks::LockDelegations,
    pub(crate) mappings: OnceLock<Weak<dyn Mappings>>,
    pub(crate) jobs: jobs::Jobs,
    pub(crate) merges: merges::Merges,
    backlog: backlog::Backlog,
    drain: drain::Drain,
    guards: guards::Guards,
    /// The number of the last handle.
    handles: AtomicU64,
    pub(crate) creations: creations::Creations,
    /// The recalls that are being answered.
    recalls: Mutex<HashSet<(Ino, DataVersion)>>,
    /// Asks the mount to call [`Inode::end_append`].
    pub(crate) report_end_of_write: OnceLock<Box<dyn Fn(Ino) + Send + Sync>>,
    /// Informs the mount of each lost change. It is called under the lock of the inode's state.
    pub(crate) follow_loss: OnceLock<FollowLoss>,
    /// The bytes that may still be written before writers wait.
    window: window::Window,
    /// Limit the bulk writes in flight, and separately the small ones.
    pub(crate) flight_slots: Elastic,
    small_flight_slots: Elastic,
    /// Limits the flushes in flight. One commit can end the wait of thousands of files.
    flush_slots: Semaphore,
    /// The number of inodes for which [`State::seems_empty`] holds.
    seeming_empty: AtomicU64,
    commit_wanted: Notify,
    /// Unstable data was dropped from memory.
    committed: Notify,
    pub(crate) readahead_window: Elastic,
    pub(crate) streams: Streams,
    pub(crate) next_files: Mutex<NextFiles>,
}

impl Files {
    pub(crate) fn new(rpc: Arc<Rpc>) -> Arc<Self> {
        let config = &rpc.config;
        Arc::new(Files {
            namespace: Namespace::new(rpc.clone()),
            table: table::Table::default(),
            locks: locks::Locks::default(),
            lock_delegations: locks::LockDelegations::default(),
            mappings: OnceLock::new(),
            jobs: jobs::Jobs::default(),
            merges: merges::Merges::default(),
            backlog: backlog::Backlog::default(),
            drain: drain::Drain::default(),
            guards: guards::Guards::default(),
            handles: AtomicU64::new(0),
            creations: creations::Creations::default(),
            recalls: Mutex::default(),
            report_end_of_write: OnceLock::new(),
            follow_loss: OnceLock::new(),
            window: window::Window::new(config.window_bytes, config.max_growth),
            flight_slots: Elastic::new(config.flights.max(1), BYTES_PER_SECOND, config.max_growth),
            small_flight_slots: Elastic::new(
                config.flights.max(1),
                SMALL_WRITES_PER_SECOND,
                config.max_growth,
            ),
            flush_slots: Semaphore::new(MAX_FLUSHES),
            seeming_empty: AtomicU64::new(0),
            commit_wanted: Notify::new(),
            committed: Notify::new(),
            readahead_window: Elastic::new(config.readahead_bytes, BYTES_PER_SECOND, config.max_growth),
            streams: Streams::new(config.streams),
            next_files: Mutex::default(),
            rpc,
        })
    }

    /// Starts the client's background work.
    pub(crate) fn start(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        self.namespace.start(weak.clone());
        self.rpc.start(weak);
        self.rpc.run_until_stopped(self.clone().keep_ticking());
        self.rpc.run_until_stopped(self.clone().keep_committing());
        self.rpc.run_until_stopped(self.clone().keep_returning_idle_locks());
        self.rpc.run_until_stopped(self.clone().keep_writing_backlog());
        self.rpc.run_until_stopped(self.clone().keep_limiting_jobs());
    }
}
