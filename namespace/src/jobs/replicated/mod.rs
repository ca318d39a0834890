//! The replicated state of jobs, and the decisions that depend only on it.

pub mod conversions;
pub mod log;
pub mod merges;
pub mod policy;
pub mod prunes;
pub mod rebuilds;
pub mod table;
pub mod walk;
