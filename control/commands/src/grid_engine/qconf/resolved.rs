//! What `qconf -s` shows in place of the values that Grid Engine lacks, such as `slots ALL` and `pe_list *`.
//!
//! Programs read a number and names there. Loading such a line again leaves the value as it is.

use std::collections::BTreeMap;

use files::layout::Layout;
use files::names::find_host;
use plan::config::SLOTS_MAX;
use plan::config::hosts::ALL_HOSTS;
use plan::planner::{self, Groups};
use queue::editor::forms::{self, ALL_SLOTS, NONE};
use queue::editor::kinds::{self, Kind};
use queue::editor::per_host::PerHost;
use queue::view::View;
use toml_edit::Table;

use super::sheet::Resolved;
use crate::Failure;
use crate::grid_engine::resources;

/// The names of those that a list with patterns means.
pub(super) fn names_in<'a>(list: &str, known: impl Iterator<Item = &'a String>) -> String {
    if !list.contains(files::pattern::WILDCARDS) {
        return list.to_owned();
    }
    let entries = queue::lists::list(list);
    let names: Vec<&str> =
        known.filter(|name| plan::admission::is_listed(&entries, name)).map(String::as_str).collect();
    if names.is_empty() { NONE.into() } else { names.join(" ") }
}

pub(super) fn of(layout: &Layout, kind: &Kind, name: &str, table: &Table) -> Result<Resolved, Failure> {
    let shown = |name: &str| {
        kind.attribute(name).map(|attribute| forms::show(table, attribute)).map_err(Failure::new)
    };
    let view = || {
        Ok::<_, Failure>(View::with(layout.clone(), plan::config::settings::InForce::load(layout)?.settings)?)
    };
    let mut resolved = Resolved::new();
    if kind.table == kinds::QUEUE.table {
        let view = view()?;
        let (settings, slots) = (&view.settings, shown("slots")?);
        let (environments, checkpoints) =
            (PerHost::parse(&shown("pe_list")?), PerHost::parse(&shown("ckpt_list")?));
        let all = names_in(&environments.all, settings.parallel_environments.keys());
        resolved.insert("pe_list", PerHost { all, ..environments }.to_string());
        let all = names_in(&checkpoints.all, settings.checkpoints.keys());
        resolved.insert("ckpt_list", PerHost { all, ..checkpoints }.to_string());
        if shown("hostlist")? == "*"
            && settings.host_groups.get(ALL_HOSTS).is_some_and(|all| all.contains("*"))
        {
            resolved.insert("hostlist", ALL_HOSTS.into());
        }
        if slots.starts_with(ALL_SLOTS) {
            resolved.insert("slots", slots_of(&view, name)?);
        }
    } else if kind.table == kinds::HOST.table {
        let statuses = view()?.statuses()?;
        if let Some(status) =
            find_host(name, statuses.keys())?.map(|name| &statuses[name]).filter(|own| !own.arch.is_empty())
        {
            let values: Vec<_> = resources::load_values(status)
                .iter()
                .map(|(name, value)| format!("{name}={value}"))
                .collect();
            resolved.extend([("load_values", values.join(",")), ("processors", status.cores.to_string())]);
        }
    } else if kind.table == kinds::PARALLEL_ENVIRONMENT.table && shown("slots")? == NONE {
        resolved.insert("slots", SLOTS_MAX.to_string());
    }
    Ok(resolved)
}

/// The slots that a queue has on most of its hosts, and those on the others.
fn slots_of(view: &View, queue: &str) -> Result<String, Failure> {
    let mut instances = planner::instances(view.world(&view.hosts()?, &Groups::new()));
    // A host that has never reported has no number yet.
    instances.retain(|instance| instance.queue == queue && instance.slots > 0);
    let mut counts: BTreeMap<u32, usize> = BTreeMap::new();
    instances.iter().for_each(|instance| *counts.entry(instance.slots).or_default() += 1);
    let usual = counts.into_iter().max_by_key(|(_, hosts)| *hosts).map(|(slots, _)| slots);
    let others = instances.into_iter().filter(|instance| Some(instance.slots) != usual);
    Ok(PerHost {
        all: usual.map_or(ALL_SLOTS.into(), |slots| slots.to_string()),
        hosts: others.map(|own| (own.host, own.slots.to_string())).collect(),
    }
    .to_string())
}
