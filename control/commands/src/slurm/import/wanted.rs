//! The settings that Slurm's files call for, in the form of the TOML files.

use files::names::plain_name;
use plan::config::resources::{Kind as Type, Resource, Scope};
use plan::config::settings::Settings;
use plan::constraint::is_feature_name;
use queue::editor::kinds::{self, Kind};
use toml_edit::{Array, Item, Table, TableLike, value};

use super::source::Setting;

/// What Slurm uses a name for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Feature,
    Gres,
    Licence,
}

/// The result of the import, before it is merged into the cluster's files.
pub(super) struct Wanted<'a> {
    /// The cluster's settings so far.
    pub site: &'a Settings,
    /// The entries by their kinds and their names.
    entries: Item,
    /// The keys of `scheduler.toml`.
    pub policy: Table,
    pub operators: Vec<String>,
    /// The lines of `sge_request`.
    pub requests: Vec<String>,
}

/// A list of names.
pub(super) fn names<S: AsRef<str>>(names: impl IntoIterator<Item = S>) -> Item {
    value(names.into_iter().map(|name| name.as_ref().to_owned()).collect::<Array>())
}

/// Whether the value can name an object. If not, the setting is a mistake.
pub(super) fn is_name(setting: &Setting, name: &str) -> bool {
    let form = "names of up to 64 letters, digits, \".\", \"_\" and \"-\"";
    setting.read(form, |_| plain_name(name).then_some(())).is_some()
}

impl<'a> Wanted<'a> {
    pub fn new(site: &'a Settings) -> Wanted<'a> {
        Wanted {
            site,
            entries: Item::None,
            policy: Table::new(),
            operators: Vec::new(),
            requests: Vec::new(),
        }
    }

    /// An entry, which is made if it is missing. So is each table that an index names.
    pub fn entry(&mut self, kind: &Kind, name: &str) -> &mut Item {
        let entry = &mut self.entries[kind.table][name];
        entry["name"] = value(name);
        entry
    }

    pub fn get(&self, kind: &Kind, name: &str) -> Option<&Item> {
        self.entries.get(kind.table)?.get(name)
    }

    /// The entries of a kind with their names, in the order of Slurm's files.
    pub fn all(&self, kind: &Kind) -> impl Iterator<Item = (&str, &dyn TableLike)> {
        let entries = self.entries.get(kind.table).and_then(Item::as_table_like);
        let entries = entries.into_iter().flat_map(|entries| entries.iter());
        entries.filter_map(|(name, entry)| Some((name, entry.as_table_like()?)))
    }

    /// Adds a quota set with one rule, or a rule to the set.
    pub fn limit(&mut self, set: &str, rule: &str) {
        let rules = self.entry(&kinds::QUOTA_SET, set)["rules"].or_insert(value(Array::new()));
        rules.as_array_mut().into_iter().for_each(|rules| rules.push(rule));
    }

    /// Defines a resource, and returns its name as the cluster spells it. A resource never changes its role.
    pub fn resource(&mut self, name: &str, role: Role) -> Result<String, String> {
        if !(plain_name(name) || (role == Role::Feature && is_feature_name(name))) {
            return Err(format!("{name:?} is no name of letters, digits, \".\", \"_\" and \"-\""));
        }
        let (scope, key, word) = match role {
            Role::Feature => (None, "type", "bool"),
            Role::Gres => (Some(Scope::Host), "per", "host"),
            Role::Licence => (Some(Scope::Job), "per", "job"),
        };
        let own = self.site.resource(name).and_then(|(known, _)| self.site.resources.get(known));
        let earlier = self.all(&kinds::RESOURCE).find(|(known, _)| known.eq_ignore_ascii_case(name));
        let kind = if role == Role::Feature { Type::Bool } else { Type::Int };
        if (own.is_none() && self.site.resource(name).is_some())
            || (name.eq_ignore_ascii_case(Resource::GPU) && role != Role::Gres)
            || own.is_some_and(|own| own.per != scope || own.kind != kind)
            || earlier.is_some_and(|(_, entry)| entry.get(key).and_then(Item::as_str) != Some(word))
        {
            return Err(format!("{name} is the name of a resource of another kind"));
        }
        let name =
            earlier.map(|(known, _)| known).or(own.map(|own| own.name.as_str())).unwrap_or(name).to_owned();
        self.entry(&kinds::RESOURCE, &name)[key] = value(word);
        Ok(name)
    }
}
