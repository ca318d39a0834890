//! Control: the batch scheduler, the services and the virtual machines of Brickyard. These programs keep their state in files under one
//! directory, `.cluster` on the mount, and coordinate through locks, atomic renames and fsync.
//!
//! - [`cli`]: the commands users type, one a file. They work without a master.
//! - [`master`]: accepts jobs, decides, journals and carries out. One is active at a time.
//! - [`agent`]: runs on each compute node what the master assigns; [`shepherd`] is the process that stays with each job.
//! - [`services`]: programs kept running on some of a set of hosts. They need no master.
//! - [`image`]: the image repository. [`vm`]: virtual machines, their networks, clusters and labs.
//! - [`monitor`]: metrics, their history, and an overview of the scheduler. [`mail`]: sending one message.
//! - [`maintenance`]: taking hosts out of service and back.
//! - [`ha`]: the guarded lock on which all failover is built.
//! - `plan`: the queue's state machine and the planner, without files or clocks.
//! - `stream`: byte streams between hosts, through files. `qrsh` uses them.
//! - `store`: the file formats. [`layout`]: the paths. [`config`]: the settings. [`watch`]: waiting for a change.
//!
//! Not here: anything that knows how the filesystem works. This crate takes a directory; its tests run in a temporary one.
//!
//! What it promises, and where that is tried:
//! 1. A job accepted by `qsub` (exit 0) runs to an accounted end exactly once, whatever is killed whenever; run again only if it
//!    asked to be. (`master::simulation`, `tests/it`)
//! 2. Who submitted a job is the owner of its file and nothing else. (`tests/it`)
//! 3. Nothing a user puts into the directories he may write to stops the master or passes for something else. (`tests/it`)

pub mod agent;
mod background;
pub mod cli;
mod clock;
pub mod config;
mod error;
pub mod ha;
pub mod image;
pub mod layout;
pub mod mail;
pub mod maintenance;
pub mod master;
pub mod monitor;
mod pattern;
mod plan;
pub mod services;
pub mod shepherd;
mod stop;
mod store;
mod stream;
pub mod synthetic;
mod typography;
mod users;
pub mod vm;
pub mod watch;

pub use config::{AgentConfig, MasterConfig};
pub use error::{Error, Result};
pub use pattern::matches as pattern_matches;
pub use stop::{Interrupts, Stop};
pub use users::{name_of as user_name, number_of as user_number};
