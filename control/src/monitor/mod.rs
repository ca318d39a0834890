//! Metrics of hosts and queues, their history, and an overview of the scheduler for the dashboard.
//!
//! ```text
//! metrics/cluster                      history of the whole cluster   (from the master)
//! metrics/queues/QUEUE                 history of a queue             (from the master)
//! metrics/hosts/HOST                   history of a host              (from its agent)
//! hosts/HOST/metrics/{admin,users}/    custom metrics; `users` has mode 1777
//! ```
//!
//! An agent's heartbeat carries its latest [`Sample`]. The master adds those up, so nobody reads the histories of all hosts.

pub mod catalog;
pub mod custom;
pub(crate) mod export;
pub mod history;
pub mod overview;
pub(crate) mod recorder;
pub(crate) mod sampler;
pub mod summary;
pub mod usage;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The time between two samples.
pub const PERIOD: Duration = Duration::from_secs(10);

/// The value of one metric.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Reading {
    /// A finite number.
    pub value: f64,
    /// Only a custom metric has its units here. See [`catalog::units_of`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub units: String,
}

impl From<f64> for Reading {
    fn from(value: f64) -> Reading {
        Reading { value, units: String::new() }
    }
}

/// The metrics of a host or a queue at one moment, by name.
pub type Sample = BTreeMap<String, Reading>;

/// Seconds since 1970.
#[must_use]
pub fn now_s() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
