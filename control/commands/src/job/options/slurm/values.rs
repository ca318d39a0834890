//! Slurm's forms of times, sizes, file names and other values.

use std::path::Path;

use plan::config::queues::signal_number;
use plan::config::resources::{scaled, whole};
use plan::config::{ENTRIES_MAX, SLOTS_MAX};
use plan::request::HostCount;
use queue::lists::list;
use queue::local_time;
use queue::variables::WIDTH_MAX;

use crate::job::options::values::count;

/// Follows the number of `%j` until it is known whether the job is an array.
pub(super) const TASK_SUFFIX: &str = "${SLURM_TASK_SUFFIX}";

/// `M`, `M:S`, `H:M:S`, `D-H`, `D-H:M` or `D-H:M:S`. 0 means no limit.
pub(crate) fn seconds(value: &str) -> Option<u64> {
    if ["unlimited", "infinite"].iter().any(|word| value.eq_ignore_ascii_case(word)) {
        return Some(0);
    }
    let parts: Vec<&str> = value.split([':', '-']).collect();
    let units: &[u64] = match (value.find('-'), parts.len()) {
        (None, 1 | 2) => &[60, 1],
        (None, 3) => &[3600, 60, 1],
        (Some(at), 2..=4) if at == parts[0].len() && value.rfind('-') == Some(at) => &[86_400, 3600, 60, 1],
        _ => return None,
    };
    parts
        .iter()
        .zip(units)
        .try_fold(0u64, |sum, (part, unit)| sum.checked_add(whole(part)?.checked_mul(*unit)?))
}

/// A size whose unit is a power of 1024. The default is MiB.
pub(crate) fn bytes(value: &str) -> Option<u64> {
    let lower = value.to_ascii_lowercase();
    let number = lower.trim_end_matches(char::is_alphabetic);
    let shift = match &lower[number.len()..] {
        "k" | "kb" => 10,
        "" | "m" | "mb" => 20,
        "g" | "gb" => 30,
        "t" | "tb" => 40,
        _ => return None,
    };
    scaled(number, 1 << shift)
}

/// `COUNT` or `MIN-MAX`.
pub(super) fn node_range(value: &str) -> Result<HostCount, String> {
    let (min, max) = value.split_once('-').unwrap_or((value, value));
    let range = whole(min).zip(whole(max)).filter(|(min, max)| min <= max);
    let (_, max) = range.ok_or_else(|| format!("--nodes={value} is no valid node count"))?;
    Ok(HostCount { min: count("--nodes", min)?, max: max.min(SLOTS_MAX.into()) as u32 })
}

/// Turns the `%` patterns of a file name into the placeholders of `qsub`.
pub(super) fn path(value: &str) -> Result<String, String> {
    let (mut path, mut chars) = (String::new(), value.chars().peekable());
    while let Some(char) = chars.next() {
        if char != '%' {
            path.push(char);
            continue;
        }
        let digits: String = std::iter::from_fn(|| chars.next_if(char::is_ascii_digit)).collect();
        let width = whole(&digits).map_or(0, |width| width.min(WIDTH_MAX as u64) as usize);
        let padding = if width > 0 { format!("%{width}") } else { String::new() };
        path += &match chars.next() {
            Some('%') => "%".to_owned(),
            Some('j' | 'J') => format!("${{JOB_ID{padding}}}{TASK_SUFFIX}"),
            Some('A') => format!("${{JOB_ID{padding}}}"),
            Some('a') => format!("${{TASK_ID{padding}}}"),
            Some('x') => "${JOB_NAME}".to_owned(),
            Some('u') => "${USER}".to_owned(),
            Some('N') => "${HOSTNAME}".to_owned(),
            Some('n' | 't') => "0".repeat(width.max(1)),
            Some('s') => "batch".to_owned(),
            other => {
                return Err(format!("the pattern %{} in {value} is not supported", String::from_iter(other)));
            }
        };
    }
    // Grid Engine's `HOST:PATH` with an empty host.
    Ok(if path.contains(':') { format!(":{path}") } else { path })
}

