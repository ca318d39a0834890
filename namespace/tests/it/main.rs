//! Integration tests of the namespace: the state machine against a model, and the service over an in-memory network.
#![allow(clippy::unwrap_used, clippy::expect_used)]

// The tests import the crate under the name that its users give it.
extern crate brickyard_namespace as namespace;

mod brick_lifecycle;
mod bricks;
mod cluster;
mod database;
mod delegations;
mod flags;
mod fuzz;
mod growth;
mod harness;
mod inline_data;
mod journal;
mod listing;
mod locks;
mod model;
mod posix;
mod raft_cluster;
mod raft_harness;
mod raft_membership;
mod raft_store;
mod random;
mod recheck;
mod repair;
mod repair_cases;
mod repair_random;
mod restrictions;
mod retired;
mod rollback;
mod service_backup;
mod service_bricks;
mod service_clock;
mod service_credentials;
mod service_data_directory;
mod service_flags;
mod service_free_space;
mod service_glimpses;
mod service_helpers;
mod service_locks;
mod service_open_files;
mod service_rpc;
mod service_sessions;
mod service_truncation;
mod service_unflushed;
mod service_write_leases;
mod sessions;
mod store;
mod stored_logs;
mod tokens;
mod trash;
mod upgrade;
mod usage;
mod watch;
mod write_leases;
