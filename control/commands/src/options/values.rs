//! The values of options. Each error is one line for the user.

use std::collections::{BTreeMap, BTreeSet};

use plan::TaskRange;
use plan::config::mail::is_mail_address;
use plan::config::resources::whole;
use plan::config::{ENTRY_MAX, SLOTS_MAX};
use queue::lists::{list, tasks};

use super::ResourceRequest;

pub(super) fn filled(option: &str, value: String) -> Result<String, String> {
    if value.is_empty() { Err(format!("option {option} needs a value that isn't empty")) } else { Ok(value) }
}

pub(super) fn yes_no(option: &str, value: &str) -> Result<bool, String> {
    match value.to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(true),
        "n" | "no" => Ok(false),
        _ => Err(format!("option {option} takes y or n, not {value:?}")),
    }
}

pub(super) fn number<T: std::str::FromStr>(option: &str, value: &str) -> Result<T, String> {
    value.parse().map_err(|_| format!("option {option} takes a number, not {value:?}"))
}

pub(super) fn priority(value: &str) -> Result<i32, String> {
    let n: i32 = number("-p", value)?;
    if (-1023..=1024).contains(&n) {
        Ok(n)
    } else {
        Err(format!("invalid priority {n}, must be an integer from -1023 to 1024"))
    }
}

pub(super) fn interpreter(value: &str) -> Result<String, String> {
    let path = value.split(',').next().and_then(|p| p.rsplit(':').next()).unwrap_or_default();
    if path.starts_with(['/', '$', '~']) {
        Ok(value.to_owned())
    } else {
        Err(format!("option -S takes an absolute path, not {value:?}"))
    }
}

/// The array of Slurm or PBS: `0-15:4%2`, or a list such as `1,3,5`. Returns its tasks and the limit after the `%`.
pub(super) fn foreign_tasks(value: &str) -> Result<(TaskRange, Option<u32>), String> {
    let (list, limit) = value.split_once('%').map_or((value, None), |(list, limit)| (list, Some(limit)));
    let limit = limit.map(|limit| number("%", limit)).transpose()?;
    let mut numbers = BTreeSet::new();
    for part in list.split(',').take(ENTRY_MAX) {
        let range = tasks(part, 0)?;
        numbers.extend((0..range.count()).map(|index| range.task(index).0));
    }
    let numbers: Vec<u64> = numbers.into_iter().collect();
    let step = numbers.get(1).map_or(1, |second| second - numbers[0]);
    let is_even =
        numbers.windows(2).all(|pair| pair[1] - pair[0] == step) && list.split(',').count() <= ENTRY_MAX;
    let range = TaskRange::new(numbers[0], numbers[numbers.len() - 1], step).filter(|_| is_even);
    Ok((
        range.ok_or_else(|| {
            format!("the tasks {list} are not evenly spaced: submit them as several arrays")
        })?,
        limit,
    ))
}

/// A positive number of slots, hosts or tasks.
pub(super) fn count(option: &str, value: &str) -> Result<u32, String> {
    let count = whole(value)
        .and_then(|count| u32::try_from(count).ok())
        .filter(|count| (1..=SLOTS_MAX).contains(count));
    count.ok_or_else(|| format!("{option} takes a number from 1 to {SLOTS_MAX}, not {value:?}"))
}

/// The slots of `-pe`: `4`, `2-8`, `4-` or `-8`.
pub(super) fn slots(value: &str) -> Result<(u32, u32), String> {
    let bound = |text: &str, open: u32| if text.is_empty() { Some(open) } else { count("", text).ok() };
    let (min, max) = value.split_once('-').unwrap_or((value, value));
    let range = bound(min, 1)
        .zip(bound(max, SLOTS_MAX))
        .filter(|(min, max)| min <= max && value.len() > value.matches('-').count());
    range.ok_or_else(|| {
        format!("option -pe takes slots as N or MIN-MAX, from 1 to {SLOTS_MAX}, not {value:?}")
    })
}

/// `NAME[=VALUE],...` of `-l`. A name alone means true.
pub(super) fn requests(value: &str) -> Vec<ResourceRequest> {
    // A blank next to an operator belongs to an expression.
    let is_expression = |entry: &&str| entry.contains(['|', '&']);
    let entries = value
        .split(',')
        .flat_map(|entry| if is_expression(&entry) { vec![entry.to_owned()] } else { list(entry) });
    entries
        .map(|entry| {
            entry.split_once('=').map_or_else(
                || ResourceRequest::new(&entry, "true"),
                |(name, value)| ResourceRequest::new(name.trim(), value),
            )
        })
        .collect()
}

/// The letters of `-m`, added to those given before. `n` drops them.
pub(super) fn mail_occasions(before: Option<&str>, value: &str) -> Result<String, String> {
    let mut letters = before.unwrap_or_default().to_owned();
    for letter in value.to_ascii_lowercase().chars().filter(|letter| *letter != ',') {
        match letter {
            'n' => letters.clear(),
            'b' | 'e' | 'a' | 's' => letters.extend((!letters.contains(letter)).then_some(letter)),
            _ => return Err(format!("option -m takes letters of beasn, not {value:?}")),
        }
    }
    Ok(letters)
}

pub(super) fn mail_addresses(value: &str) -> Result<Vec<String>, String> {
    match list(value) {
        addresses if !addresses.is_empty() && addresses.iter().all(|address| is_mail_address(address)) => {
            Ok(addresses)
        }
        _ => Err(format!("{value:?} is not a list of mail addresses")),
    }
}

/// The entries between the commas of `-v`. A comma is part of a value after a backslash, or in quotes around the value.
fn assignments(mut list: &str) -> Vec<String> {
    let mut entries = Vec::new();
    loop {
        let quoted = || {
            let (name, value) = list.split_once('=').filter(|(name, _)| !name.contains(','))?;
            let quote = value.chars().next().filter(|first| matches!(first, '"' | '\''))?;
            let (inside, rest) = value[1..].split_once(quote)?;
            (rest.is_empty() || rest.starts_with(',')).then(|| (format!("{name}={inside}"), rest))
        };
        let (entry, rest) = quoted().unwrap_or_else(|| {
            let end = list
                .match_indices(',')
                .find(|(at, _)| !list[..*at].ends_with('\\'))
                .map_or(list.len(), |(at, _)| at);
            (list[..end].to_owned(), &list[end..])
        });
        entries.push(entry.replace("\\,", ","));
        let Some(next) = rest.strip_prefix(',') else { return entries };
        list = next;
    }
}

/// `NAME[=VALUE],...`.
pub(super) fn variables(list: &str) -> Result<BTreeMap<String, Option<String>>, String> {
    let mut out = BTreeMap::new();
    for entry in assignments(list) {
        let (name, value) = match entry.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (entry.as_str(), None),
        };
        if name.is_empty() || name.contains('\0') {
            return Err(format!("{entry:?} isn't NAME or NAME=VALUE"));
        }
        out.insert(name.to_owned(), value);
    }
    Ok(out)
}
