//! The entries of `users.toml` that `sacctmgr` and the import of Slurm's files change.

use plan::config::resources::whole;
use queue::editor::forms;
use queue::editor::kinds::{ACCESS_LIST, Kind};
use toml_edit::{Item, Table};

use super::words::list;

pub(crate) const QOS: Kind = Kind { noun: "QOS", table: "qos", attributes: &[], ..ACCESS_LIST };
pub(crate) const USER: Kind = Kind { noun: "user", table: "user", attributes: &[], ..ACCESS_LIST };
pub(crate) const PROJECT: Kind = Kind { noun: "account", table: "project", attributes: &[], ..ACCESS_LIST };

/// The name of the access list with the users of an account.
pub(crate) fn members_of(account: &str) -> String {
    format!("{account}.users")
}

/// Whether a name means one user in an access list. Directory services put `@` and `\` into such names.
pub(crate) fn is_user_name(name: &str) -> bool {
    let is_odd = |char: char| char.is_whitespace() || char.is_control() || ",:*?[]{}!'\"".contains(char);
    (1..=256).contains(&name.len()) && !name.starts_with(['@', '-']) && !name.contains(is_odd)
}

/// The texts of a list.
pub(crate) fn strings(table: &Table, key: &str) -> Vec<String> {
    let entries = table.get(key).and_then(Item::as_array).into_iter().flatten();
    entries.filter_map(|entry| entry.as_str().map(str::to_owned)).collect()
}

/// Sets a list, or removes an empty one.
pub(crate) fn put_strings(table: &mut Table, key: &str, entries: &[String]) {
    forms::put(table, key, (!entries.is_empty()).then(|| entries.iter().collect()));
}

/// Applies `+A,-B` to a list, or replaces it by `A,B`. The result is sorted.
pub(crate) fn changed(old: &[String], change: &str) -> Vec<String> {
    let is_relative = list(change).any(|entry| entry.starts_with(['+', '-']));
    let mut entries = if is_relative { old.to_vec() } else { Vec::new() };
    for entry in list(change) {
        let name = entry.trim_start_matches(['+', '-']);
        entries.retain(|known| known != name);
        entries.extend((!entry.starts_with('-')).then(|| name.to_owned()));
    }
    entries.sort_unstable();
    entries
}

/// A count. `None` for -1, which removes a limit.
pub(crate) fn count(text: &str) -> Result<Option<i64>, String> {
    let number = whole(text).and_then(|number| u32::try_from(number).ok());
    match number {
        None if text != "-1" => Err(format!("{text:?} is neither a whole number nor -1")),
        _ => Ok(number.map(i64::from)),
    }
}

/// Reads a value of `GrpTRESMins`, and rounds it up to hours. `None` for -1, which removes the budget.
pub(crate) fn gpu_hours(text: &str) -> Result<Option<i64>, String> {
    match text.to_ascii_lowercase().strip_prefix("gres/gpu=").filter(|rest| !rest.contains(',')) {
        Some(minutes) => Ok(count(minutes)?.map(|minutes| (minutes + 59) / 60)),
        None => Err("the only budget is gres/gpu=MINUTES".into()),
    }
}
