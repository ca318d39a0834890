//! The command line of `brickyard`: its arguments, and every command that runs no storage server, scheduler or mount.
//! The program in `src/` runs those, because it is compiled with optimisation and this crate is not.
//!
//! A module imports only the modules below it.
//!
//! | module | owns |
//! |---|---|
//! | `command` | the list of subcommands, and [`run`] |
//! | `install` | the program's links, units and manual pages |
//! | [`launch`] | the arguments of the servers, of mounts and of `up` |
//! | [`provider`] | join tokens, the power of nodes and the list of volumes, for the master |
//! | [`monitor`] | the dashboard, health checks, alerts and metrics |
//! | `upgrade` | the commands that upgrade a running cluster |
//! | `vms` | the commands for images and VMs |
//! | `node_admin` | the commands for nodes and their users |
//! | [`admin`] | the commands that administer storage, masters and services |
//! | `user` | the commands that work through a mount |
//! | `verdict` | what `status`, `check` and `health` read of a cluster in order to judge it |
//! | [`connect`] | addresses, join tokens, the administrator's connection and the control directory |
//! | [`dirs`] | the data directories of bricks, of namespace servers and of `up` |
//! | [`process`] | signals and readiness of long-running commands |
//! | [`term`] | output, errors, logs, and the parsing of sizes and durations |

#[macro_use]
pub mod term;
pub mod admin;
mod command;
pub mod connect;
pub mod dirs;
mod hosts;
mod install;
pub mod launch;
pub mod monitor;
mod node_admin;
pub mod process;
pub mod provider;
pub mod setup;
mod upgrade;
mod user;
mod verdict;
mod vms;

pub use command::run;
