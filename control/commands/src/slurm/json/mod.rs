//! The output of `--json`, in the form of Slurm 24.05. It has the keys for which there are values here.
//!
//! | module | job |
//! |---|---|
//! | [`jobs`] | the jobs and steps of `squeue` and `scontrol` |
//! | [`accounting`] | those of `sacct` |
//! | [`nodes`] | nodes, partitions and reservations |

pub(super) mod accounting;
pub(super) mod jobs;
pub(super) mod nodes;

use std::io::Write;

use plan::config::settings::Settings;
use serde_json::{Value, json};

use super::listing::Arguments;
use crate::job::options::getopt::{Known, Takes};
use crate::{Failure, Output};

pub(super) const OPTION: Known = ("json", None, Takes::Optional);
/// Slurm's name for this form.
const PARSER: &str = "v0.0.41";

/// Whether a command line asks for it.
pub(super) fn is_asked(asked: &Arguments) -> Result<bool, Failure> {
    match asked.value("json") {
        Some(other) if !["", "latest", PARSER].contains(&other) => {
            Err(Failure::new(format!("--json={other} cannot be honoured: the only form is {PARSER}")))
        }
        value => Ok(value.is_some()),
    }
}

/// A number that can be missing.
fn number(value: Option<impl Into<Value>>) -> Value {
    json!({ "set": value.is_some(), "infinite": false, "number": value.map_or(0.into(), Into::<Value>::into) })
}

/// Seconds since 1970. Slurm has 0 for a time that is unknown.
fn time(seconds: Option<i64>) -> Value {
    number(Some(seconds.unwrap_or(0)))
}

/// A time limit in minutes.
fn limit(seconds: Option<u64>) -> Value {
    json!({ "set": seconds.is_some(), "infinite": seconds.is_none(), "number": seconds.unwrap_or(0).div_ceil(60) })
}

fn exit_code((code, signal): (i32, i32), has_ended: bool) -> Value {
    let status = match (code, signal) {
        _ if !has_ended => "PENDING",
        (0, 0) => "SUCCESS",
        (_, 0) => "ERROR",
        _ => "SIGNALED",
    };
    let name = nix::sys::signal::Signal::try_from(signal)
        .map_or("", |signal| signal.as_str().trim_start_matches("SIG"));
    json!({
        "status": [status],
        "return_code": number((has_ended && signal == 0).then_some(code)),
        "signal": { "id": number((signal != 0).then_some(signal)), "name": name },
    })
}

/// One object with the keys of several.
fn joined(objects: impl IntoIterator<Item = Value>) -> Value {
    let entries = |object| match object {
        Value::Object(entries) => entries,
        _ => serde_json::Map::new(),
    };
    Value::Object(objects.into_iter().flat_map(entries).collect())
}

/// Writes a document whose `key` has a list. Only one item is in memory at a time.
pub(super) fn write(
    out: &mut Output,
    settings: &Settings,
    key: &str,
    items: impl IntoIterator<Item = Result<Value, Failure>>,
) -> Result<(), Failure> {
    write!(out, "{{\n\"{key}\": [")?;
    for (place, item) in items.into_iter().enumerate() {
        write!(out, "{}\n{:#}", if place == 0 { "" } else { "," }, item?)?;
    }
    let meta = json!({
        "plugin": { "type": "", "name": "", "data_parser": format!("data_parser/{PARSER}"), "accounting_storage": "accounting_storage/slurmdbd" },
        "slurm": { "version": { "major": "24", "minor": "05", "micro": "0" }, "release": "24.05.0", "cluster": settings.cluster_name() },
    });
    Ok(writeln!(out, "\n],\n\"meta\": {meta:#},\n\"errors\": [],\n\"warnings\": []\n}}")?)
}
