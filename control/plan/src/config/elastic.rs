//! The `[[elastic]]` entries of `machines.toml`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use files::names::{HostNames, short_name};
use files::text_file::duration;
use serde::Deserialize;

use super::SLOTS_MAX;
use super::hosts::HostSet;
use super::size::Size;
use crate::ids::plain_number;

/// The most nodes of one entry.
const NODES_MAX: u32 = 500;

/// A queue that gets more hosts while jobs wait. `docs/admin/elastic.md` describes each key.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Elastic {
    /// The queue whose waiting jobs start nodes.
    pub queue: String,
    /// The nodes are called `NAME-1`, `NAME-2` and so on.
    pub name: String,
    /// The nodes that run even without jobs.
    pub min: u32,
    pub(crate) max: u32,
    /// The slots of one node.
    pub slots: u32,
    /// The memory of one node.
    pub memory: Size,
    /// A node is stopped after this long without a job.
    #[serde(deserialize_with = "duration::<1000, _>")]
    pub idle_after: Duration,
    /// The time that a new node has to join.
    #[serde(deserialize_with = "duration::<1000, _>")]
    pub start_timeout: Duration,
    /// The administrator's credential on the master's host, with which it makes join tokens.
    pub credential: Option<PathBuf>,
    /// The addresses of the namespace servers, as the master and the nodes reach them.
    pub join: Option<String>,
    /// The outside provider's command that starts a node.
    pub start: Option<String>,
    /// The outside provider's command that stops a node.
    pub stop: Option<String>,
    /// The image of the local provider's VMs.
    pub image: Option<String>,
    /// The network of the local provider's VMs.
    pub network: Option<String>,
    /// The group whose nodes are switched on and off.
    pub group: Option<String>,
    /// The hosts of that group.
    #[serde(skip)]
    pub members: HostNames,
}

impl Default for Elastic {
    fn default() -> Self {
        Elastic {
            queue: String::new(),
            name: String::new(),
            min: 0,
            max: 0,
            slots: 1,
            memory: Size::mib(2048),
            idle_after: Duration::from_secs(300),
            start_timeout: Duration::from_secs(600),
            credential: None,
            join: None,
            start: None,
            stop: None,
            image: None,
            network: None,
            group: None,
            members: HostNames::default(),
        }
    }
}

impl Elastic {
    /// The names that its nodes can have, in the order in which they are started.
    pub fn nodes(&self) -> Box<dyn Iterator<Item = String> + '_> {
        match self.group {
            Some(_) => Box::new(self.members.iter().cloned()),
            None => Box::new((1u32..).map(|number| format!("{}-{number}", self.name))),
        }
    }

    /// The node that a host is, as [`Elastic::nodes`] spells it.
    pub fn node_of(&self, host: &str) -> Option<String> {
        if self.group.is_some() {
            return self.members.find(host).ok()?.map(str::to_owned);
        }
        let number =
            plain_number(short_name(host).strip_prefix(&short_name(&self.name))?.strip_prefix('-')?)?;
        Some(format!("{}-{number}", self.name))
    }

    /// Whether a host is one of its nodes.
    pub fn has_node(&self, host: &str) -> bool {
        self.node_of(host).is_some()
    }

    /// Fills in what follows from its group: the members, and the defaults of `name` and `max`.
    pub(super) fn resolve(&mut self, groups: &BTreeMap<String, HostSet>) -> Result<(), String> {
        let Some(group) = self.group.as_deref().map(|group| group.trim_start_matches('@')) else {
            return Ok(());
        };
        let hosts =
            groups.get(&format!("@{group}")).ok_or_else(|| format!("there is no host group @{group}"))?;
        self.members = hosts.names.clone();
        if self.name.is_empty() {
            self.name = group.to_owned();
        }
        if self.max == 0 {
            self.max = NODES_MAX;
        }
        Ok(())
    }

    /// Checks the values that refer to nothing else.
    pub(super) fn check(&self) -> Result<(), String> {
        files::names::check_label("elastic queue", &self.name).map_err(|error| error.to_string())?;
        if !(1..=NODES_MAX).contains(&self.max) || self.min > self.max {
            return Err(format!("max must be from 1 to {NODES_MAX}, and at least min"));
        }
        if !(1..=SLOTS_MAX).contains(&self.slots) {
            return Err(format!("slots must be from 1 to {SLOTS_MAX}"));
        }
        let can_join = self.network.is_some() && self.credential.is_some() && self.join.is_some();
        match (&self.start, &self.stop, &self.image, &self.group) {
            (Some(_), Some(_), None, None) | (None, None, None, Some(_)) => Ok(()),
            (None, None, Some(_), None) if can_join => Ok(()),
            (None, None, Some(_), None) => {
                Err("nodes from an image also need network, credential and join".into())
            }
            _ => Err("give either the commands start and stop, or an image, or a group".into()),
        }
    }
}
