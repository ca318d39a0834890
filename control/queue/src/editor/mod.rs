//! Changes the configuration files in the terms of Grid Engine, for `qconf`, `brickyard node` and `brickyard user`.
//!
//! A change is written only if the whole configuration is valid with it.

pub mod document;
pub mod forms;
pub mod kinds;
pub mod membership;
pub mod per_host;
