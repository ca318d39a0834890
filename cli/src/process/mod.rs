//! Signals and readiness of long-running commands, and the kernel that they need.

pub mod kernel;
pub mod lifecycle;
pub mod notify;
pub mod signals;
