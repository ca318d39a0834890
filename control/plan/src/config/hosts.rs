//! `config/hosts.toml`: hosts, host groups and resources.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use files::names::{HostNames, check_host_name, host_matches};
use files::pattern::WILDCARDS;
use files::text_file::duration;
use serde::{Deserialize, Deserializer};

use super::gpus::{GPUS_MAX, Gpu, is_gpu_kind};
use super::maintenance::Window;
use super::resources::{Resource, Value};

/// The machine's architecture in Grid Engine's words.
pub const ARCH: &str = if cfg!(target_arch = "x86_64") {
    "lx-amd64"
} else if cfg!(target_arch = "aarch64") {
    "lx-arm64"
} else {
    "lx-other"
};

/// The file's name in `config/`.
pub const FILE: &str = "hosts.toml";
/// The group of all hosts, unless the file defines it.
pub const ALL_HOSTS: &str = "@allhosts";

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct HostsFile {
    pub host: Vec<HostConfig>,
    pub host_group: Vec<HostGroup>,
    pub resource: Vec<Resource>,
    pub maintenance: Vec<Window>,
}

/// What differs on one host from what its agent reports. A host needs no entry.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HostConfig {
    /// The host's name.
    pub name: String,
    /// The slots of all queues together.
    pub slots: Option<u32>,
    /// The memory that jobs can reserve, if less than the host has.
    pub memory: Option<Value>,
    /// The host's resources, by name.
    pub resources: BTreeMap<String, Value>,
    /// Replaces the GPUs that its agent finds. `resources` then has their number, unless it states another.
    #[serde(deserialize_with = "gpus")]
    pub gpus: Option<Vec<Gpu>>,
    /// The access lists that may use it. Empty means all users.
    pub user_lists: Vec<String>,
    /// The access lists that may not use it.
    pub xuser_lists: Vec<String>,
    /// The projects that may use it. Empty means all.
    pub projects: Vec<String>,
    /// The projects that may not use it.
    pub xprojects: Vec<String>,
    /// The host runs no jobs while someone uses it.
    pub workstation: bool,
    /// How long a workstation stays out after its last use.
    #[serde(deserialize_with = "duration::<0, _>")]
    pub idle_after: Duration,
    /// Exits with 0 while someone uses the workstation. Without it, input on a terminal counts as use.
    pub in_use_command: Option<String>,
}

/// A [`Gpu`] in which a misspelt key is an error.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GpuEntry {
    r#type: String,
    files: Vec<String>,
    uuid: String,
    node: Option<u32>,
}

fn gpus<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<Gpu>>, D::Error> {
    let gpu = |GpuEntry { r#type, files, uuid, node }| Gpu { kind: r#type, files, uuid, node };
    Ok(Some(Vec::deserialize(from)?.into_iter().map(gpu).collect()))
}

impl HostConfig {
    /// Checks `gpus`, and puts their number into `resources`.
    pub(super) fn count_gpus(&mut self) -> Result<(), String> {
        let Some(gpus) = &self.gpus else { return Ok(()) };
        if gpus.len() > GPUS_MAX {
            return Err(format!("it has more than {GPUS_MAX} GPUs"));
        }
        for (place, gpu) in (0..).zip(gpus) {
            if gpu.place_among(gpus).is_some_and(|first| first != place) {
                return Err(format!("it lists the GPU {} twice", gpu.name()));
            }
            if !gpu.kind.is_empty() && !is_gpu_kind(&gpu.kind) {
                return Err(format!("{:?} is not a type of GPU", gpu.kind));
            }
            if let Some(file) = gpu.files.iter().find(|file| !file.starts_with('/') || file.contains('\0')) {
                return Err(format!("the device file {file:?} must be an absolute path"));
            }
            if !gpu.uuid.chars().all(|char| char.is_ascii_alphanumeric() || "-/".contains(char)) {
                return Err(format!("{:?} is not the UUID of a GPU", gpu.uuid));
            }
        }
        self.resources.entry(Resource::GPU.into()).or_insert(Value::Amount(gpus.len() as u64));
        Ok(())
    }

    /// Its `user_lists`, `xuser_lists`, `projects` and `xprojects`.
    pub fn access(&self) -> [&[String]; 4] {
        [&self.user_lists, &self.xuser_lists, &self.projects, &self.xprojects]
    }
}

impl Default for HostConfig {
    fn default() -> Self {
        HostConfig {
            name: String::new(),
            slots: None,
            memory: None,
            resources: BTreeMap::new(),
            gpus: None,
            user_lists: Vec::new(),
            xuser_lists: Vec::new(),
            projects: Vec::new(),
            xprojects: Vec::new(),
            workstation: false,
            idle_after: Duration::from_secs(900),
            in_use_command: None,
        }
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct HostGroup {
    /// With or without the `@`.
    pub name: String,
    /// Host names, patterns and other `@groups`.
    pub hosts: Vec<String>,
}

/// The hosts of a group, with the groups inside it resolved.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostSet {
    /// The hosts that are listed by name, and not by a pattern.
    pub names: HostNames,
    patterns: BTreeSet<String>,
}

impl HostSet {
    /// Whether a name or a pattern covers the host.
    pub fn contains(&self, host: &str) -> bool {
        self.names.contains(host) || self.patterns.iter().any(|pattern| host_matches(pattern, host))
    }

    /// Resolves a list of hosts. `groups` has the entries of each group by its name with the `@`.
    ///
    /// # Errors
    /// An entry is no host, pattern or known group.
    pub(super) fn resolve(
        entries: &[String],
        groups: &BTreeMap<String, Vec<String>>,
    ) -> Result<HostSet, String> {
        let (mut set, mut seen) = (HostSet::default(), BTreeSet::new());
        let mut open: Vec<&String> = entries.iter().collect();
        while let Some(entry) = open.pop() {
            if entry.starts_with('@') {
                let inside = groups.get(entry).ok_or_else(|| format!("there is no host group {entry}"))?;
                open.extend(inside.iter().filter(|_| !seen.contains(entry)));
                seen.insert(entry);
            } else if entry.contains(WILDCARDS) {
                set.patterns.insert(entry.clone());
            } else {
                check_host_name(entry).map_err(|error| error.to_string())?;
                set.names.insert(entry.clone());
            }
        }
        Ok(set)
    }
}
