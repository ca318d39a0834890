//! The leader's background work on the tree.

pub mod journal;
