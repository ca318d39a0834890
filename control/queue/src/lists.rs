//! Lists and ranges of tasks, as the commands and the attributes of the configuration write them.

use plan::TaskRange;
use plan::config::ARRAY_TASKS_MAX;
use plan::config::resources::whole;

/// The entries between commas. Blanks separate too, as in Grid Engine.
pub fn list(value: &str) -> Vec<String> {
    value.split([',', ' ']).filter(|entry| !entry.is_empty()).map(str::to_owned).collect()
}

/// `n[-m[:s]]`, or `n:m`. The first task is at least `least`.
///
/// # Errors
/// One clear line.
pub fn tasks(value: &str, least: u64) -> Result<TaskRange, String> {
    let range = || match value
        .split_once('-')
        .map(|(first, rest)| (first, rest.split_once(':').unwrap_or((rest, "1"))))
    {
        Some((first, (last, step))) => TaskRange::new(whole(first)?, whole(last)?, whole(step)?),
        None => value
            .split_once(':')
            .or(Some((value, value)))
            .and_then(|(a, b)| TaskRange::new(whole(a)?, whole(b)?, 1)),
    };
    let wrong =
        || format!("\"{value}\" is not a valid range of tasks: n[-m[:s]] with {least} <= n <= m and s >= 1");
    let tasks = range().filter(|tasks| tasks.first >= least).ok_or_else(wrong)?;
    if tasks.count() > ARRAY_TASKS_MAX || tasks.last > i32::MAX.cast_unsigned().into() {
        return Err(format!(
            "job rejected: an array job may have at most {ARRAY_TASKS_MAX} tasks, \"{value}\" has {}",
            tasks.count()
        ));
    }
    Ok(tasks)
}
