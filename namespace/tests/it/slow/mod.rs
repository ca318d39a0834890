//! The slow tier: tests that wait for elections and timeouts.

pub mod raft_cluster;
pub mod raft_hardware;
pub mod service_truncation;
