//! Jobs and services.

pub mod builds;
pub mod clients;
pub mod hostile_locks;
pub mod time_limits;
