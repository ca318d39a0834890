//! The volatile state of the loops. Each leader term rebuilds it from the pending truncations.

pub mod backlog;
