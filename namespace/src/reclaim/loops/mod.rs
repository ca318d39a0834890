//! The leader's background work that frees space.

pub mod compaction;
pub mod garbage;
pub mod merges;
pub mod orphans;
pub mod trash;
pub mod truncation_rounds;
pub mod truncations;
