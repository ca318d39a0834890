//! Reading and changing the objects in the configuration files. Comments and the order of keys stay as they are.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;

use files::layout::Layout;
use files::names::{HostNames, find_host};
use files::sealed::MESSAGE_MAX;
use files::{At, Error, Result, text_file};
use plan::config::hosts::{self, ALL_HOSTS};
use plan::config::queues::ParallelEnvironment;
use plan::config::resources::Resource;
use plan::config::settings::{self, InForce, Settings, Texts};
use toml_edit::{Array, ArrayOfTables, DocumentMut, Item, Table};

use super::forms;
use super::kinds::{self, Kind};
use crate::view;

/// One configuration file, beside the texts of all.
pub struct Files {
    layout: Layout,
    texts: Texts,
    name: &'static str,
    /// The files that were changed before [`Files::turn_to`], in that order. `texts` has their new texts.
    changed: Vec<&'static str>,
    /// The hosts that have had an agent. They are read only with the file of hosts.
    agents: HostNames,
    /// The parsed file, which [`Files::commit`] writes.
    pub document: DocumentMut,
    /// Keeps two changes from overwriting each other.
    _lock: Option<File>,
}

fn name_of(table: &Table) -> Option<&str> {
    table.get("name")?.as_str()
}

/// Whether two names mean the same object. A host group may be written without its `@`.
fn is_named(table: &Table, name: &str) -> bool {
    name_of(table).is_some_and(|own| own.trim_start_matches('@') == name.trim_start_matches('@'))
}

/// An object with nothing but its name.
pub(super) fn blank(name: &str) -> Table {
    Table::from_iter([("name", name)])
}

impl Files {
    /// Reads the file `name` of `config/` without locking it.
    pub fn read(layout: &Layout, name: &'static str) -> Result<Files> {
        Files::of_texts(layout, name, settings::read_texts(layout)?)
    }

    fn of_texts(layout: &Layout, name: &'static str, texts: Texts) -> Result<Files> {
        let (text, path) = (texts.get(name).map_or("", String::as_str), layout.config().join(name));
        // This parser's message has the line.
        text_file::parse::<toml::Table>(text, &path)?;
        let document = text
            .parse()
            .map_err(|error: toml_edit::TomlError| text_file::refuse(&path, None, error.message()))?;
        let agents = if name == hosts::FILE { HostNames::of_agents(layout)? } else { HostNames::default() };
        Ok(Files { layout: layout.clone(), texts, name, changed: Vec::new(), agents, document, _lock: None })
    }

    /// Reads a file in order to change it.
    pub fn lock(layout: &Layout, name: &'static str) -> Result<Files> {
        let path = layout.master().join("qconf.lock");
        let lock = File::options().write(true).create(true).truncate(false).mode(0o600).open(&path);
        let lock =
            lock.and_then(|lock| lock.lock().map(|()| lock)).at("lock", &path).map_err(
                |error| match error.is_denied() {
                    true => Error::Refused(format!(
                        "denied: only the owner of {} may change the configuration",
                        layout.config().display()
                    )),
                    false => error,
                },
            )?;
        Ok(Files {
            _lock: Some(lock),
            ..Files::of_texts(layout, name, settings::read_texts_to_change(layout)?)?
        })
    }

    /// Goes on with another file under the same lock. The changes of all files are checked together.
    pub fn turn_to(mut self, name: &'static str) -> Result<Files> {
        let text = self.document.to_string();
        if self.texts.get(self.name) != Some(&text) {
            self.texts.insert(self.name.to_owned(), text);
            self.changed.push(self.name);
        }
        let next = Files::of_texts(&self.layout, name, self.texts)?;
        Ok(Files { changed: self.changed, _lock: self._lock, ..next })
    }

    /// The entries of a kind.
    pub fn tables(&self, kind: &Kind) -> ArrayOfTables {
        self.document
            .get(kind.table)
            .and_then(|item| item.clone().into_array_of_tables().ok())
            .unwrap_or_default()
    }

    /// The objects that exist without an entry.
    fn implicit(&self, kind: &Kind) -> Result<Vec<Table>> {
        let with = |name: &str, key: &str, value: toml_edit::Value| {
            Table::from_iter([("name", name.into()), (key, value)])
        };
        Ok(match kind.table {
            table if table == kinds::HOST.table => {
                view::host_names(&self.layout, &InForce::load(&self.layout)?.settings)?
                    .iter()
                    .map(|name| blank(name))
                    .collect()
            }
            table if table == kinds::HOST_GROUP.table => {
                vec![with(ALL_HOSTS, "hosts", Array::from_iter(["*"]).into())]
            }
            table if table == kinds::PARALLEL_ENVIRONMENT.table => vec![
                blank(ParallelEnvironment::ONE_HOST),
                with(ParallelEnvironment::SEVERAL_HOSTS, "allocation_rule", "$fill_up".into()),
            ],
            _ => Vec::new(),
        })
    }

