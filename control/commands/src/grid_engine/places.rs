//! The options that select queue instances, which `qstat` and `qselect` share: `-q`, `-l`, `-U` and `-qs`.

use std::collections::BTreeMap;

use files::users;
use plan::admission::any_selects;
use plan::config::resources::Value;
use plan::config::settings::{Member, Settings};
use plan::planner::{self, Groups, InstanceView};
use queue::lists::list;
use queue::view::{Hosts, View};

use crate::{Failure, value_of};

/// The letters of all states that Grid Engine's queues can have.
const STATES: &str = "acdosuACDESP";

/// An empty list selects everything.
#[derive(Debug, Default)]
pub(crate) struct Places {
    pub queues: Vec<String>,
    /// The entries of `-l`.
    requests: Vec<String>,
    /// Each of these users must have access.
    users: Vec<String>,
    /// The instance must be in one of these states.
    pub states: String,
}

/// Reads the entries of `-l`. A name alone means `NAME=true`.
pub(crate) fn parse_requests(
    settings: &Settings,
    entries: &[String],
) -> Result<BTreeMap<String, Value>, Failure> {
    let parse = |entry: &String| {
        let (name, value) = entry.split_once('=').unwrap_or((entry, "true"));
        settings.parse_request(name, value).map_err(Failure::new)
    };
    entries.iter().map(parse).collect()
}

/// The Unix groups of a user. `None` if the user database does not know the name.
pub(crate) fn groups_of(user: &str) -> Result<Option<Vec<String>>, Failure> {
    Ok(users::by_name(user)?.as_ref().map(users::groups_of).transpose()?)
}

impl Places {
    /// Takes an option with its value. False if it is not one of the four.
    pub fn take(&mut self, option: &str, args: &mut impl Iterator<Item = String>) -> Result<bool, Failure> {
        match option {
            "-q" => self.queues.extend(list(&value_of(option, args)?)),
            "-l" => self.requests.extend(list(&value_of(option, args)?)),
            "-U" => self.users.extend(list(&value_of(option, args)?)),
            "-qs" => match value_of(option, args)? {
                given if !given.is_empty() && given.chars().all(|state| STATES.contains(state)) => {
                    self.states += &given
                }
                given => {
                    return Err(Failure::new(format!("option -qs takes letters of {STATES}, not {given:?}")));
                }
            },
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Whether it takes more than the names of the queues to apply them.
    pub fn need_hosts(&self) -> bool {
        !(self.requests.is_empty() && self.users.is_empty() && self.states.is_empty())
    }

    /// The instances that the options other than `-qs` select.
    pub fn in_any_state(&self, view: &View, hosts: &Hosts) -> Result<Vec<InstanceView>, Failure> {
        let (settings, groups) = (&view.settings, Groups::new());
        let mut instances = planner::instances(view.world(hosts, &groups));
        instances
            .retain(|instance| any_selects(settings, &self.queues, &instance.queue, Some(&instance.host)));
        if !self.requests.is_empty() {
            let offering = planner::instances_offering(
                view.world(hosts, &groups),
                &parse_requests(settings, &self.requests)?,
            );
            instances.retain(|instance| offering.contains(&(instance.queue.clone(), instance.host.clone())));
        }
        for name in &self.users {
            let groups = groups_of(name)?;
            let admits = |[allowed, denied, ..]: [&[String]; 4]| {
                settings.admits(allowed, denied, Member { name, groups: groups.as_deref() })
            };
            instances.retain(|InstanceView { queue, host, .. }| {
                settings
                    .queue_index(queue)
                    .is_some_and(|queue| admits(settings.queue_on(queue, host).access()))
                    && settings.host(host).is_none_or(|host| admits(host.access()))
            });
        }
        Ok(instances)
    }

    /// Whether `-qs` selects an instance.
    pub fn has_state(&self, instance: &InstanceView) -> bool {
        self.states.is_empty() || instance.state.letters().contains(|letter| self.states.contains(letter))
    }

    /// The instances that all options select.
    pub fn select(&self, view: &View, hosts: &Hosts) -> Result<Vec<InstanceView>, Failure> {
        Ok(self.in_any_state(view, hosts)?.into_iter().filter(|instance| self.has_state(instance)).collect())
    }
}
