//! The values of options. Each error is one line for the user.

use std::collections::{BTreeMap, BTreeSet};

use plan::config::mail::is_mail_address;
use plan::config::resources::whole;
use plan::config::{ARRAY_TASKS_MAX, ENTRY_MAX, SLOTS_MAX};
use plan::{Ranges, TaskRange};
use queue::lists::{list, tasks};

use super::{ResourceRequest, Tasks};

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

/// The ranges between commas as one array. The first task is at least `least`.
fn task_list(list: &str, least: u64) -> Result<Tasks, String> {
    let mut numbers = BTreeSet::new();
    for (count, part) in list.split(',').enumerate() {
        let range = tasks(part, least)?;
        numbers.extend((0..range.count()).map(|index| range.task(index).0));
        if count == ENTRY_MAX || numbers.len() as u64 > ARRAY_TASKS_MAX {
            return Err(format!("a list of tasks may have {ENTRY_MAX} entries and {ARRAY_TASKS_MAX} tasks"));
        }
    }
    let numbers = Vec::from_iter(numbers);
    let (first, last) = (numbers[0], numbers[numbers.len() - 1]);
    let step = numbers.iter().fold(0, |step, number| common_divisor(step, number - first)).max(1);
    let range = TaskRange { first, last, step };
    if range.count() > ARRAY_TASKS_MAX {
        return Err(format!(
            "the tasks {list} span more than {ARRAY_TASKS_MAX} steps: submit them as several arrays"
        ));
    }
    let mut omitted = Ranges::default();
    for pair in numbers.windows(2).filter(|pair| pair[1] - pair[0] > step) {
        omitted.insert_range((pair[0] - first) / step + 1, (pair[1] - first) / step - 1);
    }
    Ok(Tasks { range, omitted, written_last: None })
}

fn common_divisor(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { common_divisor(b, a % b) }
}

/// The array of `-t`: a range, or a list that makes one.
pub(super) fn array(value: &str) -> Result<Tasks, String> {
    if value.contains(',') {
        let even = Some(task_list(value, 1)?).filter(|tasks| tasks.omitted.is_empty());
        return even.ok_or_else(|| {
            format!("the tasks {value} are not evenly spaced: submit them as several arrays")
        });
    }
    let range = tasks(value, 1)?;
    let written_last = value.split(['-', ':']).nth(1).and_then(whole).filter(|last| *last != range.last);
    Ok(Tasks { range, omitted: Ranges::default(), written_last })
}

/// The array of Slurm or PBS: `0-15:4%2`, or a list such as `1,5,9-12`. Returns its tasks and the limit after the `%`.
pub(super) fn foreign_tasks(value: &str) -> Result<(Tasks, Option<u32>), String> {
    let (list, limit) = value.split_once('%').map_or((value, None), |(list, limit)| (list, Some(limit)));
    let list = list.strip_prefix('[').and_then(|list| list.strip_suffix(']')).unwrap_or(list);
    let list = list.strip_suffix(',').unwrap_or(list);
    Ok((task_list(list, 0)?, limit.map(|limit| number("%", limit)).transpose()?))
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
pub(crate) fn variables(list: &str) -> Result<BTreeMap<String, Option<String>>, String> {
    let mut out = BTreeMap::new();
    for entry in assignments(list).into_iter().filter(|entry| !entry.is_empty()) {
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
