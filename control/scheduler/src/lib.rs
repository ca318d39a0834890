//! The scheduler's processes. They keep their state in files under one directory, `.cluster` on the mount, and coordinate
//! through locks, atomic renames and fsync. [`init`] creates that directory, and `layout` lists its content.
//!
//! - [`master`]: accepts jobs and VMs, decides, journals and carries out. One is active at a time.
//! - [`agent`]: runs on each compute node what the master assigns. It also starts the supervisors of services and VMs.
//! - [`shepherd`]: the process that stays with each job. It shares the local `spool` with the agent.
//! - [`synthetic`]: large queues for the benchmark.
//!
//! The crates in the folders beside `src/` hold everything else: `files`, `ha`, `plan`, `queue`, `monitor`, `services`,
//! `vm`, `commands` and `dashboard`. None of them imports this crate or a storage crate, and all their tests run in a
//! temporary directory.
//!
//! 1. A job that `qsub` has accepted (exit 0) runs to an accounted end exactly once, whichever process is killed. It runs
//!    again only if it asked to (`master::simulation`, `tests/it`).
//! 2. The submitter of a job is the owner of its file, who has signed it (`tests/it`).
//! 3. No file that a user puts into the writable directories stops the master or passes for another kind (`tests/it`).

pub mod agent;
mod config;
mod layout;
pub mod master;
mod series;
pub mod shepherd;
mod spool;
#[cfg(any(test, feature = "testing"))]
pub mod synthetic;
#[cfg(test)]
mod testing;

pub use config::{AgentConfig, MasterConfig, Provider};
pub use layout::init;
