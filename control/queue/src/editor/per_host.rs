//! The values that a queue has on some hosts: Grid Engine's `1,[@big=4]`, and the tables below the key `on`.

use std::fmt;

use toml_edit::{Item, Table, Value};

/// The text of an attribute, split by hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PerHost {
    /// The value for all other hosts. It is empty if the text begins with a bracket.
    pub all: String,
    /// A host or a `@group`, and its value.
    pub hosts: Vec<(String, String)>,
}

impl PerHost {
    /// Takes each `[HOSTS=VALUE]` from the end of a text. Other brackets belong to the value.
    pub fn parse(text: &str) -> PerHost {
        let (mut rest, mut hosts) = (text.trim(), Vec::new());
        while let Some(open) = rest.strip_suffix(']') {
            let last = open.rmatch_indices('[').find_map(|(at, _)| {
                let (before, (name, value)) = (open[..at].trim_end(), open[at + 1..].split_once('=')?);
                let is_name = !name.trim().is_empty() && !name.trim().contains([' ', ',']);
                let before = if before.is_empty() { before } else { before.strip_suffix(',')? };
                is_name.then_some((before.trim_end(), name.trim(), value.trim()))
            });
            let Some((before, name, value)) = last else { break };
            hosts.insert(0, (name.to_owned(), value.to_owned()));
            rest = before;
        }
        PerHost { all: rest.to_owned(), hosts }
    }
}

impl fmt::Display for PerHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.all)?;
        self.hosts.iter().try_for_each(|(hosts, value)| write!(f, ",[{hosts}={value}]"))
    }
}

/// The tables of a queue's `on`, each with its key.
pub fn tables(queue: &Table) -> Vec<(String, Table)> {
    let entries = queue.get("on").and_then(Item::as_table_like).into_iter().flat_map(|on| on.iter());
    entries.filter_map(|(hosts, item)| Some((hosts.to_owned(), item.clone().into_table().ok()?))).collect()
}

/// Writes those tables back, and removes the empty ones. A table that has a header of its own keeps it.
pub(super) fn put_tables(queue: &mut Table, tables: Vec<(String, Table)>) {
    let mut dotted = Table::new();
    dotted.set_dotted(true);
    let Some(on) = queue.entry("on").or_insert(Item::Table(dotted)).as_table_like_mut() else { return };
    for (hosts, table) in tables {
        match on.get_mut(&hosts) {
            _ if table.is_empty() => _ = on.remove(&hosts),
            Some(old) if old.is_table() => *old = Item::Table(table),
            Some(old) => *old = Item::Value(Value::InlineTable(table.into_inline_table())),
            None => _ = on.insert(&hosts, Item::Value(Value::InlineTable(table.into_inline_table()))),
        }
    }
    if on.is_empty() {
        queue.remove("on");
    }
}
