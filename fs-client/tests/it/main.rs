//! The client against a cluster that exists in memory only.

// The proof that the client's futures are `Send` goes through many of them.
#![recursion_limit = "256"]
#![allow(clippy::unwrap_used, clippy::expect_used, missing_docs)]

// The mock cluster and the helpers.
mod bricks;
mod cluster;
mod coded_pool;
mod holds;
mod namespace;
mod namespace_jobs;
mod namespace_leader;
mod namespace_machine;
mod namespace_recalls;
mod operations;
#[allow(dead_code)] // The tests of the namespace use all of it.
#[path = "../../../namespace/tests/it/store.rs"]
mod store;

// The tests.
mod appends;
mod clones;
mod closed_files;
mod coded;
mod conversions;
mod crashes;
mod delegations;
mod failures;
mod files;
mod flags;
mod fuse;
mod handover;
mod inline;
mod layers;
mod leases;
mod locks;
mod losses;
mod lost_leases;
mod model;
mod overload;
mod pools;
mod rebuilds;
mod replays;
mod sessions;
mod shared_writes;
