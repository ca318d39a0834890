//! The client library, and the FUSE mount that is built on it.
//!
//! | Item | Purpose |
//! |---|---|
//! | [`Client`] | an async, POSIX-like interface by inode and by path, with write-behind, read-ahead and retries |
//! | [`Worker`] | runs the conversions, rebuilds and merges that the leader gives to a brick server |
//! | [`LayerReader`] | lets a brick server read converted files for restricted clients |
//! | [`Mount`] | translates the kernel's requests to calls of the library |
//! | [`watch_from`], [`watch_position`] | the ioctls of an open `.brickyard.watch` |
//! | [`volume`] | manages volumes and snapshots through a mount |
//! | [`handover`] | replaces the process of a mount that is in use |
//! | [`Error`] | all errors; [`Error::errno`] maps them to error numbers |
//! | [`ClientConfig`], [`MountConfig`] | the settings |
//! | [`Counter`], [`Stuck`] | counters, and the reasons why operations hang |
//!
//! The namespace decides about metadata, and the bricks decide about replicas. The kernel checks permissions
//! (`default_permissions`), and the mount repeats the checks that another host's change could have made stale.

mod client;
mod config;
mod errno;
mod error;
mod metrics;
mod mount;
mod saved;
mod stuck;
mod timing;

pub use client::{
    Client, Created, DirPage, FallocateMode, File, LayerReader, Lock, LockList, OpenOptions, SyncMode, Worker,
};
pub use config::{ClientConfig, MountConfig, SessionClass, Sharing};
pub use error::{Error, MountProblem};
pub use metrics::{Counter, Snapshot};
pub use mount::{
    Mount, SYNC_XATTR, handover, mount_that_has, unpin_thread, volume, watch_from, watch_position,
};
pub use stuck::Stuck;
