//! Slurm's settings of a QOS as keys of `[[qos]]`, and the commands that change them.

use plan::config::qos::NORMAL;
use plan::config::resources::whole;
use plan::config::settings::Settings;
use plan::config::size::Size;
use queue::editor::document::{Files, new_object};
use queue::editor::forms;
use toml_edit::{InlineTable, Item, Table, Value};

use super::Outcome;
use super::entries::{PROJECT, QOS, USER, changed, count, put_strings, strings};
use super::fields::title;
use super::words::{Assignment, Request, list};
use crate::job::options::slurm::{bytes, seconds, time_limit};

/// The fields with several limits, and their keys.
pub(super) const TRES: [(&str, &str); 4] =
    [("MaxTRES", "per_job"), ("MaxTRESPU", "per_user"), ("MaxTRESPA", "per_project"), ("GrpTRES", "total")];
/// The fields with one limit, their keys, and the keys in those.
const SINGLE: [(&str, &str, &str); 9] = [
    ("MaxCPUs", "per_job", "cpu"),
    ("MaxNodes", "per_job", "hosts"),
    ("MaxCPUsPU", "per_user", "cpu"),
    ("MaxNodesPU", "per_user", "hosts"),
    ("MaxJobsPA", "per_project", "jobs"),
    ("GrpCPUs", "total", "cpu"),
    ("GrpMem", "total", "memory"),
    ("GrpNodes", "total", "hosts"),
    ("GrpJobs", "total", "jobs"),
];
/// The longest duration that the settings take.
const SECONDS_MAX: u64 = 365 * 86_400;

/// Why a setting is not taken.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Slurm would refuse it too.
    Invalid(String),
    /// It cannot be honoured. The rest of a list is taken.
    Unsupported(String),
}

fn put_limit(qos: &mut Table, scope: &str, key: &str, text: &str) -> Result<(), Fault> {
    let limit: Option<Value> = match (key, bytes(text)) {
        ("memory", Some(0)) => return Err(Fault::Unsupported("a limit of memory cannot be 0".into())),
        ("memory", Some(bytes)) => Some(Size::of_bytes(bytes).to_string().into()),
        _ => count(text).map_err(Fault::Invalid)?.map(Value::from),
    };
    let limits = qos.entry(scope).or_insert(toml_edit::value(InlineTable::new()));
    if let Some(limits) = limits.as_table_like_mut() {
        match limit {
            Some(limit) => limits.insert(key, Item::Value(limit)),
            None => limits.remove(key),
        };
        if limits.is_empty() {
            qos.remove(scope);
        }
    }
    qos.get_mut(scope).and_then(Item::as_inline_table_mut).into_iter().for_each(InlineTable::fmt);
    Ok(())
}

/// Sets the limits of a list such as `cpu=8,gres/gpu=2` in the table `scope`. The others stay.
pub(crate) fn put_tres(qos: &mut Table, scope: &str, text: &str) -> Result<(), Fault> {
    let mut left_out = Vec::new();
    for entry in list(text) {
        let pair = entry.split_once('=');
        let (name, amount) = pair.ok_or_else(|| Fault::Invalid(format!("{entry:?} is not TRES=AMOUNT")))?;
        let key = match name.to_ascii_lowercase().as_str() {
            "cpu" => "cpu",
            "mem" if bytes(amount) != Some(0) => "memory",
            "node" => "hosts",
            "gres/gpu" => "gpu",
            _ => {
                left_out.extend((amount != "-1").then_some(entry));
                continue;
            }
        };
        put_limit(qos, scope, key, amount)?;
    }
    match left_out.join(",") {
        all if all.is_empty() => Ok(()),
        all => Err(Fault::Unsupported(format!("{all} is no limit of cpu, mem, node or gres/gpu"))),
    }
}

