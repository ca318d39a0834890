//! The settings and requests that the previous release cannot read. They are refused until the upgrade is finalized
//! (`new_settings_wait_for_the_cluster_version`).

use std::collections::BTreeMap;

use files::layout::Layout;
use files::{Result, text_file, version};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::resources::{QOS, RESERVATION};
use super::settings::{Settings, Texts};
use super::{hosts, policy, queues, users};

/// Keys that release 0.3.0 refuses.
struct NewKeys {
    file: &'static str,
    /// The array of tables that has them. `None` means the top of the file.
    table: Option<&'static str>,
    keys: &'static [&'static str],
}

const POLICY_KEYS: [&str; 7] =
    ["cluster_name", "find_gpus", "bind_cores", "confine_gpus", "ssh_needs_job", "default_qos", "weight_qos"];

const NEW_KEYS: [NewKeys; 6] = [
    NewKeys { file: policy::FILE, table: None, keys: &POLICY_KEYS },
    NewKeys { file: hosts::FILE, table: Some("host"), keys: &["gpus"] },
    NewKeys { file: queues::FILE, table: None, keys: &["reservation"] },
    NewKeys { file: users::FILE, table: None, keys: &["qos"] },
    NewKeys { file: users::FILE, table: Some("user"), keys: &["qos", "default_qos"] },
    NewKeys { file: users::FILE, table: Some("project"), keys: &["qos", "default_qos"] },
];

/// A part of a TOML file.
#[derive(Deserialize)]
#[serde(untagged)]
enum Item {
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
            Item::Other(_) => Vec::new(),
        }
    }
}

/// A stock file in which the new keys are comments.
pub(super) fn without_new_keys(text: &str) -> String {
    let mark = |line: &str| if POLICY_KEYS.iter().any(|key| line.starts_with(key)) { "#" } else { "" };
    text.lines().map(|line| format!("{}{line}\n", mark(line))).collect()
}

/// Refuses the names in `-l` that need a newer cluster version.
pub fn check_resources<'a>(
    layout: &Layout,
    settings: &Settings,
    names: impl IntoIterator<Item = &'a String>,
) -> Result<()> {
    let is_new = |name: &&String| {
        [QOS, RESERVATION].contains(&name.as_str()) && !settings.resources.contains_key(*name)
    };
    match names.into_iter().find(is_new) {
        Some(name) => version::require(layout.root(), version::SCHEDULER_5, &format!("-l {name}")),
        None => Ok(()),
    }
}

/// Describes a key or a name that release 0.3.0 refuses.
fn new_setting(layout: &Layout, settings: &Settings, texts: &Texts) -> Result<Option<String>> {
    for NewKeys { file, table, keys } in NEW_KEYS {
        let text = texts.get(file).map_or("", String::as_str);
        // Every command comes here, and most files need no second parse.
        if !keys.iter().any(|key| text.contains(key)) {
            continue;
        }
        let top: Item = text_file::parse(text, &layout.config().join(file))?;
        let Some(tables) = table.map_or(Some(&top), |table| top.values_of(table).pop()) else { continue };
        if let Some(key) = keys.iter().find(|key| !tables.values_of(key).is_empty()) {
            return Ok(Some(format!("the key {key} in {file}")));
        }
    }
    let with_colon = settings.resources.keys().find(|name| name.contains(':'));
    Ok(with_colon.map(|name| format!("the colon in the name of the resource {name}")))
}

/// Refuses valid settings that need a newer cluster version. `texts` are their files.
pub fn check_settings(layout: &Layout, settings: &Settings, texts: &Texts) -> Result<()> {
    if version::allows(layout.root(), version::SCHEDULER_5)? {
        return Ok(());
    }
    match new_setting(layout, settings, texts)? {
        Some(what) => version::require(layout.root(), version::SCHEDULER_5, &what),
        None => Ok(()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::settings::{self, InForce};

    #[test]
    fn new_settings_wait_for_the_cluster_version() {
        let booked = "[[queue]]\nname = 'all.q'\n[[reservation]]\nname = 'r'\nhosts = ['n']\n\
                      start = 2027-03-01T08:00:00Z\nend = 2027-03-02T08:00:00Z\n";
        for (file, text, named) in [
            ("scheduler.toml", "bind_cores = true\n", "the key bind_cores in scheduler.toml"),
            ("scheduler.toml", "cluster_name = 'x'\n", "the key cluster_name"),
            ("hosts.toml", "[[host]]\nname = 'n'\ngpus = [{ type = 'a' }]\n", "the key gpus"),
            ("hosts.toml", "[[resource]]\nname = 'GEN:x'\ntype = 'bool'\n", "the colon"),
            ("users.toml", "[[qos]]\nname = 'high'\n", "the key qos"),
            ("users.toml", "[[user]]\nname = 'ann'\ndefault_qos = 'normal'\n", "the key default_qos"),
            ("queues.toml", booked, "the key reservation"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            version::simulate(dir.path(), 4).unwrap();
            files::layout::create(dir.path(), &[settings::create]).unwrap();
            let layout = Layout::new(dir.path());
            let before = InForce::load(&layout).unwrap();
            before.accept(&layout).unwrap();
            assert!(check_resources(&layout, &before.settings, [&QOS.to_owned()]).is_err());
            std::fs::write(layout.config().join(file), text).unwrap();
            files::saved::mark(&layout.config().join(file), text.as_bytes());
            let held = InForce::load(&layout).unwrap();
            assert_eq!(held.settings, before.settings);
            let mistake = held.mistake.unwrap().to_string();
            assert!(mistake.contains(named) && mistake.contains("upgrade finalize"), "{mistake}");
            version::simulate(dir.path(), 5).unwrap();
            assert_ne!(InForce::load(&layout).unwrap().settings, before.settings);
        }
    }
}
