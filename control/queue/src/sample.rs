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

/// One GPU. A figure that its driver does not report is missing.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gpu {
    /// Its number on the host.
    pub index: u32,
    /// Its model.
    pub name: String,
    /// The part of the time in which it computes, in percent.
    pub used: Option<f64>,
    /// Its memory in use, in bytes.
    pub memory_used: Option<f64>,
    /// All its memory, in bytes.
    pub memory_total: Option<f64>,
    /// In °C.
    pub temperature: Option<f64>,
    /// In watts.
    pub power: Option<f64>,
}

/// What the QEMU of one VM takes from its host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VmUsage {
    /// The busy processors since the last measurement. The first one has none.
    pub cores: Option<f64>,
    /// Its resident memory.
    pub memory_bytes: u64,
}

/// What an agent measures beside its [`Sample`]. It has no history.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Details {
    /// The mount point of the filesystem that `disk_used` is about.
    pub fullest: Option<String>,
    /// The GPUs that answer.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gpus: Vec<Gpu>,
    /// By the VM's name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub vms: BTreeMap<String, VmUsage>,
}
