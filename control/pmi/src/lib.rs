//! Lets the tasks of a step start as one MPI program.
//!
//! Each host has a [`Server`] for its tasks, and `srun` has the [`Hub`]. The caller carries [`Message`]s between them, in order.
//! A step that uses no MPI sends no message, starts no process and loads no library.
//!
//! - `wire`: PMI-1 and PMI-2, which MPICH and Slurm's libpmi2 speak
//! - `pmix`: PMIx, which Open MPI speaks, in a child process that loads libpmix
//! - `link`: what both protocols send to the hub
//! - `loopback`: keeps the host's other users out
//!
//! `docs/internals/mpi.md` gives the reasons.

mod hub;
mod link;
mod loopback;
mod message;
mod plan;
mod pmix;
mod server;
mod wire;

pub use hub::{Action, Hub};
pub use message::Message;
pub use plan::{HostRanks, Plan, Protocols};
pub use pmix::{NAME, main};
pub use server::{Server, is_task_variable};
