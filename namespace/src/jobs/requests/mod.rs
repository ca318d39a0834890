//! The requests of workers and of the administrator, and the part of jobs in the adoption of a map.

mod replay;
mod reports;
pub mod scans;
mod status;
