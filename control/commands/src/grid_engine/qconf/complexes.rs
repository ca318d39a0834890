//! The table of `qconf -sc` and `-Mc`: the resources that jobs can request.

use plan::config::resources::{
    BUILTINS, Builtin, Kind, RESERVE_MEMORY, Resource, Scope, builtin_called, replaces_login_limit,
};
use plan::config::settings::Settings;
use queue::editor::document::{Files, new_object};
use queue::editor::forms::{self, Caveat, NONE};
use queue::editor::kinds::RESOURCE;
use toml_edit::Value;

use super::lines::{Findings, Line};

const TITLES: [&str; 8] =
    ["#name", "shortcut", "type", "relop", "requestable", "consumable", "default", "urgency"];
const WIDTHS: [usize; 8] = [19, 10, 11, 7, 11, 10, 8, 0];

/// The entries of every Grid Engine that jobs cannot request here.
const MISSING: &str = "calendar cpu display_win_gui load_avg load_long load_medium load_short m_core m_socket m_thread \
    m_topology m_topology_inuse mem_used min_cpu_interval np_load_avg np_load_long np_load_medium np_load_short rerun \
    seq_no swap_free swap_rate swap_rsvd swap_total swap_used tmpdir virtual_total virtual_used";

/// One line, by the columns of [`TITLES`].
type Row = [String; 8];

fn type_name(kind: Kind) -> String {
    format!("{kind:?}").to_uppercase()
}

fn zero(kind: Kind) -> &'static str {
    match kind {
        Kind::Time => "0:0:0",
        Kind::String => NONE,
        Kind::Int | Kind::Memory | Kind::Bool => "0",
    }
}

fn of_builtin(known: &Builtin) -> Row {
    let kind = if known.name == "hostname" { "HOST".into() } else { type_name(known.kind) };
    let (relop, consumable, default) = match (known.name, known.kind) {
        ("slots", _) => ("<=", "YES", "1"),
        ("excl", _) => ("EXCL", "YES", "0"),
        (name, _) if RESERVE_MEMORY.contains(&name) => ("<=", "YES", "0"),
        (_, Kind::String | Kind::Bool) => ("==", "NO", zero(known.kind)),
        _ => ("<=", "NO", zero(known.kind)),
    };
    [known.name, known.aliases.first().unwrap_or(&known.name), &kind, relop, "YES", consumable, default, "0"]
        .map(str::to_owned)
}

fn of_own(own: &Resource) -> Row {
    let relop = if matches!(own.kind, Kind::Bool | Kind::String) { "==" } else { own.relop.symbol() };
    let consumable = own.per.map_or("NO", |per| match per {
        Scope::Slot => "YES",
        Scope::Host => "HOST",
        Scope::Job => "JOB",
    });
    let default = own.default.as_ref().map_or(zero(own.kind).to_owned(), |value| own.kind.show(value));
    let (shortcut, requestable) =
        (own.shortcut.as_ref().unwrap_or(&own.name), if own.forced { "FORCED" } else { "YES" });
    [own.name.as_str(), shortcut, &type_name(own.kind), relop, requestable, consumable, &default, "0"]
        .map(str::to_owned)
}

fn rows(settings: &Settings) -> Vec<Row> {
    let builtins =
        BUILTINS.iter().filter(|known| !settings.resources.contains_key(known.name)).map(of_builtin);
    let mut rows: Vec<Row> = builtins.chain(settings.resources.values().map(of_own)).collect();
    rows.sort_unstable();
    rows
}

/// Grid Engine's eight columns.
pub(super) fn show(settings: &Settings) -> String {
    let line = |row: Row| {
        row.iter().zip(WIDTHS).map(|(text, width)| format!("{text:<width$}")).collect::<Vec<_>>().join(" ")
            + "\n"
    };
    let rows: String = rows(settings).into_iter().map(line).collect();
    let end = "# >#< starts a comment but comments are not saved across edits --------";
    format!("{}#{}\n{rows}{end}\n", line(TITLES.map(str::to_owned)), "-".repeat(90))
}

/// Replaces the administrator's resources by those of the lines. Returns each change as its verb and the resource.
pub(super) fn load(
    files: &mut Files,
    lines: &[Line],
    findings: &mut Findings,
) -> files::Result<Vec<(&'static str, String)>> {
    let (before, mut changes) = (files.check()?, Vec::new());
    for line in lines {
        let (old, words) = (
            files.entry(&RESOURCE, &line.name),
            line.value.split_whitespace().take_while(|word| !word.starts_with('#')),
        );
        // Later Grid Engines have more columns.
        let row = Row::try_from(
            [line.name.as_str()].into_iter().chain(words).take(8).map(str::to_owned).collect::<Vec<_>>(),
        );
        let outcome = row
            .map_err(|_| "it has fewer than 8 columns".to_owned())
            .and_then(|row| load_row(files, &before, &row));
        if !findings.note(line, outcome) {
            files.put(&RESOURCE, &line.name, old);
        }
    }
    for name in before.resources.keys().filter(|name| lines.iter().all(|line| line.name != **name)) {
        files.put(&RESOURCE, name, None);
    }
    // If the result is invalid, the commit says why.
    let after = files.check().map_or(before.resources.clone(), |after| after.resources);
    changes.extend(
        before
            .resources
            .keys()
            .filter(|name| !after.contains_key(*name))
            .map(|name| ("removed", name.clone())),
    );
    for (name, own) in after {
        let verb =
            before.resources.get(&name).map_or(Some("added"), |old| (*old != own).then_some("modified"));
        changes.extend(verb.map(|verb| (verb, name)));
    }
    Ok(changes)
}