fn put_time(qos: &mut Table, key: &str, seconds: Option<u64>) -> Result<(), Fault> {
    let seconds = seconds.ok_or_else(|| Fault::Invalid("it is not a time".into()))?;
    if seconds > SECONDS_MAX {
        return Err(Fault::Unsupported("a time has at most 365 days".into()));
    }
    let units = [(86_400, "d"), (3600, "h"), (60, "min")];
    let (size, unit) = units.into_iter().find(|(size, _)| seconds.is_multiple_of(*size)).unwrap_or((1, "s"));
    forms::put(qos, key, (seconds > 0).then(|| format!("{}{unit}", seconds / size).into()));
    Ok(())
}

fn put_flags(qos: &mut Table, text: &str) -> Result<(), Fault> {
    const DENY: &str = "denyonlimit";
    let old = Vec::from_iter(
        (qos.get("deny_on_limit").and_then(Item::as_bool) == Some(true)).then(|| DENY.to_owned()),
    );
    let flags = if text == "-1" { Vec::new() } else { changed(&old, &text.to_ascii_lowercase()) };
    forms::put(qos, "deny_on_limit", flags.iter().any(|flag| flag == DENY).then(|| true.into()));
    if flags.iter().any(|flag| flag != DENY) {
        return Err(Fault::Unsupported("the only flag is DenyOnLimit".into()));
    }
    Ok(())
}

/// Sets one of Slurm's keys in a QOS.
pub(crate) fn set(qos: &mut Table, key: &str, text: &str) -> Result<(), Fault> {
    let field = title(key);
    if let Some((_, scope)) = TRES.into_iter().find(|(title, _)| *title == field) {
        return put_tres(qos, scope, text);
    }
    if let Some((_, scope, key)) = SINGLE.into_iter().find(|(title, ..)| *title == field) {
        return put_limit(qos, scope, key, text);
    }
    let number = || count(text).map(|count| count.map(Value::from)).map_err(Fault::Invalid);
    let is = |words: &[&str]| words.iter().any(|word| word.eq_ignore_ascii_case(text));
    match field {
        "Descr" => forms::put(qos, "description", (!text.is_empty()).then(|| text.into())),
        "Priority" => forms::put(qos, "priority", number()?.filter(|number| number.as_integer() != Some(0))),
        "MaxJobs" | "MaxJobsPU" => forms::put(qos, "max_jobs_per_user", number()?),
        "MaxSubmit" | "MaxSubmitPU" => forms::put(qos, "max_submit_per_user", number()?),
        "Preempt" => {
            let names = changed(&strings(qos, "preempt"), &text.to_lowercase());
            put_strings(qos, "preempt", &names);
        }
        "GraceTime" if text == "-1" => put_time(qos, "grace", Some(0))?,
        "GraceTime" => put_time(qos, "grace", whole(text).or_else(|| seconds(text)))?,
        "MaxWall" if time_limit(text) == Some(0) && text.starts_with('0') => {
            return Err(Fault::Unsupported("a time limit cannot be 0; MaxJobsPerUser=0 closes a QOS".into()));
        }
        "MaxWall" => put_time(qos, "max_wall", time_limit(text))?,
        "Flags" => put_flags(qos, text)?,
        "PreemptMode" if is(&["cluster", "requeue"]) => {}
        "PreemptMode" => {
            return Err(Fault::Unsupported("a preempted job is requeued, if it allows that".into()));
        }
        "UsageFactor" if text.parse::<f64>() == Ok(1.0) => {}
        "PreemptExemptTime" if seconds(text) == Some(0) => {}
        _ if !field.is_empty() && text == "-1" => {}
        _ => return Err(Fault::Unsupported("a QOS has no such setting here".into())),
    }
    Ok(())
}

fn assign(qos: &mut Table, request: &Request) -> Result<(), String> {
    request.assignments.iter().try_for_each(|Assignment { key, value }| {
        set(qos, key, value).map_err(|fault| match fault {
            Fault::Invalid(reason) => format!("Bad {key} value: {reason}"),
            Fault::Unsupported(reason) => format!("{key}={value} cannot be honoured: {reason}"),
        })
    })
}

