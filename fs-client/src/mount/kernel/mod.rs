//! The kernel's side of a mount: the FUSE protocol (`linux/fuse.h`), its device, and the request threads.
//!
//! The request loop is this crate's own, because it needs interrupts, the lock flags, io_uring and the requests of recent
//! kernels. Requests arrive through `/dev/fuse` (`serve`), or through a [`queue`] for each CPU.
//!
//! 1. Every request gets a reply. An unknown request gets an error, and one that a task drops gets `EIO`
//!    (`what_is_forgotten_is_answered`).
//! 2. A process that is killed while it waits for an answer ends at once (`a_killed_process_ends_during_an_outage`).

mod abi;
mod attach;
mod cpus;
mod delay;
mod device;
mod entry;
mod gate;
mod init;
mod inodes;
mod interrupts;
mod notifier;
mod pages;
mod pause;
mod queue;
mod reply;
mod request;
mod serve;
mod standby;
pub(super) mod unprivileged;

pub(super) use abi::{
    OPEN_DIRECT, OPEN_KEEP_CACHE, OPEN_NO_FLUSH, OPEN_PARALLEL_WRITES, OPEN_STREAM, OpenFlags, VOLUME_CALL,
    VOLUME_CALL_BYTES, WATCH_FROM, WATCH_POSITION,
};
pub(super) use attach::{Options, attach, dead_mount};
pub use cpus::unpin_thread;
pub(super) use delay::Delay;
pub(super) use device::{is_pid_in_use, volume_call};
pub use device::{watch_from, watch_position};
pub(super) use init::InitOptions;
pub(super) use interrupts::Interrupts;
pub(super) use notifier::{Notifier, StaleEntry};
pub(super) use pages::{KernelPages, PRIVATE_NAME, PRIVATE_NODE};
pub(super) use pause::SavedConnection;
pub(super) use reply::{Listing, Observer, Reply, SavedReply};
pub(super) use request::{HowToWrite, Lock, Operation, Request, SetAttr, When};
pub(super) use serve::{Handler, Server, serve};
