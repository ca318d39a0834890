//! A GPU as `hosts.toml` or an agent describes it.

use serde::{Deserialize, Serialize};

use super::resources::is_feature_name;

/// The most GPUs of a host that have a type, files or a NUMA node.
pub const GPUS_MAX: usize = 1_024;

/// A GPU, or a MIG instance of one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gpu {
    /// Its type, such as `a100` or `1g.5gb`. Empty if it is unknown.
    #[serde(rename = "type", skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// Its device files. MIG instances share the file of their card.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<String>,
    /// Set for a MIG instance, which CUDA knows only by this name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uuid: String,
    /// The nearest NUMA node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<u32>,
}

impl Gpu {
    /// What tells it from the other GPUs of its host. Empty if it has neither a UUID nor files.
    pub fn name(&self) -> String {
        if self.uuid.is_empty() { self.files.join(",") } else { self.uuid.clone() }
    }

    /// Its place in a list that has the same device.
    pub fn place_among(&self, gpus: &[Gpu]) -> Option<u32> {
        // A whole card may be listed without the UUID that the agent finds.
        let is_same = |other: &Gpu| match self.uuid.is_empty() || other.uuid.is_empty() {
            true => !self.files.is_empty() && self.files == other.files,
            false => self.uuid == other.uuid,
        };
        (0..).zip(gpus).find_map(|(place, other)| is_same(other).then_some(place))
    }

    /// Whether it has the type of a request. The whole name must be the same, in any case.
    pub fn is_of_kind(&self, kind: &str) -> bool {
        self.kind.eq_ignore_ascii_case(kind)
    }
}

/// Whether a type of GPU can have this name. Some MIG profiles have a `+`.
pub fn is_gpu_kind(name: &str) -> bool {
    !name.contains(':') && is_feature_name(&name.replace('+', "_"))
}
