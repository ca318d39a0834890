//! Puts the imported settings into the cluster's files, and says what that changes. It removes no entry and no key.

use std::collections::BTreeMap;

use files::names::HostNames;
use files::{Result, host_list};
use plan::config::{hosts, policy, queues, users};
use queue::editor::document::{Files, new_object};
use queue::editor::kinds::{self, Kind};
use toml_edit::{Item, Table, TableLike, Value};

use super::ImportReport;
use super::wanted::{Wanted, names};
use crate::slurm::accounts::entries::{PROJECT, QOS, USER, strings};

/// The kinds of entries. Each file comes after those that it refers to, so a reader between two writes finds every name.
const KINDS: [&Kind; 9] = [
    &QOS,
    &kinds::ACCESS_LIST,
    &PROJECT,
    &USER,
    &kinds::RESOURCE,
    &kinds::HOST,
    &kinds::HOST_GROUP,
    &kinds::QUEUE,
    &kinds::QUOTA_SET,
];

/// The file in `config/` with the default options of jobs.
pub(super) const REQUESTS: &str = "sge_request";
const BEGIN: &str = "# The defaults of slurm.conf. `brickyard import-slurm` replaces these lines.";
const END: &str = "# The end of the defaults of slurm.conf.";

/// A value in one line, whatever its layout in the file is.
fn shown(value: &Value) -> String {
    match value {
        Value::String(text) => format!("{:?}", text.value()),
        Value::Integer(number) => number.value().to_string(),
        Value::Array(values) => format!("[{}]", values.iter().map(shown).collect::<Vec<_>>().join(", ")),
        Value::InlineTable(table) => {
            let pairs = table.iter().map(|(key, value)| format!("{key} = {}", shown(value)));
            format!("{{ {} }}", pairs.collect::<Vec<_>>().join(", "))
        }
        other => other.clone().decorated("", "").to_string(),
    }
}

fn shown_item(item: &Item) -> String {
    item.clone().into_value().as_ref().map(shown).unwrap_or_default()
}

/// Sets the keys of `new` in `old`. `place` begins each line of the report.
fn merge_keys(old: &mut dyn TableLike, new: &dyn TableLike, place: &str, report: &mut ImportReport) {
    for (key, item) in new.iter().filter(|(key, _)| *key != "name" || place.ends_with('.')) {
        let Some(own) = old.get_mut(key) else {
            report.changes.push(format!("sets {place}{key} = {}", shown_item(item)));
            old.insert(key, item.clone());
            continue;
        };
        if let (Some(own), Some(new)) = (own.as_table_like_mut(), item.as_table_like()) {
            merge_keys(own, new, &format!("{place}{key}."), report);
        } else if shown_item(own) != shown_item(item) {
            report.changes.push(format!(
                "replaces {place}{key} = {} with {}",
                shown_item(own),
                shown_item(item)
            ));
            let decor = own.as_value().map(|own| own.decor().clone()).unwrap_or_default();
            *own = item.clone();
            own.as_value_mut().into_iter().for_each(|own| *own.decor_mut() = decor.clone());
        }
    }
}

/// Names the keys of an entry that neither the import nor a `blank` entry has.
fn name_kept(old: &dyn TableLike, new: &dyn TableLike, blank: &Table, place: &str, kept: &mut Vec<String>) {
    for (key, own) in old.iter().filter(|(key, _)| !blank.contains_key(key)) {
        match (own.as_table_like(), new.get(key).map(Item::as_table_like)) {
            (_, None) => kept.push(format!("keeps {place}{key} = {}", shown_item(own))),
            (Some(own), Some(Some(new))) => {
                name_kept(own, new, &Table::new(), &format!("{place}{key}."), kept)
            }
            _ => {}
        }
    }
}

