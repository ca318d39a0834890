//! Slurm's `--dependency` and PBS's `depend`.

use plan::TaskId;
use plan::config::resources::whole;
use plan::dependency::{Conditions, Dependency, Kind};
use plan::ids::plain_number;
use plan::slurm::{is_task_number, split_raw_id};

use super::Options;

/// `ID`, `ID_TASK`, `ID_*` or a task's own number.
fn on(kind: Kind, word: &str) -> Result<Dependency, String> {
    if word.contains('+') {
        return Err(format!("the delay in {word} is not supported"));
    }
    let (id, task) = word.split_once('_').unwrap_or((word, "*"));
    let named = plain_number(id).map(split_raw_id).and_then(|(job, own)| match task {
        "*" => Some((job, own)),
        _ => whole(task).filter(|_| own.is_none()).map(|task| (job, Some(TaskId(task)))),
    });
    let (job, task) = named.ok_or_else(|| format!("{word:?} is no job number"))?;
    Ok(Dependency { task, ..Dependency::on(kind, job) })
}

/// Entries such as `afterok:7:8_1` between commas, or between question marks if one of them is enough.
pub(crate) fn parse(value: &str) -> Result<Conditions, String> {
    let mut conditions = Conditions { any_of: value.contains('?'), ..Conditions::default() };
    if conditions.any_of && value.contains(',') {
        return Err("a list has either commas or question marks".into());
    }
    for entry in value.split([',', '?', ' ']).filter(|entry| !entry.is_empty()) {
        if entry.eq_ignore_ascii_case("singleton") {
            conditions.singleton = true;
            continue;
        }
        let is_bare = entry.starts_with(|char: char| char.is_ascii_digit());
        let (name, jobs) = entry.split_once(':').filter(|_| !is_bare).unwrap_or((Kind::Any.name(), entry));
        let kind =
            Kind::ALL.into_iter().find(|kind| name.eq_ignore_ascii_case(kind.name())).ok_or_else(|| {
                format!("{name} is none of after, afterany, afterok, afternotok, aftercorr and singleton")
            })?;
        for word in jobs.split(':') {
            conditions.list.push(on(kind, word)?);
        }
    }
    Ok(conditions)
}

/// Adds a directive's dependencies to the options of `qsub`. Those that Grid Engine has too become `-hold_jid`.
pub(super) fn add(conditions: Conditions, o: &mut Options) -> Result<(), String> {
    let is_plain = |dependency: &Dependency| {
        dependency.kind == Kind::Any && dependency.task.is_none() && !is_task_number(dependency.job.0)
    };
    if !conditions.any_of && conditions.list.iter().all(is_plain) {
        o.after.extend(conditions.list.iter().map(|dependency| dependency.job.to_string()));
        o.singleton |= conditions.singleton;
        return Ok(());
    }
    match &mut o.conditions {
        None => o.conditions = Some(conditions),
        Some(before) if before.any_of || conditions.any_of => {
            return Err("a list with question marks must be the only one".into());
        }
        Some(before) => {
            before.list.extend(conditions.list);
            before.singleton |= conditions.singleton;
        }
    }
    Ok(())
}
