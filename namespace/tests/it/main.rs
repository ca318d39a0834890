//! The metadata service from outside: its state machine against a model, its service over the net.
#![allow(clippy::unwrap_used, clippy::expect_used)]

// The crate as its users call it.
extern crate brickyard_namespace as namespace;

mod behind;
mod bricks;
mod cluster;
mod content;
mod database;
mod estates;
mod file_leases;
mod flags;
mod fuzz;
mod growth;
mod harness;
mod journal;
mod listing;
mod locks;
mod member_orders;
mod members;
mod model;
mod moves;
mod posix;
mod raft_store;
mod random;
mod repair;
mod repair_cases;
mod repair_random;
mod restrictions;
mod retired;
mod service_bricks;
mod service_calls;
mod service_credentials;
mod service_cuts;
mod service_directory;
mod service_file_leases;
mod service_flags;
mod service_glimpses;
mod service_helpers;
mod service_locks;
mod service_open_files;
mod service_room;
mod service_sessions;
mod sessions;
mod several;
mod store;
mod tokens;
mod trash;
mod usage;
mod watch;