    /// The sorted names of all objects of a kind, including the built-in ones.
    pub fn names(&self, kind: &Kind) -> Result<Vec<String>> {
        let (tables, implicit) = (self.tables(kind), self.implicit(kind)?);
        let mut names: Vec<String> =
            implicit.iter().filter_map(name_of).map(|name| kind.spell(name)).collect();
        let hosts: HostNames = names.iter().filter(|_| kind.table == kinds::HOST.table).collect();
        let entries = tables.iter().filter_map(name_of).filter(|name| !hosts.contains(name));
        names.extend(entries.map(|name| kind.spell(name)));
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }

    /// The place of an object's entry. A host's may have another spelling, unless one of the two means several agents.
    fn position(&self, kind: &Kind, tables: &ArrayOfTables, name: &str) -> Option<usize> {
        let is_shared = |name: &str| self.agents.matching(name).count() > 1;
        let spelling = match find_host(name, tables.iter().filter_map(name_of)) {
            Ok(Some(own)) if kind.table == kinds::HOST.table && !is_shared(own) && !is_shared(name) => own,
            _ => name,
        };
        tables.iter().position(|table| is_named(table, spelling))
    }

    /// An object that has an entry.
    pub fn entry(&self, kind: &Kind, name: &str) -> Option<Table> {
        let tables = self.tables(kind);
        tables.get(self.position(kind, &tables, name)?).cloned()
    }

    /// A host without an entry of its own. It has the settings of the entry that it shares with others, if there is one.
    fn implicit_host(&self, name: &str) -> Result<Option<Table>> {
        let (tables, known) = (self.tables(&kinds::HOST), self.names(&kinds::HOST)?);
        let Some(host) = find_host(name, &known)? else { return Ok(None) };
        let shared = find_host(host, tables.iter().filter_map(name_of))?;
        let shared = shared.and_then(|shared| tables.iter().find(|table| is_named(table, shared)));
        let settings = shared.into_iter().flat_map(Table::iter).filter(|(key, _)| *key != "name");
        let mut table = blank(host);
        table.extend(settings.map(|(key, item)| (key, item.clone())));
        Ok(Some(table))
    }

    /// An object with or without an entry.
    pub fn find(&self, kind: &Kind, name: &str) -> Result<Table> {
        let found = match self.entry(kind, name) {
            None if kind.table == kinds::GLOBAL.table => Some(self.global_host()),
            None if kind.table == kinds::HOST.table => self.implicit_host(name)?,
            None => self.implicit(kind)?.into_iter().find(|table| is_named(table, name)),
            entry => entry,
        };
        found.ok_or_else(|| Error::Refused(format!("the {} \"{name}\" does not exist", kind.noun)))
    }

    /// The totals of the resources, in the form of a host.
    fn global_host(&self) -> Table {
        let (resources, mut table) = (self.tables(&kinds::RESOURCE), blank(kinds::GLOBAL_NAME));
        let totals =
            resources.iter().filter_map(|own| Some((name_of(own)?, own.get("total")?.as_value()?.clone())));
        table["resources"] = toml_edit::value(toml_edit::InlineTable::from_iter(totals));
        table
    }

    fn put_global_host(&mut self, host: &Table) {
        let (kind, totals) = (&kinds::RESOURCE, host.get("resources").and_then(Item::as_inline_table));
        let old: Vec<String> = self.tables(kind).iter().filter_map(name_of).map(str::to_owned).collect();
        for name in old
            .iter()
            .map(String::as_str)
            .chain(totals.into_iter().flat_map(|all| all.iter().map(|(name, _)| name)))
        {
            let mut table = self.entry(kind, name).unwrap_or_else(|| new_object(kind, name));
            forms::put(
                &mut table,
                "total",
                totals.and_then(|all| all.get(name)).map(|total| total.clone().decorated(" ", "")),
            );
            self.put(kind, name, Some(table));
        }
    }

    fn trailing(&self) -> &str {
        self.document.trailing().as_str().unwrap_or_default()
    }

