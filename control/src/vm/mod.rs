//! Virtual machines (`docs/internals/machines.md`).
//!
//! | module | runs as | job |
//! |---|---|---|
//! | `spec`, `create`, `client`, `session` | the user | `vm.toml`, new VMs, requests to the master, console and `exec` |
//! | [`cluster`], [`lab`] | the user | groups of VMs |
//! | `state`, `rules` | the master | the record of each VM and its transitions, without I/O |
//! | `files` | all | what the master and the hosts exchange |
//! | [`host`] | root, then the owner | the processes around one QEMU |
//! | `network` | root | bridges, VXLANs and packet filters |
//! | `qemu`, `seed`, `guest` | the owner | QEMU's command line, the cloud-init seed, and commands inside a guest |
//! | `job` | the owner | a batch job inside a VM |
//!
//! 1. At most one QEMU can write a VM's disk. Each run has a guarded lock, and the master fences a run before it
//!    assigns the next. In a migration one exclusive creation decides which side goes on. `hosts_vms`
//! 2. Only the owner's processes open a VM's disk, and QEMU never runs as root. `vms::users_are_kept_apart`
//! 3. A VM depends on neither agent nor master once it runs. `hosts_vms`

mod client;
pub mod cluster;
mod create;
pub(crate) mod files;
mod guest;
pub mod host;
pub(crate) mod job;
pub mod lab;
pub(crate) mod network;
mod port;
pub(crate) mod qemu;
pub(crate) mod rules;
mod seed;
mod session;
pub(crate) mod spec;
pub(crate) mod state;
mod status;

pub use client::Client;
pub(crate) use create::Blueprint;
pub use spec::Template;
pub use status::{Condition, Status};

pub use crate::config::machines::Placement;
pub use crate::config::size::Size;

/// Makes one word for a POSIX shell.
pub(crate) fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}
