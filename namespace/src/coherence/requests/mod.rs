//! The requests of clients. A request about files passes [`read_leases`] first, and then [`dispatch`].

mod clones;
pub mod delegations;
pub mod dispatch;
mod glimpse;
mod jobs;
mod listing;
mod lock_delegations;
mod locks;
mod long_poll;
mod mutations;
mod opens;
mod pauses;
mod queries;
mod read_leases;
mod recalls;
mod revocations;
pub mod sessions;
mod shown;
mod unflushed;
mod write_leases;
