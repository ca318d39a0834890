//! The slow tier: faults, several hosts, guests, and the test suites of others.

pub mod backups;
pub mod bricks;
pub mod coherence;
pub mod monitoring;
pub mod mounts;
pub mod namespace;
pub mod scheduler;
pub mod setup;
pub mod upgrades;
pub mod vms;
pub mod volumes;
