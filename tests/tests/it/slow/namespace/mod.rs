//! The namespace servers.

pub mod backup;
pub mod clocks;
pub mod quorum;
pub mod rollback;
pub mod scheduler_rollback;
