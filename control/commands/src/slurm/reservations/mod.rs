//! `scontrol create`, `update`, `delete` and `show` for reservations. A change edits `queues.toml` as `qconf` does.

mod draft;
mod request;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::io::Write;

use files::clock::now_ms;
use files::host_list;
use files::layout::Layout;
use plan::config::reservations::Booking;
use plan::config::settings::Settings;
use queue::editor::document::{Files, new_object};
use queue::editor::forms;
use queue::editor::kinds::{self, Kind};
use queue::local_time;
use queue::view::View;

use super::accounts::entries::put_strings;
use super::listing::forms::{long_duration, or_null};
use super::listing::nodes;
use super::listing::table::Cell;
use crate::job::view;
use crate::{Failure, Output, find};
use draft::{ALL_NODES, BAD_TIME, Cluster, Draft};
use request::{Request, names_reservation};

const RESERVATION: Kind = Kind { noun: "reservation", table: "reservation", attributes: &[], ..kinds::QUEUE };
const UNKNOWN: &str = "Requested reservation is invalid";

/// Why a change is not made.
#[derive(Debug)]
enum Fault {
    /// Slurm's controller would refuse it with these words.
    Refused(&'static str),
    /// The command line is wrong.
    Usage(String),
    Failed(Failure),
}

impl From<files::Error> for Fault {
    fn from(error: files::Error) -> Fault {
        Fault::Failed(error.into())
    }
}

impl Fault {
    /// `refusal` begins the controller's words, and `outcome` ends those about the command line.
    fn report(self, refusal: &str, outcome: &str) -> Failure {
        match self {
            Fault::Refused(words) => Failure::verbatim(&format!("{refusal}: {words}"), 1),
            Fault::Usage(text) => Failure::new(format!("{text}.  {outcome}")),
            Fault::Failed(failure) => failure,
        }
    }
}

fn load(layout: &Layout, settings: Settings) -> Result<Cluster, Failure> {
    let view = View::with(layout.clone(), settings)?;
    Ok(Cluster { nodes: nodes::load(&view)?, view, now_ms: now_ms() })
}

/// Locks the file, and reads the cluster as the files have it.
fn lock(layout: &Layout) -> Result<(Files, Cluster), Fault> {
    let files = Files::lock(layout, RESERVATION.file)?;
    let cluster = load(layout, files.check()?).map_err(Fault::Failed)?;
    Ok((files, cluster))
}

fn store(mut files: Files, draft: &Draft) -> Result<(), Fault> {
    let mut table =
        files.entry(&RESERVATION, &draft.name).unwrap_or_else(|| new_object(&RESERVATION, &draft.name));
    for (key, ms) in [("start", draft.start_ms), ("end", draft.end_ms)] {
        let time = local_time::with_offset_of(ms).parse::<toml_edit::Datetime>();
        forms::put(&mut table, key, Some(time.map_err(|_| Fault::Refused(BAD_TIME))?.into()));
    }
    put_strings(&mut table, "hosts", &draft.hosts);
    put_strings(&mut table, "users", &draft.users);
    put_strings(&mut table, "projects", &draft.projects);
    forms::put(&mut table, "maintenance", draft.maintenance.then(|| true.into()));
    files.put(&RESERVATION, &draft.name, Some(table));
    Ok(files.commit()?)
}

/// What a new reservation lacks.
fn missing(request: &Request) -> Option<&'static str> {
    let access = [&request.users, &request.groups, &request.accounts];
    let span_ms = request.start_ms.zip(request.end_ms).map(|(start, end)| end - start);
    Some(match (span_ms, &request.duration_ms) {
        _ if request.start_ms.is_none() => "A start time must be given",
        (None, None) => "An end time or duration must be given",
        (Some(span_ms), Some(duration)) if span_ms != duration.value => {
            "StartTime + Duration does not equal EndTime"
        }
        (Some(..0), _) => "Start time cannot be after end time",
        _ if request.nodes.is_none() && request.node_count.is_none() && request.partition.is_none() => {
            "Nodes, NodeCnt or PartitionName must be specified"
        }
        _ if access.into_iter().flatten().all(|change| change.value.is_empty()) => {
            "Either Users/Groups and/or Accounts must be specified"
        }
        _ => return None,
    })
}

