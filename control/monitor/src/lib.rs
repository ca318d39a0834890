//! Metrics of hosts and queues, their history, an overview of the scheduler for the dashboard, and the delivery of [`mail`].
//!
//! ```text
//! metrics/cluster                      history of the whole cluster   (from the master)
//! metrics/queues/QUEUE                 history of a queue             (from the master)
//! metrics/hosts/HOST                   history of a host              (from its agent)
//! hosts/HOST/metrics/{admin,users}/    custom metrics; `users` has mode 1777
//! ```
//!
//! 1. An agent's heartbeat carries its latest [`Sample`](queue::sample::Sample). The master adds those up, so no process
//!    reads the histories of all hosts.
//! 2. The [`overview`] needs no master, and any user can read it.

pub mod catalog;
pub mod custom;
pub mod export;
mod gpus;
pub mod history;
pub mod mail;
pub mod node_daemon;
pub mod nvidia_smi;
pub mod overview;
mod poller;
pub mod recorder;
pub mod sampler;
pub mod summary;

use std::time::Duration;

/// The time between two samples.
pub const PERIOD: Duration = Duration::from_secs(10);

/// Seconds since 1970.
#[must_use]
pub fn now_s() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
