//! Services: programs that are kept running on one or several of a set of hosts.
//!
//! Each instance has a guarded lock, and the hosts contend for it. No master takes part.
//!
//! | module | job |
//! |---|---|
//! | `spec`, `directory` | the service file, and the state that lies beside it |
//! | `manager` | a thread of the agent that runs one supervisor process for each service of its host |
//! | [`supervisor`] | that process: contends for an instance and follows the administrator's orders |
//! | `instance`, `health` | runs, checks and restarts the command while the lock is held |
//! | `address`, `arp` | the floating address |
//! | `members` | the member list and `on_change` |
//! | [`status`], [`admin`] | `brickyard service` |
//!
//! 1. At most one process of an instance can change the filesystem: its supervisor holds the guarded lock.
//! 2. Each supervisor is a process of its own, because a guard fences a whole process.

mod address;
pub mod admin;
mod arp;
pub mod config;
mod directory;
mod health;
mod instance;
mod manager;
mod members;
mod output;
pub mod paths;
mod spec;
pub mod status;
pub mod supervisor;

pub use directory::{State, floating_addresses};
pub use manager::manage;
