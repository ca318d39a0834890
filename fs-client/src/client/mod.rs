//! The library. One [`Client`] is one session with the namespace and one set of buffers.
//!
//! Each module imports only those below it.
//!
//! | module | job |
//! |---|---|
//! | `page_cache` | keeps a mount's kernel from using old pages and sizes |
//! | `api` | the operations of [`Client`] |
//! | `file` | inodes in use and their handles; sends, commits and flushes under the write lease |
//! | `writeback` | the state machine for one file's buffered and unstable writes |
//! | `readahead` | what to read ahead, and what a stream keeps |
//! | `lease` | write leases, read leases, directory delegations and guards |
//! | `rpc` | the session, requests to the namespace and the bricks, retries, throttling, and the inode numbers of snapshots |

mod api;
mod file;
mod lease;
mod page_cache;
mod readahead;
mod rpc;
mod writeback;

pub(crate) use api::{CAPABILITIES, Frozen, Position, Reader, SavedClient};
pub use api::{Client, Created, DirPage, FallocateMode, LockList, Worker};
pub use file::{File, Lock, OpenOptions, SyncMode};
pub(crate) use file::{InUse, Mappings};
pub(crate) use lease::blank_attr;
pub(crate) use lease::{Borrower, Cover, Listed, ListedEntry, OpenDir, SeenLosses, guards};
pub(crate) use page_cache::{Blocking, CachedFile, Change, Kernel, PageCache, PendingChange, Probe};
pub use rpc::LayerReader;
pub(crate) use rpc::{
    Contact, LongPoll, MAX_PARALLEL_SNAPSHOTS, RAW_NAME, SnapshotDir, Style, is_virtual, warming,
};
