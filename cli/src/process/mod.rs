//! The command line, signals and readiness of long-running commands, and the kernel that they need.

pub mod arguments;
pub mod kernel;
pub mod lifecycle;
pub mod notify;
pub mod signals;
