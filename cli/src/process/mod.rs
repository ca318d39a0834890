//! Signals and readiness of long-running commands.

pub mod lifecycle;
pub mod notify;
pub mod signals;