/// The first account or user, with a number that no reservation has.
fn new_name(request: &Request, settings: &Settings) -> String {
    let lists = [&request.accounts, &request.users, &request.groups];
    let first = lists.into_iter().flatten().find_map(|change| change.value.first());
    let first = first.map(|name| name.trim_start_matches('@'));
    let stem = first.filter(|name| files::names::plain_name(name) && name.len() < 50).unwrap_or("resv");
    let numbers =
        settings.reservations.iter().filter_map(|own| own.name.rsplit_once('_')?.1.parse::<u32>().ok());
    format!("{stem}_{}", u64::from(numbers.max().unwrap_or(0)) + 1)
}

/// Returns the name. It also removes the reservations that are over.
fn add(layout: &Layout, words: &[String]) -> Result<String, Fault> {
    if !is_meant(words) {
        return Err(Fault::Usage("Only a reservation can be created; `qconf -aq` adds a partition".into()));
    }
    let request = Request::parse(words, now_ms()).map_err(Fault::Usage)?;
    if let Some(text) = missing(&request) {
        return Err(Fault::Usage(text.into()));
    }
    let (mut files, cluster) = lock(layout)?;
    let settings = &cluster.view.settings;
    let name = request.name.clone().unwrap_or_else(|| new_name(&request, settings));
    if settings.booking(&name).is_some_and(|own| own.end.ms > cluster.now_ms) {
        return Err(Fault::Refused("Duplicate reservation name"));
    }
    if !files::names::plain_name(&name) {
        return Err(Fault::Usage("A name has up to 64 letters, digits, \".\", \"_\" and \"-\"".into()));
    }
    let mut draft = Draft { name, ..Draft::default() };
    draft.apply(&request, &cluster).map_err(Fault::Refused)?;
    for over in settings.reservations.iter().filter(|own| own.end.ms <= cluster.now_ms) {
        files.put(&RESERVATION, &over.name, None);
    }
    store(files, &draft)?;
    Ok(draft.name)
}

fn change(layout: &Layout, words: &[String]) -> Result<(), Fault> {
    let request = Request::parse(words, now_ms()).map_err(Fault::Usage)?;
    let name = request.name.as_ref().ok_or_else(|| Fault::Usage("Reservation must be given".into()))?;
    if request.partition.is_some() && request.nodes.is_none() && request.node_count.is_none() {
        return Err(Fault::Usage(
            "PartitionName only serves to choose nodes: add NodeCnt or Nodes=ALL".into(),
        ));
    }
    let (files, cluster) = lock(layout)?;
    let booking = cluster.view.settings.booking(name).filter(|own| own.end.ms > cluster.now_ms);
    let booking = booking.ok_or(Fault::Refused(UNKNOWN))?;
    if booking.is_active(cluster.now_ms) && request.start_ms.is_some_and(|start| start != booking.start.ms) {
        return Err(Fault::Refused(BAD_TIME));
    }
    let mut draft = Draft::of(booking);
    draft.apply(&request, &cluster).map_err(Fault::Refused)?;
    store(files, &draft)
}

fn remove(layout: &Layout, words: &[String]) -> Result<(), Fault> {
    let name = match words {
        [word] if names_reservation(word) => word.split_once('=').map(|(_, name)| name),
        [word, name] if names_reservation(word) && !word.contains('=') => Some(name.as_str()),
        _ => None,
    };
    let name = name
        .ok_or_else(|| Fault::Usage("Give ReservationName=NAME; `qconf -dq` removes a partition".into()))?;
    let (mut files, cluster) = lock(layout)?;
    let View { queue, settings, .. } = &cluster.view;
    let booking = settings.booking(name).ok_or(Fault::Refused(UNKNOWN))?;
    let is_used = queue.jobs.values().any(|job| settings.reservation_name(&job.new.request) == Some(name));
    if is_used && booking.end.ms > cluster.now_ms {
        return Err(Fault::Refused("Requested reservation is in use"));
    }
    files.put(&RESERVATION, name, None);
    Ok(files.commit()?)
}

