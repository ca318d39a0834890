//! The settings and requests that the previous release cannot read. They are refused until the upgrade is finalized
//! (`new_settings_wait_for_the_cluster_version`).

use std::collections::BTreeMap;

use files::layout::Layout;
use files::{Result, text_file, version};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::machines;
use super::resources::replaces_login_limit;
use super::settings::{Settings, Texts};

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

/// Refuses valid settings that need a newer cluster version. `texts` are their files.
pub fn check_settings(layout: &Layout, settings: &Settings, texts: &Texts) -> Result<()> {
    check_resources(layout, settings, settings.queues.iter().flat_map(|queue| queue.limits.keys()))?;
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
            ("machines.toml", "[limits]\ncpus = 2\nmemory = '4096K'\n", "the unit of \"4096K\""),
        ] {
            let dir = tempfile::tempdir().unwrap();
            files::layout::create(dir.path(), &[settings::create]).unwrap();
            let layout = Layout::new(dir.path());
            version::simulate(dir.path(), 3).unwrap();
            let before = InForce::load(&layout).unwrap();
            before.accept(&layout).unwrap();
            std::fs::write(layout.config().join(file), text).unwrap();
            let held = InForce::load(&layout).unwrap();
            assert_eq!(held.settings, before.settings);
            let mistake = held.mistake.unwrap().to_string();
            assert!(mistake.contains(named) && mistake.contains("upgrade finalize"), "{mistake}");
            version::simulate(dir.path(), 4).unwrap();
            assert_ne!(InForce::load(&layout).unwrap().settings, before.settings);
        }
    }
}
