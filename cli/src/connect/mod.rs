//! How a command reaches a cluster: over the network with a credential, or through the control directory on a mount.

pub mod address;
pub mod connection;
pub(crate) mod control_directory;
pub mod joining;
pub mod own_cluster;
pub mod quorum;
