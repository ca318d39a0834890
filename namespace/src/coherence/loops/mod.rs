//! The leader's background work on sessions.

pub mod eviction;
