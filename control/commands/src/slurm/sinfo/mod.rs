//! `sinfo`: the queues as partitions, with the states of their nodes.

mod fields;

use std::collections::HashMap;
use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use files::clock::now_ms;
use files::host_list;
use files::names::HostNames;
use queue::view::{View, host_names};

use super::json;
use super::listing::forms::{long_duration, moment};
use super::listing::nodes::{self, Node, NodeState, Usage};
use super::listing::table::{self, Table};
use super::listing::{Arguments, passes};
use super::submit::default_partition;
use crate::job::options::getopt::{Known, Takes};
use crate::{Failure, Output};
use fields::{Row, SPANS, SUMS};

const HELP: &str = "\
usage: sinfo [options]

Shows the partitions and the states of their nodes. A partition is a queue, and * marks the default one.

  -p, --partition=NAME,...   only these partitions
  -n, --nodes=HOSTS          only these nodes, such as n[01-16]
  -t, --states=STATE,...     only nodes in these states: idle, mix, alloc, drain, down, resv or maint
  -d, --dead                 only nodes that do not answer; -r, --responding for the others
  -N, --Node                 one row for each node in each partition
  -s, --summarize            one row for each partition
  -R, --list-reasons         why nodes are drained or down
  -T, --reservation          the reservations
  -l, --long                 more columns
  -e, --exact                nodes share a row only if their sizes are equal
  -o, --format=FORMAT        the columns by their letters, such as '%P %c %m'; %all shows all
  -O, --Format=FIELD,...     the columns by their names, such as NodeHost,Gres:30
  -S, --sort=[-]LETTER,...   the order; the default is P,-t
  -h, --noheader             no header
  -i, --iterate=SECONDS      repeat for ever
      --json                 in the form of Slurm 24.05
  --help                     this text
";

const OPTIONS: [Known; 24] = [
    json::OPTION,
    ("all", Some('a'), Takes::Nothing),
    ("clusters", Some('M'), Takes::Value),
    ("dead", Some('d'), Takes::Nothing),
    ("exact", Some('e'), Takes::Nothing),
    ("federation", None, Takes::Nothing),
    ("format", Some('o'), Takes::Value),
    ("Format", Some('O'), Takes::Value),
    ("hide", None, Takes::Nothing),
    ("iterate", Some('i'), Takes::Value),
    ("list-reasons", Some('R'), Takes::Nothing),
    ("local", None, Takes::Nothing),
    ("long", Some('l'), Takes::Nothing),
    ("noconvert", None, Takes::Nothing),
    ("Node", Some('N'), Takes::Nothing),
    ("nodes", Some('n'), Takes::Value),
    ("noheader", Some('h'), Takes::Nothing),
    ("partition", Some('p'), Takes::Value),
    ("reservation", Some('T'), Takes::Nothing),
    ("responding", Some('r'), Takes::Nothing),
    ("sort", Some('S'), Takes::Value),
    ("states", Some('t'), Takes::Value),
    ("summarize", Some('s'), Takes::Nothing),
    ("verbose", Some('v'), Takes::Nothing),
];

const VARIABLES: [(&str, &str); 3] =
    [("format", "SINFO_FORMAT"), ("partition", "SINFO_PARTITION"), ("sort", "SINFO_SORT")];

/// Slurm's states that no node has here.
const ABSENT_STATES: &str = "cloud comp completing fail future futr npc perfctrs planned power_down powered_down \
    powering_down powering_up reboot_issued reboot_requested unk unknown";

/// Runs `sinfo` with the arguments behind its name.
pub(super) fn main(args: Vec<OsString>) -> ExitCode {
    super::run("sinfo", args, HELP, sinfo)
}

type Test = fn(&NodeState) -> bool;

fn state_test(name: &str) -> Result<Test, Failure> {
    let test: Test = match name.to_ascii_lowercase().as_str() {
        "all" => |_| true,
        "idle" => |state| state.usage == Usage::Idle,
        "alloc" | "allocated" => |state| state.is_busy(),
        "mix" | "mixed" => |state| state.usage == Usage::Mixed,
        "down" | "no_respond" => |state| state.usage == Usage::Down,
        "drain" => |state| state.is_drained,
        "drained" => |state| state.is_drained && !state.is_busy(),
        "drng" | "draining" => |state| state.is_drained && state.is_busy(),
        "maint" => |state| state.in_maintenance,
        "resv" | "reserved" => |state| state.is_reserved,
        other if ABSENT_STATES.split(' ').any(|known| known == other) => |_| false,
        _ => return Err(Failure::new(format!("Bad state string: \"{name}\""))),
    };
    Ok(test)
}

