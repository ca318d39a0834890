//! Signals and readiness of long-running commands.

pub mod life;
pub mod notify;
pub mod signals;