fn merge_entries(
    files: &mut Files,
    kind: &Kind,
    wanted: &Wanted<'_>,
    report: &mut ImportReport,
) -> Result<()> {
    let is_host = kind.table == kinds::HOST.table;
    let mut tables = files.tables(kind);
    let name_of = |table: &Table| kind.spell(table.get("name").and_then(Item::as_str).unwrap_or_default());
    let mut places: BTreeMap<String, usize> = tables.iter().map(name_of).zip(0..).collect();
    let hosts: HostNames = places.keys().filter(|_| is_host).collect();
    let mut added = Vec::new();
    for (name, entry) in wanted.all(kind) {
        let mut table = new_object(kind, name);
        let spelling = hosts.find(name)?.unwrap_or(name);
        if let Some(old) = places.remove(spelling).and_then(|place| tables.get_mut(place)) {
            let place = format!("{} {spelling}: ", kind.table);
            merge_keys(old, entry, &place, report);
            name_kept(old, entry, &table, &place, &mut report.kept);
        } else {
            table.extend(entry.iter().map(|(key, item)| (key, item.clone())));
            added.push(table);
        }
    }
    if kind.table == kinds::QUEUE.table && wanted.all(kind).next().is_some() {
        let advice = |name| {
            format!("keeps queue {name}, where no partition's limits apply; `qconf -dq {name}` removes it")
        };
        report.kept.extend(places.keys().map(advice));
    }
    if !tables.is_empty() {
        files.document[kind.table] = Item::ArrayOfTables(tables);
    }
    let names: Vec<String> = added.iter().map(name_of).collect();
    let mut added = added.into_iter();
    let Some(first) = added.next() else { return Ok(()) };
    // `put` keeps the comments at the end of the file in their place, but copies all entries of the kind.
    files.put(kind, "", Some(first));
    if let Some(tables) = files.document[kind.table].as_array_of_tables_mut() {
        tables.extend(added);
    }
    let names = if is_host { host_list::compress(names) } else { names.join(", ") };
    report.changes.push(format!("adds {} {names}", kind.table));
    Ok(())
}

/// Changes all files. `files` is at `users.toml`.
pub(super) fn settings(mut files: Files, wanted: &Wanted<'_>, report: &mut ImportReport) -> Result<Files> {
    let mut operators = strings(files.document.as_table(), "operators");
    if wanted.operators.iter().any(|name| !operators.contains(name)) {
        let new: Vec<String> =
            wanted.operators.iter().filter(|name| !operators.contains(name)).cloned().collect();
        report.changes.push(format!("adds operator {}", new.join(", ")));
        operators.extend(new);
        queue::editor::forms::put(&mut files.document, "operators", names(operators).into_value().ok());
    }
    for file in [users::FILE, hosts::FILE, queues::FILE, policy::FILE] {
        files = files.turn_to(file)?;
        for kind in KINDS.into_iter().filter(|kind| kind.file == file) {
            merge_entries(&mut files, kind, wanted, report)?;
        }
    }
    merge_keys(files.document.as_table_mut(), &wanted.policy, &format!("{}: ", policy::FILE), report);
    Ok(files)
}

/// The new text of `sge_request`, if it changes. The imported lines come first, so the site's own lines win.
pub(super) fn requests(old: &str, new: &[String], report: &mut ImportReport) -> Option<String> {
    let lines: Vec<&str> = old.trim_start_matches('\u{feff}').lines().collect();
    let find = |mark: &str| lines.iter().position(|line| line.trim() == mark);
    let (imported, own) = match (find(BEGIN), find(END)) {
        (Some(begin), Some(end)) if begin < end => {
            (&lines[begin + 1..end], [&lines[..begin], &lines[end + 1..]].concat())
        }
        _ => {
            (&lines[..0], lines.iter().copied().filter(|line| ![BEGIN, END].contains(&line.trim())).collect())
        }
    };
    let options = own.iter().filter(|line| !new.is_empty() && line.trim_start().starts_with('-'));
    report
        .kept
        .extend(options.map(|line| format!("keeps {REQUESTS}: {}, which wins over slurm.conf", line.trim())));
    if imported == new {
        return None;
    }
    report.changes.push(match imported {
        [] => format!("sets {REQUESTS}: {}", new.join(" ")),
        _ => format!("replaces {REQUESTS}: {:?} with {:?}", imported.join(" "), new.join(" ")),
    });
    let all = [BEGIN].into_iter().chain(new.iter().map(String::as_str)).chain([END]).chain(own);
    Some(all.flat_map(|line| [line, "\n"]).collect())
}
