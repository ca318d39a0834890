//! The commands that free orphans, layers and garbage chunks.

pub mod compaction;
pub mod garbage;
pub mod merges;
pub mod orphans;