/// The lines of `scontrol show reservation`.
fn record(booking: &Booking, cluster: &Cluster) -> [String; 5] {
    let Booking { name, start, end, .. } = booking;
    let nodes = cluster.nodes_of(&booking.hosts);
    let names = host_list::compress_sorted(nodes.iter().map(|node| node.name.clone()).collect::<Vec<_>>());
    let cpus: u64 = nodes.iter().map(|node| u64::from(node.cpus)).sum();
    let cores: u64 = nodes.iter().map(|node| u64::from(node.cpus / node.topology().2.max(1))).sum();
    let flags =
        [(booking.maintenance, "MAINT"), (true, "SPEC_NODES"), (booking.hosts == [ALL_NODES], "ALL_NODES")];
    let flags: Vec<&str> = flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).collect();
    let listed = |entries: Vec<&str>| Cell::typed(or_null(&entries.join(","))).guarded(char::is_whitespace);
    let users =
        listed(booking.users.iter().filter(|entry| !entry.starts_with('@')).map(String::as_str).collect());
    let groups = listed(booking.users.iter().filter_map(|entry| entry.strip_prefix('@')).collect());
    let accounts = listed(booking.projects.iter().map(String::as_str).collect());
    let state = if booking.is_active(cluster.now_ms) { "ACTIVE" } else { "INACTIVE" };
    [
        format!(
            "ReservationName={name} StartTime={} EndTime={} Duration={}",
            local_time::iso(start.ms),
            local_time::iso(end.ms),
            long_duration((end.ms - start.ms).unsigned_abs() / 1000)
        ),
        format!(
            "Nodes={} NodeCnt={} CoreCnt={cores} Features=(null) PartitionName=(null) Flags={}",
            or_null(&names),
            nodes.len(),
            flags.join(",")
        ),
        format!("TRES=cpu={cpus}"),
        format!(
            "Users={users} Groups={groups} Accounts={accounts} Licenses=(null) State={state} BurstBuffer=(null) Watts=n/a"
        ),
        "MaxStartDelay=(null)".to_owned(),
    ]
}

fn list(
    out: &mut dyn Write,
    cluster: &Cluster,
    is_one_line: bool,
    name: Option<&str>,
) -> Result<(), Failure> {
    let is_shown = |own: &&Booking| own.end.ms > cluster.now_ms && name.is_none_or(|name| name == own.name);
    let shown: Vec<&Booking> = cluster.view.settings.reservations.iter().filter(is_shown).collect();
    for booking in &shown {
        let lines = record(booking, cluster);
        let text = if is_one_line { lines.join(" ") } else { lines.join("\n   ") + "\n" };
        writeln!(out, "{text}")?;
    }
    match name {
        _ if !shown.is_empty() => Ok(()),
        None => Ok(writeln!(out, "No reservations in the system")?),
        Some(name) => {
            writeln!(out, "Reservation {name} not found")?;
            Err(Failure::silent(1))
        }
    }
}

/// Whether the words of a command are about a reservation.
pub(super) fn is_meant(words: &[String]) -> bool {
    words.iter().any(|word| names_reservation(word))
}

/// `scontrol create WORDS`.
pub(super) fn create(out: &mut Output, words: &[String]) -> Result<(), Failure> {
    let added = add(&find::layout()?, words);
    let name =
        added.map_err(|fault| fault.report("Error creating the reservation", "No reservation created."))?;
    Ok(writeln!(out, "Reservation created: {name}")?)
}

/// `scontrol update WORDS`.
pub(super) fn update(out: &mut Output, words: &[String]) -> Result<(), Failure> {
    let changed = change(&find::layout()?, words);
    changed.map_err(|fault| fault.report("Error updating the reservation", "No reservation update."))?;
    Ok(writeln!(out, "Reservation updated.")?)
}

/// `scontrol delete WORDS`.
pub(super) fn delete(words: &[String]) -> Result<(), Failure> {
    let refusal = format!("delete_reservation {}", words.first().map_or("", String::as_str));
    remove(&find::layout()?, words).map_err(|fault| fault.report(&refusal, "Nothing is deleted."))
}

/// `scontrol show reservation [NAME]`.
pub(super) fn show(out: &mut Output, is_one_line: bool, name: Option<&str>) -> Result<(), Failure> {
    let layout = find::layout()?;
    list(out, &load(&layout, view::settings(&layout)?)?, is_one_line, name)
}
