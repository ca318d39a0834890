//! What only `./dev screenshots` runs.

pub mod screenshots;
