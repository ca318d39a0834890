//! The commands that free orphans and garbage chunks.

pub mod garbage;
pub mod orphans;