/// The options that select nodes.
struct Filter<'a> {
    asked: &'a Arguments,
    hosts: HostNames,
    /// A node must pass all tests of one entry.
    states: Vec<Vec<Test>>,
}

impl<'a> Filter<'a> {
    fn new(asked: &'a Arguments) -> Result<Filter<'a>, Failure> {
        let mut states = asked.list(&["states"]);
        if states.is_empty() {
            states = if asked.has("list-reasons") { vec!["down", "drain"] } else { vec!["all"] };
        }
        let tests = |entry: &&str| entry.split('&').map(state_test).collect::<Result<Vec<Test>, Failure>>();
        let hosts = asked.hosts("nodes")?;
        Ok(Filter { asked, hosts, states: states.iter().map(tests).collect::<Result<_, _>>()? })
    }

    fn selects(&self, node: &Node, state: &NodeState) -> bool {
        (!self.asked.has("nodes") || self.hosts.contains(&node.name))
            && self.states.iter().any(|tests| tests.iter().all(|test| test(state)))
            && !self.asked.has(if state.usage == Usage::Down { "responding" } else { "dead" })
    }

    /// A row for each node in each partition, and one without nodes for a partition that has none.
    fn rows<'v>(&self, view: &'v View, nodes: &'v [Node]) -> Vec<Row<'v>> {
        let (mut rows, partitions) = (Vec::new(), self.asked.list(&["partition"]));
        let default = default_partition(&view.layout, &view.settings);
        let preempt_mode = nodes::preempt_mode(&view.settings);
        for (place, queue) in view.settings.queues.iter().enumerate() {
            if !passes(&partitions, &queue.name) {
                continue;
            }
            let (is_default, is_down, before) = (place == default, nodes::is_down(view, queue), rows.len());
            let members = nodes.iter().filter_map(|node| Some((node, node.partitions.get(&place)?)));
            let members = members.filter(|(node, state)| self.selects(node, state));
            let row = |nodes| Row { place, is_default, queue, is_down, preempt_mode, nodes };
            rows.extend(members.map(|member| row(vec![member])));
            if rows.len() == before {
                rows.push(row(Vec::new()));
            }
        }
        rows
    }
}

/// The format without `-o` and `-O`. The columns of names are as wide as their longest value.
fn default_format(asked: &Arguments, rows: &[Row<'_>]) -> String {
    let partition =
        rows.iter().map(|row| row.queue.name.len() + usize::from(row.is_default)).fold(9, usize::max);
    let node = rows.iter().flat_map(|row| &row.nodes).map(|(node, _)| node.name.len()).fold(9, usize::max);
    match asked.has("long") {
        _ if asked.has("summarize") => format!("%{partition}P %.5a %.10l %.16F %N"),
        true if asked.has("list-reasons") => "%20E %12U %19H %6t %N".into(),
        false if asked.has("list-reasons") => "%20E %9u %19H %N".into(),
        true if asked.has("Node") => {
            format!("%{node}N %.6D %.{partition}P %.11T %4c %.8z %.6m %.8d %.6w %.8f %20E")
        }
        false if asked.has("Node") => format!("%{node}N %.6D %.{partition}P %6t"),
        true => format!("%{partition}P %.5a %.10l %.10s %.4r %.8h %.10g %.6D %.11T %N"),
        false => format!("%{partition}P %.5a %.10l %.6D %.6t %N"),
    }
}

/// Merges the rows that the format does not distinguish.
fn merge<'a>(rows: Vec<Row<'a>>, table: &Table<'_, Row<'a>>, is_exact: bool) -> Vec<Row<'a>> {
    let (mut merged, mut places) = (Vec::<Row<'a>>::new(), HashMap::new());
    for row in rows {
        let keys = table
            .fields()
            .filter(|field| !SUMS.contains(&field.name) && (is_exact || !SPANS.contains(&field.name)));
        let key: Vec<String> = keys.map(|field| (field.cell)(&row).text).collect();
        let place = *places.entry(key).or_insert(merged.len());
        match merged.get_mut(place) {
            Some(known) => known.nodes.extend(row.nodes),
            None => merged.push(row),
        }
    }
    for row in &mut merged {
        row.nodes.sort_by_key(|(node, _)| node.place);
        row.nodes.dedup_by_key(|(node, _)| node.place);
    }
    merged
}

fn list_as_json(out: &mut Output, view: &View, nodes: &[Node], rows: Vec<Row<'_>>) -> Result<(), Failure> {
    let fields = fields::all();
    let alike =
        Table::of_names("Partition,StateComplete,CPUs,Memory,Features,Gres,GresUsed,Reason", &fields)?;
    let rows = merge(rows.into_iter().filter(|row| !row.nodes.is_empty()).collect(), &alike, true);
    let partitions = Vec::from_iter(
        (0..view.settings.queues.len()).map(|place| json::nodes::partition(view, place, nodes)),
    );
    let entries = rows.iter().filter_map(|row| json::nodes::alike(&partitions[row.place], &row.nodes));
    json::write(out, &view.settings, "sinfo", entries.map(Ok))
}

fn list(out: &mut Output, filter: &Filter<'_>, view: &View) -> Result<(), Failure> {
    let asked = filter.asked;
    let nodes = nodes::load(view)?;
    let mut rows = filter.rows(view, &nodes);
    if json::is_asked(asked)? {
        return list_as_json(out, view, &nodes, rows);
    }
    let fields = fields::all();
    let table = asked.table(&default_format(asked, &rows), &fields)?;
    let shows_empty = !asked.has("Node") && table.fields().any(|field| field.name.starts_with("Partition"));
    rows.retain(|row| shows_empty || !row.nodes.is_empty());
    if !asked.has("Node") {
        rows = merge(rows, &table, asked.has("exact"));
    }
    let shows_state = table.fields().any(|field| field.name.starts_with("State"));
    let order = match asked.value("sort") {
        Some(order) => order,
        None if asked.has("Node") => "N",
        None if asked.has("list-reasons") => "E",
        None if shows_state => "P,-t",
        None => "P",
    };
    Ok(table.write(out, !asked.has("noheader"), &table::sort(rows, order, &fields)?)?)
}

/// The reservations that are not over.
fn list_reservations(out: &mut Output, asked: &Arguments, view: &View) -> Result<(), Failure> {
    let now_ms = now_ms();
    let settings = &view.settings;
    let bookings = Vec::from_iter(settings.reservations.iter().filter(|booking| booking.end.ms > now_ms));
    if bookings.is_empty() {
        return Ok(writeln!(out, "No reservations in the system")?);
    }
    let hosts = host_names(&view.layout, settings)?;
    let width = bookings.iter().map(|booking| booking.name.len()).fold(9, usize::max);
    let mut line = |[name, state, start, end, duration, nodes]: [&str; 6]| {
        writeln!(out, "{name:<width$}  {state:>8}  {start:>19}  {end:>19}  {duration:>11}  {nodes}")
    };
    if !asked.has("noheader") {
        line(["RESV_NAME", "STATE", "START_TIME", "END_TIME", "DURATION", "NODELIST"])?;
    }
    for booking in bookings {
        line([
            &booking.name,
            if booking.is_active(now_ms) { "ACTIVE" } else { "INACTIVE" },
            &moment(Some(booking.start.ms / 1000), ""),
            &moment(Some(booking.end.ms / 1000), ""),
            &long_duration(booking.end.ms.abs_diff(booking.start.ms) / 1000),
            &host_list::compress_sorted(hosts.iter().filter(|host| booking.has_host(settings, host))),
        ])?;
    }
    Ok(())
}

fn sinfo(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let asked = Arguments::parse(&OPTIONS, &VARIABLES, args)?;
    if let Some(word) = asked.words.first() {
        return Err(Failure::new(format!("Unrecognized option: {word}")));
    }
    let filter = Filter::new(&asked)?;
    asked.repeat(out, |out, view, _| match asked.has("reservation") {
        true if asked.has("json") => {
            Err(Failure::new("for reservations, use scontrol show reservation --json"))
        }
        true => list_reservations(out, &asked, &view),
        false => list(out, &filter, &view),
    })
}
