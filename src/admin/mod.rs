//! Commands for administrators. All but [`salvage`] talk to a running cluster through a [`connection`].

pub mod backup;
pub mod bricks;
pub mod census;
pub mod check;
pub mod connection;
pub mod control_directory;
pub mod credentials;
pub mod masters;
pub mod members;
pub mod salvage;
pub mod services;
pub mod sessions;
pub mod status;
pub mod stuck;
