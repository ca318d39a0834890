//! The leader's background work on snapshots.

pub mod low_space;
pub mod pruning;
pub mod schedules;
