//! The processes around one QEMU.
//!
//! | process | user | job |
//! |---|---|---|
//! | a thread of the agent: `manager` | root | starts a supervisor for each assignment, and keeps the overlays current |
//! | [`supervisor`] | root | holds the run's lock, makes the taps, and drives QEMU through `qmp` and `migration` |
//! | [`runner`] | the owner | opens the VM's files, starts QEMU, and serves the `console`, the `display` and `streams` |
//! | QEMU | the owner, or for root an unprivileged account | |
//!
//! Each dies with its parent, except that a supervisor outlives the agent.
//!
//! ```text
//! SPOOL/vms/        0700, on a local disk
//!   overlays        the plan that this host has applied
//!   taps/NAME       locked by the supervisor that has made this tap
//!   RUN/pid         locked by the supervisor
//!   RUN/log         its log
//!   RUN/tls/        the key of a migration
//! ```

mod console;
mod display;
mod manager;
mod meter;
mod migration;
mod pause;
mod qmp;
pub mod runner;
mod streams;
pub mod supervisor;

use std::path::{Path, PathBuf};

pub use manager::{has_runs, manage, shut_down};
pub use meter::Meter;

const PID: &str = "pid";

fn local_dir(spool: &Path) -> PathBuf {
    spool.join("vms")
}