/// The name of an object as the settings have it. Slurm writes the names of QOS and accounts in lower case.
pub(super) fn spelled<T>(known: &std::collections::BTreeMap<String, T>, name: &str) -> String {
    if known.contains_key(name) { name.to_owned() } else { name.to_lowercase() }
}

/// The QOS of a request that exist, or those that do not.
fn named(settings: &Settings, request: &Request, exist: bool) -> Vec<String> {
    let mut names: Vec<String> = request.qos.iter().map(|name| spelled(&settings.qos, name)).collect();
    names.retain(|name| settings.qos.contains_key(name) == exist);
    names.sort_unstable();
    names.dedup();
    names
}

fn put_all(files: &mut Files, names: &[String], request: &Request) -> Result<(), String> {
    for name in names {
        let mut qos = files.entry(&QOS, name).unwrap_or_else(|| new_object(&QOS, name));
        assign(&mut qos, request)?;
        files.put(&QOS, name, Some(qos));
    }
    Ok(())
}

pub(super) fn add(files: &mut Files, settings: &Settings, request: &Request) -> Result<Outcome, String> {
    let names = named(settings, request, false);
    put_all(files, &names, request)?;
    let mut outcome = Outcome::of("Adding QOS(s)", &names, "Nothing new added.");
    if names.is_empty() {
        return Ok(outcome);
    }
    let (descriptions, others): (Vec<_>, Vec<_>) =
        request.assignments.iter().partition(|given| title(&given.key) == "Descr");
    let description = descriptions.last().map_or("QOS Name", |given| &given.value);
    outcome.lines.extend([" Settings".to_owned(), format!("  Description    = {description}")]);
    outcome.lines.extend(others.iter().map(|given| format!("  {:<24} = {}", given.key, given.value)));
    if settings.projects.is_empty() || settings.projects.values().any(|project| project.qos.is_empty()) {
        outcome
            .warnings
            .push("a job may use every QOS unless its user or its account has a list of QOS".into());
    }
    Ok(outcome)
}

pub(super) fn modify(files: &mut Files, settings: &Settings, request: &Request) -> Result<Outcome, String> {
    let names = named(settings, request, true);
    put_all(files, &names, request)?;
    Ok(Outcome::of("Modified qos...", &names, "Nothing modified"))
}

/// Also removes the QOS from all lists.
pub(super) fn delete(files: &mut Files, settings: &Settings, request: &Request) -> Result<Outcome, String> {
    let names = named(settings, request, true);
    if let Some(name) =
        names.iter().find(|name| *name == NORMAL || settings.policy.default_qos.as_ref() == Some(*name))
    {
        return Err(format!("the cluster needs the QOS {name}"));
    }
    names.iter().for_each(|name| files.put(&QOS, name, None));
    for (kind, key) in [(&QOS, "preempt"), (&USER, "qos"), (&PROJECT, "qos")] {
        let mut tables = files.tables(kind);
        for table in tables.iter_mut() {
            let text = |key: &str| table.get(key).and_then(Item::as_str).unwrap_or_default().to_owned();
            let old = strings(table, key);
            let new: Vec<String> = old.iter().filter(|name| !names.contains(name)).cloned().collect();
            // An empty list would allow every QOS.
            if names.contains(&text("default_qos")) || (key == "qos" && new.is_empty() && !old.is_empty()) {
                let owner = format!("the {} {}", kind.noun, text("name"));
                return Err(format!("{owner} has it as the default or the only QOS: change that first"));
            }
            if new != old {
                put_strings(table, key, &new);
            }
        }
        if !tables.is_empty() {
            files.document[kind.table] = Item::ArrayOfTables(tables);
        }
    }
    Ok(Outcome::of("Deleting QOS(s)...", &names, "Nothing deleted"))
}
