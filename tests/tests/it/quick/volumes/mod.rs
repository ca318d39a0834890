//! Snapshots, clones and quotas.

pub mod clones;
pub mod quotas;
pub mod stored_snapshots;
