//! Volumes, snapshots, clones, quotas and the trash.

pub mod postgresql;
pub mod space;
pub mod tools;
