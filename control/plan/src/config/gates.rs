//! The settings and requests that the previous release cannot read. They are refused until the upgrade is finalized
//! (`new_settings_wait_for_the_cluster_version`).

use std::collections::BTreeMap;

use files::layout::Layout;
use files::{Result, text_file, version};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::queues::split_user;
use super::resources::replaces_login_limit;
use super::settings::{Settings, Texts};
use super::{hosts, machines, policy, queues};

/// The keys that release 0.2.0 refuses: the file, its array of tables, and the keys in those. No key means the array itself.
const NEW_KEYS: [(&str, &str, &[&str]); 7] = [
    (
        queues::FILE,
        "queue",
        &["batch", "owners", "load_thresholds", "suspend_thresholds", "subordinate_slots", "on"],
    ),
    (hosts::FILE, "host", &["user_lists", "xuser_lists", "projects", "xprojects"]),
    (hosts::FILE, "resource", &["shortcut", "relop"]),
    (hosts::FILE, "maintenance", &[]),
    (policy::FILE, "quota_set", &[]),
    (policy::FILE, "mail", &["tls", "user", "password_file", "ca_file"]),
    (machines::FILE, "network", &["nat", "dhcp"]),
];

/// A part of a TOML file, with its strings as they are written.
#[derive(Deserialize)]
#[serde(untagged)]
enum Item {
    Text(String),
    List(Vec<Item>),
    Table(BTreeMap<String, Item>),
    Other(IgnoredAny),
}

impl Item {
    /// The values of a key in a table, or in a list of tables.
    fn values_of(&self, key: &str) -> Vec<&Item> {
        match self {
            Item::Table(items) => items.get(key).into_iter().collect(),
            Item::List(items) => items.iter().flat_map(|item| item.values_of(key)).collect(),
            Item::Text(_) | Item::Other(_) => Vec::new(),
        }
    }

    /// The first value of a key `memory` whose unit is not `M`, `G` or `T`.
    fn size_with_new_unit(&self, key: &str) -> Option<&str> {
        match self {
            Item::Text(text) if key == "memory" && !text.contains(['M', 'G', 'T', 'm', 'g', 't']) => {
                Some(text)
            }
            Item::List(items) => items.iter().find_map(|item| item.size_with_new_unit(key)),
            Item::Table(items) => items.iter().find_map(|(key, item)| item.size_with_new_unit(key)),
            Item::Text(_) | Item::Other(_) => None,
        }
    }
}

/// Refuses the names of resources that need a newer cluster version.
pub fn check_resources<'a>(
    layout: &Layout,
    settings: &Settings,
    names: impl IntoIterator<Item = &'a String>,
) -> Result<()> {
    match names.into_iter().find(|name| replaces_login_limit(name) && !settings.resources.contains_key(*name))
    {
        Some(name) => version::require(layout.root(), version::LOGIN_LIMITS, &format!("the limit {name}")),
        None => Ok(()),
    }
}

/// Describes a key or a value of the queues, hosts, quota sets and networks that release 0.2.0 lacks.
fn new_setting(layout: &Layout, settings: &Settings, texts: &Texts) -> Result<Option<String>> {
    for (name, table, keys) in NEW_KEYS {
        let text = texts.get(name).map_or("", String::as_str);
        // Every command comes here, and most files need no second parse.
        if !text.contains(table) {
            continue;
        }
        let file: Item = text_file::parse(text, &layout.config().join(name))?;
        let Some(tables) = file.values_of(table).pop() else { continue };
        if let Some(key) =
            keys.iter().find(|key| !tables.values_of(key).is_empty()).or(keys.is_empty().then_some(&table))
        {
            return Ok(Some(format!("the key {key} in {name}")));
        }
    }
    let is_consumed =
        |name: &&String| settings.resources.get(*name).is_none_or(|resource| resource.per.is_some());
    if let Some(name) = settings.queues.iter().flat_map(|queue| queue.resources.keys()).find(is_consumed) {
        return Ok(Some(format!("a queue's amount of {name}")));
    }
    let of_queues = settings.queues.iter().flat_map(|queue| [&queue.prolog, &queue.epilog]);
    let commands =
        of_queues.chain(settings.parallel_environments.values().flat_map(|pe| [&pe.start, &pe.stop]));
    let mut users = commands.flatten().filter_map(|line| split_user(line));
    Ok(users.find(|(user, _)| *user != "root").map(|(user, _)| format!("a command that runs as {user}")))
}

/// Refuses valid settings that need a newer cluster version. `texts` are their files.
pub fn check_settings(layout: &Layout, settings: &Settings, texts: &Texts) -> Result<()> {
    // Every command comes here, and the checks parse the files again. None of them needs a later version than this.
    if version::allows(layout.root(), version::SCHEDULER)? {
        return Ok(());
    }
    check_resources(layout, settings, settings.queues.iter().flat_map(|queue| queue.limits.keys()))?;
    if let Some(what) = new_setting(layout, settings, texts)? {
        version::require(layout.root(), version::SCHEDULER, &what)?;
    }
    if settings.compatibility != Default::default() {
        version::require(layout.root(), version::SCHEDULER, super::compatibility::FILE)?;
    }
    let text = texts.get(machines::FILE).map_or("", String::as_str);
    let file: Item = text_file::parse(text, &layout.config().join(machines::FILE))?;
    file.size_with_new_unit("").map_or(Ok(()), |size| {
        let what = format!("the unit of {size:?} in {}", machines::FILE);
        version::require(layout.root(), version::ALL_SIZE_UNITS, &what)
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::settings::{self, InForce};

    #[test]
    fn new_settings_wait_for_the_cluster_version() {
        for (file, text, named) in [
            ("queues.toml", "[[queue]]\nname = 'a.q'\nlimits = { h_locks = 9 }\n", "the limit h_locks"),
            ("queues.toml", "[[queue]]\nname = 'a.q'\nbatch = true\n", "the key batch in queues.toml"),
            ("queues.toml", "[[queue]]\nname = 'a.q'\nresources = { h_vmem = '9G' }\n", "amount of h_vmem"),
            ("queues.toml", "[[queue]]\nname = 'a.q'\nprolog = 'bin@/x'\n", "runs as bin"),
            ("scheduler.toml", "[[quota_set]]\nname = 's'\n", "the key quota_set"),
            ("machines.toml", "[[network]]\nname = 'n'\nbridge = 'b'\ndhcp = true\n", "the key dhcp"),
            ("compatibility.toml", "grid_engine_output = true\n", "compatibility.toml"),
            ("machines.toml", "[limits]\ncpus = 2\nmemory = '4096K'\n", "the unit of \"4096K\""),
        ] {
            let dir = tempfile::tempdir().unwrap();
            version::simulate(dir.path(), 3).unwrap();
            files::layout::create(dir.path(), &[settings::create]).unwrap();
            let layout = Layout::new(dir.path());
            let before = InForce::load(&layout).unwrap();
            before.accept(&layout).unwrap();
            std::fs::write(layout.config().join(file), text).unwrap();
            files::saved::mark(&layout.config().join(file), text.as_bytes());
            let held = InForce::load(&layout).unwrap();
            assert_eq!(held.settings, before.settings);
            let mistake = held.mistake.unwrap().to_string();
            assert!(mistake.contains(named) && mistake.contains("upgrade finalize"), "{mistake}");
            version::simulate(dir.path(), 4).unwrap();
            assert_ne!(InForce::load(&layout).unwrap().settings, before.settings);
        }
    }
}
