//! The metrics that an agent's heartbeat carries.

use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeMap;

/// The value of one metric.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Reading {
    /// A finite number.
    pub value: f64,
    /// Only a custom metric has its units here. See `monitor::catalog::units_of`.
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
