//! The soak tier: tests that need large outside tools or many minutes. The ignored ones have commands of their own in `./dev`.

pub mod backups;
pub mod bricks;
pub mod monitoring;
pub mod scheduler;
pub mod setup;
pub mod upgrades;
pub mod vms;
pub mod volumes;
