//! The table of options that `--verbose` prints.

use std::collections::BTreeMap;
use std::io::Write;

use crate::job::options::getopt::{Given, Takes};
use crate::job::options::slurm::{OPTIONS, bytes, time_limit};
use crate::slurm::listing::forms::{Units, long_duration};

fn shown(name: &str, value: &str) -> Option<String> {
    Some(match name {
        "time" => time_limit(value)
            .map(|limit| if limit == 0 { "UNLIMITED".into() } else { long_duration(limit) })?,
        "mem" | "mem-per-cpu" | "mem-per-gpu" if bytes(value)? == 0 => "0?".into(),
        "mem" | "mem-per-cpu" | "mem-per-gpu" => {
            Units::Fitting.mib(bytes(value)?).trim_end_matches('M').into()
        }
        "gres" => Vec::from_iter(value.split(',').map(|entry| format!("gres:{entry}"))).join(","),
        _ if !value.is_empty() => value.into(),
        "exclusive" => name.into(),
        "verbose" | "kill-on-bad-exit" => "1".into(),
        _ if OPTIONS.iter().any(|(known, _, takes)| *known == name && *takes == Takes::Value) => return None,
        _ => "set".into(),
    })
}

/// Prints the options in force if they include `--verbose`. The last of a name wins.
pub(crate) fn show_options(command: &str, given: &[Given]) {
    if given.iter().all(|(name, _)| *name != "verbose") {
        return;
    }
    let sorted: BTreeMap<String, &Given> =
        given.iter().map(|option| (option.0.replace('-', ""), option)).collect();
    let rows =
        sorted.into_values().filter_map(|(name, value)| Some(format!("{name:<20}: {}", shown(name, value)?)));
    let rule = format!("{0} {0}", "-".repeat(20));
    let lines = ["defined options".into(), rule.clone()]
        .into_iter()
        .chain(rows)
        .chain([rule, "end of defined options".into()]);
    let text: String = lines.flat_map(|line| [command.to_owned(), ": ".into(), line, "\n".into()]).collect();
    let _closed_is_fine = std::io::stderr().write_all(text.as_bytes());
}
