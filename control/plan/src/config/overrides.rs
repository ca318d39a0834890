//! What differs in a queue on some of its hosts: the tables `[queue.on.HOSTS]`.
//!
//! 1. A host's own table wins over those of groups and patterns, and among these the first by name wins
//!    (`a_queue_differs_from_host_to_host`).

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use files::names::{host_matches, plain_name};
use files::text_file::duration;
use serde::{Deserialize, Deserializer};

use super::queues::{InitialState, QueueConfig, ShellStartMode, Subordinate};
use super::resources::Value;
use super::settings::Settings;
use super::thresholds::Thresholds;

/// Each key replaces that of [`QueueConfig`]. Only `limits` are replaced one by one. An empty command means none.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Override {
    seq_no: Option<u32>,
    initial_state: Option<InitialState>,
    batch: Option<bool>,
    interactive: Option<bool>,
    owners: Option<Vec<String>>,
    user_lists: Option<Vec<String>>,
    xuser_lists: Option<Vec<String>>,
    projects: Option<Vec<String>>,
    xprojects: Option<Vec<String>>,
    pe_list: Option<Vec<String>>,
    ckpt_list: Option<Vec<String>>,
    load_thresholds: Option<Thresholds>,
    suspend_thresholds: Option<Thresholds>,
    pub(super) subordinates: Option<Vec<Subordinate>>,
    subordinate_slots: Option<u32>,
    pub(super) limits: BTreeMap<String, Value>,
    pub(super) resources: Option<BTreeMap<String, Value>>,
    shell: Option<String>,
    shell_start_mode: Option<ShellStartMode>,
    tmpdir: Option<String>,
    rerun: Option<bool>,
    nice: Option<i32>,
    #[serde(deserialize_with = "some_duration")]
    notify: Option<Duration>,
    prolog: Option<String>,
    epilog: Option<String>,
}

fn some_duration<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    duration::<0, _>(from).map(Some)
}

impl Override {
    fn apply(&self, queue: &mut QueueConfig) {
        macro_rules! replace {
            ($($key:ident)*) => { $(if let Some(value) = &self.$key { queue.$key.clone_from(value); })* };
        }
        replace!(seq_no initial_state batch interactive owners user_lists xuser_lists projects xprojects pe_list);
        replace!(ckpt_list load_thresholds suspend_thresholds subordinates resources shell shell_start_mode tmpdir);
        replace!(rerun nice notify);
        queue.load_threshold.take_if(|_| self.load_thresholds.is_some());
        queue.suspend_threshold.take_if(|_| self.suspend_thresholds.is_some());
        queue.subordinate_slots =
            self.subordinate_slots.or(queue.subordinate_slots.filter(|_| self.subordinates.is_none()));
        queue.limits.extend(self.limits.clone());
        for (own, command) in [(&self.prolog, &mut queue.prolog), (&self.epilog, &mut queue.epilog)] {
            *command = own.clone().or(command.take()).filter(|line| !line.is_empty());
        }
    }
}

impl QueueConfig {
    /// The queue with some of its tables of `on` applied, in this order.
    pub fn with(&self, keys: &[&String]) -> Cow<'_, QueueConfig> {
        if keys.is_empty() {
            return Cow::Borrowed(self);
        }
        let mut queue = self.clone();
        queue.on.clear();
        keys.iter().filter_map(|key| self.on.get(*key)).for_each(|own| own.apply(&mut queue));
        Cow::Owned(queue)
    }

    /// The queue itself, and the queue with each single table of `on`.
    pub fn forms(&self) -> impl Iterator<Item = Cow<'_, QueueConfig>> {
        [Cow::Borrowed(self)].into_iter().chain(self.on.keys().map(|key| self.with(&[key])))
    }
}

impl Settings {
    /// Whether a name, a pattern or a `@group` of a configuration file means a host.
    pub fn means_host(&self, entry: &str, host: &str) -> bool {
        self.host_groups.get(entry).map_or_else(|| host_matches(entry, host), |group| group.contains(host))
    }

    /// The keys of a queue's `on` that mean a host. The one that wins comes last.
    pub(crate) fn overrides_on(&self, queue: usize, host: &str) -> Vec<&String> {
        let mut keys: Vec<_> =
            self.queues[queue].on.keys().filter(|key| self.means_host(key, host)).collect();
        keys.sort_by_key(|key| (plain_name(key), key.eq_ignore_ascii_case(host), Reverse(*key)));
        keys
    }

    /// A queue's settings on one host.
    pub fn queue_on(&self, queue: usize, host: &str) -> Cow<'_, QueueConfig> {
        self.queues[queue].with(&self.overrides_on(queue, host))
    }
}