/// The letters of `-m` for `--mail-type`.
pub(crate) fn mail_occasions(value: &str, warnings: &mut Vec<String>) -> Result<String, String> {
    let kinds = list(&value.to_ascii_uppercase());
    let letters = |kind: &String| match kind.as_str() {
        "NONE" | "ARRAY_TASKS" => Ok(""),
        "BEGIN" => Ok("b"),
        "END" => Ok("e"),
        "FAIL" => Ok("f"),
        "TIME_LIMIT" => Ok("t"),
        "TIME_LIMIT_50" => Ok("5"),
        "TIME_LIMIT_80" => Ok("8"),
        "TIME_LIMIT_90" => Ok("9"),
        "REQUEUE" => Ok("a"),
        "ALL" => Ok("bea"),
        "INVALID_DEPEND" | "STAGE_OUT" => {
            warnings.push(format!("--mail-type={kind} has no effect"));
            Ok("")
        }
        _ => Err(format!("--mail-type={kind} is unknown")),
    };
    kinds.iter().map(letters).collect()
}

/// Whether `--mail-type` asks for mail about each task of an array.
pub(crate) fn mails_each_task(value: &str) -> bool {
    list(value).iter().any(|kind| kind.eq_ignore_ascii_case("ARRAY_TASKS"))
}

/// `now+TIME`, `tomorrow`, a date with or without a time, or a time of the next 24 hours.
pub(crate) fn begin(value: &str, now_ms: i64) -> Option<i64> {
    if let Some(delay) = value.strip_prefix("now") {
        let delay = if delay.is_empty() { "0" } else { delay.strip_prefix('+')? };
        let seconds = whole(delay).or_else(|| Some(humantime::parse_duration(delay).ok()?.as_secs()))?;
        return now_ms.checked_add(i64::try_from(seconds).ok()?.checked_mul(1000)?);
    }
    let named = [("midnight", "00:00"), ("noon", "12:00"), ("fika", "15:00"), ("teatime", "16:00")];
    let value = named.into_iter().find(|(name, _)| *name == value).map_or(value, |(_, time)| time);
    let on_day =
        |day_ms: i64| local_time::parse_iso(&format!("{}T{value}", local_time::iso(day_ms).get(..10)?));
    if value == "tomorrow" {
        return local_time::parse_iso(local_time::iso(now_ms + 86_400_000).get(..10)?);
    }
    local_time::parse_iso(value)
        .or_else(|| on_day(now_ms).filter(|at| *at >= now_ms))
        .or_else(|| on_day(now_ms + 86_400_000))
}

/// `[B:]SIGNAL[@SECONDS]`.
pub(super) fn signal(value: &str) -> Option<(i32, u64)> {
    let value = value.strip_prefix("B:").unwrap_or(value);
    let (name, seconds) = value.split_once('@').unwrap_or((value, "60"));
    signal_number(name).zip(whole(seconds))
}

/// The same as [`seconds`], in whole minutes as Slurm counts a time limit.
pub(crate) fn time_limit(value: &str) -> Option<u64> {
    if value == "-1" {
        return Some(0);
    }
    seconds(value)?.checked_next_multiple_of(60)
}

/// Expands `node[01-03,07],gpu1`, and drops repetitions. A value with a `/` names a file of such lists.
pub(crate) fn host_list(option: &str, value: &str) -> Result<Vec<String>, String> {
    let wrong = |error: files::Error| format!("{option}: {error}");
    let hosts = if value.contains('/') {
        let text = files::text_file::read(Path::new(value)).map_err(wrong)?;
        let lists =
            text.lines().flat_map(|line| line.split('#').next().unwrap_or_default().split_whitespace());
        // A file for MPI has `HOST*TASKS`, or a line for each task.
        files::host_list::expand_all(lists.map(|list| list.split('*').next().unwrap_or(list)))
            .map_err(wrong)?
    } else {
        files::host_list::expand_all([value]).map_err(wrong)?
    };
    match hosts.len() {
        0 if value.contains('/') && option != "--exclude" => Err(format!("{option}: {value} names no host")),
        0..=ENTRIES_MAX => Ok(hosts),
        _ => Err(format!("{option} may name {ENTRIES_MAX} hosts")),
    }
}

/// The value of `--nodelist` that means the same as one of `--nodefile`.
pub(super) fn node_file(path: &str) -> String {
    if path.contains('/') { path.to_owned() } else { format!("./{path}") }
}
