//! Warns of the names in an object that mean nothing yet. They are valid, because a host or a user may come later.
//!
//! 1. A mistyped name does not silently leave a queue or a host without its limit or window
//!    (`a_name_that_means_nothing_is_pointed_out`).

use std::collections::BTreeSet;

use files::layout::Layout;
use files::names::HostNames;
use files::pattern::WILDCARDS;
use files::users;
use plan::config::quota_sets::{FILTERS, Rule};
use plan::config::settings::Settings;
use queue::editor::kinds::{self, Kind};
use queue::view::host_names;

use crate::job::view;
use crate::{Failure, warn};

/// Whether an entry of a list is neither a pattern nor a group.
fn is_name(entry: &str) -> bool {
    !entry.starts_with('@') && !entry.contains(WILDCARDS)
}

/// For an object that has just been changed.
pub(super) fn warn_of_names(layout: &Layout, kind: &Kind, name: &str) -> Result<(), Failure> {
    if ![kinds::QUEUE.table, kinds::QUOTA_SET.table, kinds::MAINTENANCE.table].contains(&kind.table) {
        return Ok(());
    }
    let settings = view::settings(layout)?;
    let hosts: HostNames = host_names(layout, &settings)?.iter().collect();
    let is_unknown = |host: &&String| is_name(host) && !hosts.contains(host);
    if kind.table == kinds::QUEUE.table {
        let queues = settings.queues.iter().filter(|queue| queue.name == name);
        let named: BTreeSet<_> =
            queues.flat_map(|queue| queue.host_slots.keys().chain(queue.on.keys())).collect();
        for host in named.into_iter().filter(is_unknown) {
            warn(&format!("the queue {name} has values for {host}, but the cluster has no such host yet"));
        }
    } else if kind.table == kinds::MAINTENANCE.table {
        let windows = settings.maintenance.iter().filter(|window| window.name == name);
        for host in windows.flat_map(|window| &window.hosts).filter(is_unknown) {
            warn(&format!(
                "the maintenance window {name} names {host}, but the cluster has no such host yet"
            ));
        }
    } else {
        let rules = settings.quota_sets.iter().flat_map(|set| &set.rules);
        for rule in rules.filter(|rule| rule.name.split('/').next() == Some(name)) {
            warn_of_rule(&settings, &hosts, rule)?;
        }
    }
    Ok(())
}

fn warn_of_rule(settings: &Settings, hosts: &HostNames, rule: &Rule) -> Result<(), Failure> {
    for (word, filter) in FILTERS.into_iter().zip(&rule.filters) {
        let entries = filter.iter().flat_map(|filter| &filter.entries);
        for name in entries.map(|entry| entry.trim_start_matches('!')).filter(|entry| is_name(entry)) {
            let (noun, exists) = match word {
                "users" => ("user", users::by_name(name)?.is_some()),
                "projects" => ("project", settings.projects.contains_key(name)),
                "pes" => ("parallel environment", settings.parallel_environments.contains_key(name)),
                "queues" => ("queue", settings.queue_index(name).is_some()),
                _ => ("host", hosts.contains(name)),
            };
            if !exists {
                warn(&format!(
                    "the quota rule {} names {name}, but the cluster has no such {noun} yet",
                    rule.name
                ));
            }
        }
    }
    Ok(())
}
