//! Virtual machines, their images and their networks (`docs/internals/vms.md`).
//!
//! | module | runs as | job |
//! |---|---|---|
//! | [`image`] | the user | the image repository |
//! | `spec`, `client` | the user | `vm.toml`, new VMs, requests to the master, console and `exec` |
//! | [`cluster`], [`lab`] | the user | groups of VMs |
//! | `state`, `rules` | the master | the record of each VM and its transitions, without I/O |
//! | `fitness` | the master | which hosts can run a VM's hardware |
//! | `addresses`, [`site`] | the master | which address each card gets |
//! | `messages` | all | what the master and the hosts exchange |
//! | [`host`] | root, then the owner | the processes around one QEMU |
//! | `card`, `network` | root | bridges, VXLANs and packet filters |
//! | `qemu`, `seed`, `guest` | the owner | QEMU's command line, the cloud-init seed, and commands inside a guest |
//! | [`disks`], `snapshot` | the owner | which files are disks; their snapshots and rollbacks |
//! | `archive`, `stream_kind` | the user | directories on their way into a guest and back; what a stream is for |
//! | `access` | the user | who can read the source of a copy |
//! | `job` | the owner | a batch job inside a VM |
//!
//! 1. At most one QEMU can write a VM's disk. Each run has a guarded lock, and the master fences a run before it
//!    assigns the next. In a migration one exclusive creation decides which side goes on. `slow::vms::failover`
//! 2. Only the owner's processes open a VM's disk, and QEMU never runs as root. `vms::users_are_kept_apart`
//! 3. A VM depends on neither agent nor master once it runs. `slow::vms::failover`

mod access;
mod addresses;
mod archive;
mod card;
mod client;
pub mod cluster;
pub mod disks;
mod fitness;
mod guest;
pub mod host;
pub mod image;
pub mod job;
pub mod lab;
pub mod messages;
pub mod network;
pub mod paths;
#[cfg(test)]
mod placement;
mod port;
pub mod qemu;
pub mod rules;
mod seed;
pub mod site;
mod snapshot;
pub mod spec;
pub mod state;
mod stream_kind;
#[cfg(test)]
mod testing;

pub use client::Client;
pub use client::copy::{Copied, GuestPath};
pub use client::create::Blueprint;
pub use client::display::Display;
pub use client::set::Change;
pub use client::status::{Condition, Status};
pub use snapshot::{GuestState, Snapshot};
pub use spec::Template;
