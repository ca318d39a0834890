//! The leader's background work on join tokens.

pub mod tokens;
