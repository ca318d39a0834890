//! The replicated state of sessions and of what they hold: locks, write leases and delegations. It survives an election.

pub mod activity;
pub mod clones;
pub mod dedup;
pub mod delegations;
pub mod locks;
pub mod queries;
pub mod sessions;
pub mod write_leases;
