//! Puts hosts into host groups and users into access lists, for `brickyard node` and `brickyard user`.
//!
//! Each function can be repeated, and keeps what an administrator has added to the files.

use std::path::Path;

use files::disk::Disk;
use files::layout::Layout;
use files::names::{HostNames, find_host, same_host};
use files::{Error, Result};
use plan::config::{hosts, queues, users};
use toml_edit::{Array, Item, Table, value};

use super::document::{Files, blank, new_object};
use super::forms::{self, combine};
use super::kinds::{self, Kind};
use super::per_host;
use crate::lists::list;

/// Where a host belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostMembership<'a> {
    /// The host group, without its `@`.
    pub group: &'a str,
    /// A host that runs jobs is in the queue `GROUP.q`. Any other has no slots.
    pub runs_jobs: bool,
}

/// A host that is added, moved or removed.
#[derive(Debug, Clone, Copy)]
pub struct Move<'a> {
    /// Its name.
    pub host: &'a str,
    /// `None` for a new host.
    pub from: Option<HostMembership<'a>>,
    /// `None` removes the host with its settings.
    pub to: Option<HostMembership<'a>>,
}

/// Keeps only the text, so that a caller takes no cause of a failed edit for one of its own.
fn refused(error: Error) -> Error {
    Error::Refused(error.to_string())
}

/// Adds entries to the list of an object, or removes them. The object is made only for an addition. A host group takes
/// one host at a time, which keeps the spelling that it has there.
pub fn change_list(
    files: &mut Files,
    kind: &Kind,
    name: &str,
    attribute: &str,
    entries: &str,
    add: bool,
) -> Result<()> {
    let Some(mut table) = files.entry(kind, name).or_else(|| add.then(|| new_object(kind, name))) else {
        return Ok(());
    };
    let attribute = kind.attribute(attribute).map_err(Error::Refused)?;
    let old = forms::show(&table, attribute);
    let listed = if old == "NONE" { Vec::new() } else { list(&old) };
    let host = if kind.table == kinds::HOST_GROUP.table { find_host(entries, &listed)? } else { None };
    let text = combine(if add { "-aattr" } else { "-dattr" }, &old, host.unwrap_or(entries));
    forms::set(&mut table, attribute, &text).map_err(Error::Refused)?;
    files.put(kind, name, Some(table));
    Ok(())
}

fn set_slots(files: &mut Files, host: &str, runs_jobs: bool) {
    let mut table = files.entry(&kinds::HOST, host).unwrap_or_else(|| blank(host));
    if !runs_jobs {
        table["slots"] = value(0);
    } else if table.get("slots").and_then(Item::as_integer) == Some(0) {
        table.remove("slots");
    }
    let has_settings = table.len() > 1;
    files.put(&kinds::HOST, host, has_settings.then_some(table));
}

fn change_hosts(layout: &Layout, moves: &[Move<'_>]) -> Result<()> {
    let mut files = Files::lock(layout, hosts::FILE)?;
    for Move { host, from, to } in moves {
        for (place, add) in [(from, false), (to, true)] {
            if let Some(place) = place {
                change_list(&mut files, &kinds::HOST_GROUP, place.group, "hostlist", host, add)?;
            }
        }
        match to {
            None => files.put(&kinds::HOST, host, None),
            // An administrator's own number of slots stays unless the role changes.
            Some(to) if to.runs_jobs == from.is_none_or(|from| from.runs_jobs) => {}
            Some(to) => set_slots(&mut files, host, to.runs_jobs),
        }
    }
    files.commit()
}

fn add_queues(layout: &Layout, moves: &[Move<'_>]) -> Result<()> {
    let mut files = Files::lock(layout, queues::FILE)?;
    for HostMembership { group, .. } in moves.iter().filter_map(|one| one.to).filter(|to| to.runs_jobs) {
        let name = format!("{group}.q");
        if files.entry(&kinds::QUEUE, &name).is_none() {
            let mut table = new_object(&kinds::QUEUE, &name);
            table["hosts"] = value(Array::from_iter([format!("@{group}")]));
            table["slots"] = value(0);
            files.put(&kinds::QUEUE, &name, Some(table));
        }
    }
    files.commit()
}

/// Changes the host groups, and adds the queues that are missing.
///
/// # Errors
/// The files cannot be changed, or would be wrong afterwards.
pub fn move_hosts(root: &Path, moves: &[Move<'_>]) -> Result<()> {
    let layout = Layout::new(root);
    change_hosts(&layout, moves).and_then(|()| add_queues(&layout, moves)).map_err(refused)?;
    let agents = HostNames::of_agents(&layout)?;
    // If the name is ambiguous, all of its agents stay listed.
    let removed = moves.iter().filter(|one| one.to.is_none());
    let mut removed = removed.filter_map(|one| agents.find(one.host).ok().flatten());
    removed.try_for_each(|host| Disk::default().remove(&layout.status().join(host)))
}

/// Puts a new name in the place of a host's wherever the configuration names it, or removes it. The host's status goes too.
///
/// # Errors
/// The files cannot be changed, or would be wrong afterwards.
pub fn replace_host(root: &Path, host: &str, new: Option<&str>) -> Result<()> {
    let layout = Layout::new(root);
    let edit = || {
        let mut files = Files::lock(&layout, queues::FILE)?;
        replace_in_lists(&mut files, &kinds::QUEUE, host, new);
        let mut files = files.turn_to(hosts::FILE)?;
        replace_in_lists(&mut files, &kinds::HOST_GROUP, host, new);
        replace_in_lists(&mut files, &kinds::MAINTENANCE, host, new);
        if let Some(mut table) = files.entry(&kinds::HOST, host) {
            table["name"] = value(new.unwrap_or(host));
            files.put(&kinds::HOST, host, new.map(|_| table));
        }
        files.commit()
    };
    edit().map_err(refused)?;
    let agents = HostNames::of_agents(&layout)?;
    agents.find(host)?.map_or(Ok(()), |agent| Disk::default().remove(&layout.status().join(agent)))
}

/// Replaces a host in the lists `hosts` of all objects of a kind, and among the keys of their `on`.
fn replace_in_lists(files: &mut Files, kind: &Kind, host: &str, new: Option<&str>) {
    for mut table in files.tables(kind) {
        let mut is_changed = false;
        if let Some(listed) = table.get_mut("hosts").and_then(Item::as_array_mut) {
            let count = listed.len();
            listed.retain(|entry| entry.as_str().is_none_or(|entry| !same_host(entry, host)));
            is_changed = listed.len() < count;
            listed.extend(new.filter(|_| is_changed));
        }
        for (key, values) in per_host::tables(&table).into_iter().filter(|(key, _)| same_host(key, host)) {
            let renamed = new.map(|new| (new.to_owned(), values));
            per_host::put_tables(&mut table, [(key, Table::new())].into_iter().chain(renamed).collect());
            is_changed = true;
        }
        if let Some(name) = table.get("name").and_then(Item::as_str).map(str::to_owned).filter(|_| is_changed)
        {
            files.put(kind, &name, Some(table));
        }
    }
}

/// Adds a user to an access list, or removes the user from it.
///
/// # Errors
/// The file cannot be changed, or would be wrong afterwards.
pub fn set_access(root: &Path, user: &str, list: &str, is_member: bool) -> Result<()> {
    let mut files = Files::lock(&Layout::new(root), users::FILE).map_err(refused)?;
    change_list(&mut files, &kinds::ACCESS_LIST, list, "entries", user, is_member)
        .and_then(|()| files.commit())
        .map_err(refused)
}
