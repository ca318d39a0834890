//! Volumes, snapshots, clones, quotas and the trash.

pub mod changes;
pub mod clones;
pub mod commands;
pub mod databases;
pub mod one_mount;
pub mod snapshots;
pub mod space;
pub mod stress;
pub mod trash;
