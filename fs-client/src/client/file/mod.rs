//! The inodes that are in use, their handles, and the I/O that drives each file's write-back cache.
//!
//! | module | job |
//! |---|---|
//! | `inode`, `table`, `handle` | the state of an inode, the set of inodes, and open files |
//! | `leasing` | acquires and releases write leases, and answers recalls |
//! | `send`, `commit`, `flush`, `inline` | take writes to the bricks and the namespace |
//! | `window` | limits the bytes that are dirty or in flight |
//! | `current` | makes sure that a read sees the writes of other clients |
//! | `events`, `ticker` | react to the namespace and to time |
//! | `locks`, `guards` | locks, and the operations that depend on them |
//! | `closings`, `backlog` | files that are being closed, and closed files that are not written back yet |
//! | `kernel`, `pages` | the age of the kernel's pages, and the hashes of those that it may have mapped |
//!
//! Locks are taken in this order: an inode's `order`, its `gate`, the delegations, the table, an inode's state.

mod backlog;
mod closings;
mod commit;
mod current;
mod events;
mod flush;
mod guards;
mod handle;
mod inline;
mod inode;
mod kernel;
mod leasing;
mod locks;
mod pages;
mod send;
mod table;
mod ticker;
mod window;

use std::collections::HashSet;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use tokio::sync::{Notify, RwLock, Semaphore};
use wire::id::{DataVersion, Ino};

pub(crate) use handle::ContentToken;
pub use handle::{File, OpenOptions, SyncMode};
pub(crate) use inode::{Inode, State};
pub(crate) use kernel::KernelPages;
pub(crate) use leasing::Turn;
pub use locks::Lock;
pub(crate) use pages::PAGE_BYTES;
pub(crate) use window::Room;

use super::lease::Namespace;
use super::readahead::{NextFiles, Streams};
use super::rpc::Rpc;

/// All files of a client.
pub(crate) struct Files {
    pub(crate) rpc: Arc<Rpc>,
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) table: table::Table,
    pub(crate) locks: locks::Locks,
    pub(crate) closings: closings::Closings,
    pub(crate) backlog: backlog::Backlog,
    guards: guards::Guards,
    /// The number of the last handle.
    handles: AtomicU64,
    /// A create shares this from its request until its lease is recorded.
    pub(crate) creating: RwLock<()>,
    /// The recalls that are being answered.
    recalls: Mutex<HashSet<(Ino, DataVersion)>>,
    /// The bytes that may still be written before writers wait.
    window: window::Window,
    /// Limit the bulk writes in flight, and separately the small ones.
    pub(crate) flight_slots: Semaphore,
    small_flight_slots: Semaphore,
    commit_wanted: Notify,
    /// Unstable data was dropped from memory.
    committed: Notify,
    pub(crate) readahead_window: Arc<Semaphore>,
    pub(crate) streams: Streams,
    pub(crate) next_files: Mutex<NextFiles>,
}

impl Files {
    /// Starts the client's background work.
    pub(crate) fn start(rpc: Arc<Rpc>) -> Arc<Self> {
        let config = &rpc.config;
        let files = Arc::new(Files {
            namespace: Namespace::new(rpc.clone()),
            table: table::Table::default(),
            locks: locks::Locks::default(),
            closings: closings::Closings::default(),
            backlog: backlog::Backlog::default(),
            guards: guards::Guards::default(),
            handles: AtomicU64::new(0),
            creating: RwLock::default(),
            recalls: Mutex::default(),
            window: window::Window::new(config.window_bytes),
            flight_slots: Semaphore::new(config.flights.max(1)),
            small_flight_slots: Semaphore::new(config.flights.max(1)),
            commit_wanted: Notify::new(),
            committed: Notify::new(),
            readahead_window: Arc::new(Semaphore::new(config.readahead_bytes)),
            streams: Streams::new(config.streams),
            next_files: Mutex::default(),
            rpc,
        });
        let weak = Arc::downgrade(&files);
        files.namespace.start(weak.clone());
        files.rpc.start(weak);
        files.rpc.run_until_stopped(files.clone().keep_ticking());
        files.rpc.run_until_stopped(files.clone().keep_committing());
        files.rpc.run_until_stopped(files.clone().keep_writing_backlog());
        files
    }
}