    /// Adds, replaces or removes an entry.
    pub fn put(&mut self, kind: &Kind, name: &str, table: Option<Table>) {
        if kind.table == kinds::GLOBAL.table {
            return self.put_global_host(&table.unwrap_or_default());
        }
        let mut tables = self.tables(kind);
        let place = self.position(kind, &tables, name);
        match (place, table) {
            (Some(place), Some(table)) => {
                if let Some(old) = tables.get_mut(place) {
                    // The comments above it stay, also for a table that was not made from it.
                    let above = std::mem::replace(old, table).decor().clone();
                    *old.decor_mut() = above;
                }
            }
            (Some(place), None) => {
                // The comments above an entry may be about the whole file.
                let above = prefix(&tables.remove(place));
                match tables.get_mut(place) {
                    Some(next) => {
                        let own = prefix(next);
                        next.decor_mut().set_prefix(above + own.trim_start());
                    }
                    None => {
                        let trailing = above + self.trailing().trim_start();
                        self.document.set_trailing(trailing);
                    }
                }
            }
            (None, Some(mut table)) => {
                // The comments at the end of the file stay above the new entry.
                table.decor_mut().set_prefix(format!("{}\n\n", self.trailing().trim_end()));
                self.document.set_trailing("");
                tables.push(table);
            }
            (None, None) => {}
        }
        self.document[kind.table] = Item::ArrayOfTables(tables);
    }

    /// Checks the whole configuration with the changes so far.
    pub fn check(&self) -> Result<Settings> {
        let mut texts = self.texts.clone();
        texts.insert(self.name.to_owned(), self.document.to_string());
        if let Some((name, _)) = texts.iter().find(|(_, text)| text.len() as u64 > MESSAGE_MAX) {
            return Err(text_file::refuse(&self.layout.config().join(name), None, "it is larger than 1 MiB"));
        }
        Settings::parse(&texts, &self.layout.config())
    }

    /// Writes the files in the order of their changes, if the configuration is valid with all of them.
    pub fn commit(mut self) -> Result<()> {
        self.check().map_err(|error| match error {
            Error::Config(why) => {
                Error::Refused(format!("nothing is changed, because the result would be invalid: {why}"))
            }
            other => other,
        })?;
        self.texts.insert(self.name.to_owned(), self.document.to_string());
        self.changed.push(self.name);
        for (name, text) in self.changed.iter().filter_map(|name| self.texts.get_key_value(*name)) {
            let path = self.layout.config().join(name);
            // Every user's `qsub` reads a new file, whatever this user's umask is.
            files::access::replace(&path, text.as_bytes(), 0o644)?;
            files::saved::mark(&path, text.as_bytes());
        }
        Ok(())
    }
}

/// The comments and empty lines above a table.
fn prefix(table: &Table) -> String {
    table.decor().prefix().and_then(|prefix| prefix.as_str()).unwrap_or_default().to_owned()
}

impl Kind {
    /// A name as Grid Engine writes it.
    pub fn spell(&self, name: &str) -> String {
        if self.table == kinds::HOST_GROUP.table {
            format!("@{}", name.trim_start_matches('@'))
        } else {
            name.to_owned()
        }
    }
}

/// A new queue honours `#!` lines, as the one of a new cluster does. The resource `gpu` is as it was without an entry.
pub fn new_object(kind: &Kind, name: &str) -> Table {
    let mut table = blank(&kind.spell(name));
    if kind.table == kinds::QUEUE.table {
        table["shell_start_mode"] = toml_edit::value("unix_behavior");
    } else if kind.table == kinds::RESOURCE.table && name == Resource::GPU {
        table["per"] = toml_edit::value("host");
    }
    table
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::testing::cluster;

    #[test]
    fn several_files_are_written_together_or_not_at_all() {
        let (_dir, layout) = cluster();
        let change = |group: &str, comment: &str| {
            let mut files = Files::lock(&layout, hosts::FILE).unwrap();
            files.put(&kinds::HOST_GROUP, "@new", Some(blank("@new")));
            files.document.set_trailing(format!("#{comment}\n"));
            let mut files = files.turn_to(kinds::QUEUE.file).unwrap();
            let mut queue = blank("new.q");
            queue["hosts"] = toml_edit::value(Array::from_iter([group]));
            files.put(&kinds::QUEUE, "new.q", Some(queue));
            files.commit().map_err(|error| error.to_string())
        };
        let before = settings::read_texts(&layout).unwrap();
        assert!(change("@other", "").unwrap_err().contains("no host group @other"));
        assert!(change("@new", &"x".repeat(1 << 20)).unwrap_err().contains("larger than 1 MiB"));
        assert_eq!(settings::read_texts(&layout).unwrap(), before);
        change("@new", "").unwrap();
        assert_eq!(InForce::load(&layout).unwrap().settings.queue_index("new.q"), Some(1));
    }

    #[test]
    fn a_changed_file_keeps_its_mode() {
        let (_dir, layout) = cluster();
        let path = layout.config().join(hosts::FILE);
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o640)).unwrap();
        let mut files = Files::lock(&layout, hosts::FILE).unwrap();
        files.put(&kinds::HOST, "added", Some(blank("added")));
        files.commit().unwrap();
        assert!(text_file::read(&path).unwrap().contains("added"));
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o640);
    }
}
