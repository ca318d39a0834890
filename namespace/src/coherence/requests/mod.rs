//! The requests of clients. A request about files passes [`read_leases`] first, and then [`dispatch`].

mod clones;
pub mod delegations;
pub mod dispatch;
mod glimpse;
mod listing;
mod locks;
mod long_poll;
mod merges;
mod mutations;
mod opens;
mod pauses;
mod queries;
mod read_leases;
mod recalls;
pub mod sessions;
mod shown;
mod unflushed;
mod write_leases;