fn load_row(files: &mut Files, before: &Settings, row: &Row) -> Result<Caveat, String> {
    let (name, own) = (&row[0], before.resources.get(&row[0]));
    let mut caveats = match builtin_called(name)
        .filter(|known| own.is_none() || !replaces_login_limit(known.name))
    {
        Some(known) => compare_with_builtin(known, row),
        None if own.is_some_and(|own| of_own(own)[..7] == row[..7]) => Vec::new(),
        None if own.is_none() && MISSING.split_whitespace().any(|missing| missing == name) => {
            // It is of no use to name what Grid Engine's jobs cannot request either.
            Vec::from_iter((!row[4].eq_ignore_ascii_case("NO")).then(|| "jobs cannot request it".to_owned()))
        }
        None => put_own(files, row)?,
    };
    if row[7].parse::<f64>() != Ok(0.0) {
        caveats.push(format!("the urgency {} has no effect on the order of jobs", row[7]));
    }
    Ok(Some(caveats.join("; ")).filter(|text| !text.is_empty()))
}

fn compare_with_builtin(known: &Builtin, row: &Row) -> Vec<String> {
    let ours = of_builtin(known);
    let is_same = |column: usize| match column {
        1 => row[1] == row[0] || builtin_called(&row[1]).is_some_and(|other| other.name == known.name),
        2 if known.kind == Kind::String => row[2].ends_with("STRING") || row[2] == "HOST",
        6 => {
            row[6] == ours[6]
                || known.kind.parse(&row[6]).is_ok_and(|value| known.kind.parse(&ours[6]) == Ok(value))
        }
        _ => row[column].eq_ignore_ascii_case(&ours[column]),
    };
    let caveat = |column: usize| {
        let advice = if column == 6 { "; put a default request into sge_request" } else { "" };
        format!("it is built in, with {} {} and not {}{advice}", TITLES[column], ours[column], row[column])
    };
    (1..7).filter(|column| !is_same(*column)).map(caveat).collect()
}

fn put_own(files: &mut Files, row: &Row) -> Result<Vec<String>, String> {
    let [name, shortcut, _, relop, _, _, default, _] = row;
    let [kind, requestable, consumable] = [2, 4, 5].map(|column| row[column].to_ascii_uppercase());
    let (kind, of_kind) = match kind.as_str() {
        "INT" => (Kind::Int, None),
        "DOUBLE" => (Kind::Int, Some("it takes whole numbers only")),
        "MEMORY" => (Kind::Memory, None),
        "TIME" => (Kind::Time, None),
        "BOOL" => (Kind::Bool, None),
        "STRING" | "RESTRING" => (Kind::String, None),
        "CSTRING" | "HOST" => (Kind::String, Some("it is compared as a STRING, with regard to case")),
        other => return Err(format!("{other} is not a type")),
    };
    let (forced, of_requests) = match requestable.as_str() {
        "YES" | "Y" => (false, None),
        "FORCED" | "F" => (true, None),
        "NO" | "N" => (false, Some("every job may request it")),
        other => return Err(format!("{other} is not YES, NO or FORCED")),
    };
    let per = match consumable.as_str() {
        "NO" | "N" => None,
        "YES" | "Y" => Some("slot"),
        "JOB" | "J" => Some("job"),
        "HOST" | "H" => Some("host"),
        other => return Err(format!("{other} is not YES, NO, JOB or HOST")),
    };
    if relop.eq_ignore_ascii_case("EXCL") {
        return Err("the relop EXCL is not supported; jobs request a whole host with -l exclusive".into());
    }
    let is_usual = relop == if matches!(kind, Kind::Bool | Kind::String) { "==" } else { "<=" };
    let has_default = !default.eq_ignore_ascii_case(NONE)
        && !matches!(default.parse::<f64>(), Ok(0.0))
        && default != "0:0:0";
    let mut table = files.entry(&RESOURCE, name).unwrap_or_else(|| new_object(&RESOURCE, name));
    let keys: [(&str, Option<Value>); 6] = [
        ("shortcut", (shortcut != name).then(|| shortcut.into())),
        ("type", (kind != Kind::Int).then(|| type_name(kind).to_lowercase().into())),
        ("relop", (!is_usual).then(|| relop.into())),
        ("forced", forced.then(|| true.into())),
        ("per", per.map(Value::from)),
        ("default", (has_default && per.is_some()).then(|| forms::typed(default))),
    ];
    keys.into_iter().for_each(|(key, value)| forms::put(&mut table, key, value));
    files.put(&RESOURCE, name, Some(table));
    files.check().map_err(|error| error.to_string())?;
    let of_default =
        (has_default && per.is_none()).then_some("the default has no effect: it is no consumable");
    Ok([of_kind, of_requests, of_default].into_iter().flatten().map(str::to_owned).collect())
}
