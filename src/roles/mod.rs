//! The servers and mounts of a cluster, each in its own process. `brickyard up` starts the same services in one.
//!
//! A storage server or a mount prints `ready: ...` as its only line on standard output once it is usable, and notifies
//! systemd. It exits with code 0 on SIGTERM and SIGINT. It needs the join options only at its first start.

mod addresses;
pub mod agent;
pub mod brick;
mod exporter;
pub mod master;
pub mod mount;
pub mod namespace_server;
mod renewal;
