//! The list of jobs, as text and as XML.

use std::io::{self, Write};

use plan::config::resources;
use plan::{JobId, RunKey, TaskId};
use queue::local_time;
use queue::rows::{Kind, Row};
use queue::usage::Live;
use queue::view::View;

use super::Args;
use crate::Failure;
use crate::grid_engine::xml::Xml;

/// The titles of the columns before the queue.
fn titles(asked: &Args) -> String {
    let columns = [
        (true, "job-ID  prior   "),
        (asked.priorities || asked.urgency, "nurg    "),
        (asked.priorities, "npprior "),
        (asked.priorities || asked.extended, "ntckts  "),
        (asked.urgency, "urg      rrcontr  wtcontr  dlcontr  "),
        (asked.priorities, " ppri "),
        (true, "name       user         "),
        (asked.extended, "project          department "),
        (true, "state "),
        (!asked.extended || asked.urgency, "submit/start at     "),
        (asked.urgency, " deadline           "),
        (asked.extended, "cpu        mem     io      tckts ovrts otckt ftckt stckt share "),
    ];
    columns.into_iter().filter_map(|(is_shown, titles)| is_shown.then_some(titles)).collect()
}

/// What a request adds to the urgency.
const CONTRIBUTION: &str = "0.000000";
/// The normalised urgency. Grid Engine shows this while all jobs have the same.
const URGENCY: f64 = 0.5;

/// The job's `-p` as a number from 0 to 1.
fn normalized_priority(row: &Row<'_>) -> f64 {
    f64::from(row.new.priority + 1024) / 2048.0
}

/// Writes the columns between the priority and the name.
fn parts_of_priority(out: &mut impl Write, asked: &Args, row: &Row<'_>) -> io::Result<()> {
    let parts = [
        (asked.priorities || asked.urgency, URGENCY),
        (asked.priorities, normalized_priority(row)),
        (asked.priorities || asked.extended, row.rank.normalized),
    ];
    parts.iter().filter(|(is_shown, _)| *is_shown).try_for_each(|(_, part)| write!(out, "{part:7.5} "))?;
    if asked.urgency {
        write!(out, "{}", "       0 ".repeat(4))?;
    }
    if asked.priorities { write!(out, "{:5} ", row.new.priority) } else { Ok(()) }
}

pub(super) fn list(out: &mut impl Write, view: &View, asked: &Args, rows: &[Row<'_>]) -> Result<(), Failure> {
    if asked.xml {
        return Ok(Xml::document(out, "job_info", |xml| {
            xml.element("queue_info", &[], |xml| {
                as_xml(xml, view, asked, rows.iter().filter(|row| row.kind == Kind::Running))
            })?;
            xml.element("job_info", &[], |xml| {
                as_xml(xml, view, asked, rows.iter().filter(|row| row.kind != Kind::Running))
            })
        })?);
    }
    if rows.is_empty() {
        return Ok(());
    }
    let start = titles(asked);
    let head =
        format!("{start}{:<30} {} ja-task-ID ", "queue", if asked.each_host { "master" } else { "slots" });
    writeln!(out, "{head}\n{}", "-".repeat(head.len() - 1))?;
    Ok(rows.iter().try_for_each(|row| line(out, view, asked, row))?)
}

/// Writes a text, blanks up to `width`, and one more. `write!` pads with one call for each blank.
fn column(out: &mut impl Write, text: &str, width: usize) -> io::Result<()> {
    const BLANKS: [u8; 32] = [b' '; 32];
    out.write_all(text.as_bytes())?;
    out.write_all(&BLANKS[..=width.saturating_sub(text.chars().count())])
}

/// Writes one row. Under its queue it has no column for that.
pub(super) fn line(out: &mut impl Write, view: &View, asked: &Args, row: &Row<'_>) -> io::Result<()> {
    let Row { new, rank, .. } = row;
    write!(out, "{:>7} {:7.5} ", new.id.0, rank.priority)?;
    parts_of_priority(out, asked, row)?;
    if asked.extended {
        let (project, tickets) =
            (new.request.project.as_deref().unwrap_or("NA"), rank.functional + rank.fair_share);
        write!(
            out,
            "{:<10.10} {:<12.12} {project:<16.16} defaultdep {:<5} ",
            new.name, new.owner, row.letters
        )?;
        if asked.urgency {
            write!(out, "{:<40}", local_time::short(row.at_ms))?;
        }
        let [cpu, memory, io] = match usage(view, asked, row)? {
            Some(live) => {
                let (days, time) = live.cpu_time();
                [
                    format!("{days}:{time}"),
                    format!("{:.5}", live.memory_gib_s),
                    format!("{:.5}", live.io_gib()),
                ]
            }
            None => [if row.run.is_none() { "" } else { "NA" }; 3].map(str::to_owned),
        };
        write!(out, "{cpu:<10} {memory:<7} {io:<7} {tickets:5.0} {:5} {:5} ", 0, 0)?;
        write!(out, "{:5.0} {:5.0} {:<5.2} ", rank.functional, rank.fair_share, share(view, row))?;
    } else {
        for (text, width) in [(&new.name, 10), (&new.owner, 12), (&row.letters, 5)] {
            let end = text.char_indices().nth(width).map_or(text.len(), |(end, _)| end);
            column(out, &text[..end], width)?;
        }
        column(out, &local_time::short(row.at_ms), 0)?;
    }
    if asked.urgency && !asked.extended {
        write!(out, "{:20}", "")?;
    }
    if !asked.full {
        column(out, &row.place, 30)?;
    }
    match (asked.each_host, row.run) {
        (true, Some(_)) => write!(out, "{:<6}", role(row))?,
        (true, None) => write!(out, "{:6}", "")?,
        _ => write!(out, "{:>5}", row.slots)?,
    }
    writeln!(out, " {:<7}", row.tasks)?;
    if asked.each_host && row.run.is_some() {
        // Grid Engine has a line for each slot.
        let place = if asked.full { String::new() } else { format!("{:<30} ", row.place) };
        let indent = titles(asked).len();
        (1..row.slots).try_for_each(|_| writeln!(out, "{:indent$}{place}SLAVE  {}", "", row.tasks))?;
    }
    if asked.requests {
        requests(view, asked, row)
            .iter()
            .try_for_each(|(title, _, text)| writeln!(out, "       {:<17} {text}", format!("{title}:")))?;
    }
    Ok(())
}

/// What a running task has used. `None` until its host has reported that.
fn usage(view: &View, asked: &Args, row: &Row<'_>) -> io::Result<Option<Live>> {
    let Some(run) = row.run else { return Ok(None) };
    let key = RunKey { job: row.new.id, task: TaskId(row.tasks.parse().unwrap_or(1)), run: run.run };
    asked
        .usage
        .borrow_mut()
        .of_run(&view.layout, key, run)
        .map_err(|error| io::Error::other(error.to_string()))
}

fn role(row: &Row<'_>) -> &'static str {
    if row.is_master { "MASTER" } else { "SLAVE" }
}

/// The job's part of all tickets.
fn share(view: &View, row: &Row<'_>) -> f64 {
    let policy = &view.settings.policy;
    (row.rank.functional + row.rank.fair_share)
        / (f64::from(policy.functional_tickets) + f64::from(policy.fair_share_tickets)).max(1.0)
}

/// The lines of `-r`, each with its title and, unless it has attributes there, its XML element.
fn requests(view: &View, asked: &Args, row: &Row<'_>) -> Vec<(&'static str, Option<&'static str>, String)> {
    let (new, request) = (row.new, &row.new.request);
    let ids = |ids: &[JobId]| ids.iter().map(JobId::to_string).collect::<Vec<_>>().join(",");
    let granted = row
        .run
        .and_then(|run| Some(format!("{} {}", run.allocation.parallel.as_ref()?, run.allocation.slots())));
    let resources = |requests| view.settings.show_requests(requests).replace(',', &format!("\n{:25}", ""));
    let mut hard = resources(&request.hard);
    if !hard.is_empty() {
        hard = hard.replace('\n', &format!(" ({CONTRIBUTION})\n")) + &format!(" ({CONTRIBUTION})");
    }
    let binding = request.cores.binding.as_ref().map_or_else(|| "NONE".into(), ToString::to_string);
    let lines = [
        ("Full jobname", Some("full_job_name"), new.name.clone()),
        ("Master Queue", Some("master_queue"), row.run.map(|_| row.place.clone()).unwrap_or_default()),
        (
            "Requested PE",
            None,
            request.parallel.as_ref().map(|pe| format!("{} {}", pe.name, pe.range())).unwrap_or_default(),
        ),
        ("Granted PE", None, granted.unwrap_or_default()),
        ("Hard Resources", None, hard),
        ("Soft Resources", None, resources(&request.soft)),
        ("Hard requested queues", Some("hard_req_queue"), request.queues.join(",")),
        ("Soft requested queues", Some("soft_req_queue"), request.soft_queues.join(",")),
        ("Predecessor Jobs (request)", Some("predecessor_jobs_req"), ids(&new.waits.jobs)),
        ("Predecessor Jobs", Some("predecessor_jobs"), ids(&new.waits.jobs)),
        ("Predecessor Array Jobs", Some("ad_predecessor_jobs"), ids(&new.waits.arrays)),
        ("Binding", Some("binding"), if asked.hides_binding { String::new() } else { binding }),
    ];
    lines.into_iter().filter(|(title, _, text)| !text.is_empty() || title.ends_with("Resources")).collect()
}

pub(super) fn as_xml<'a, W: Write>(
    xml: &mut Xml<W>,
    view: &View,
    asked: &Args,
    mut rows: impl Iterator<Item = &'a Row<'a>>,
) -> io::Result<()> {
    rows.try_for_each(|row| {
        let state = match row.kind {
            Kind::Running => "running",
            Kind::Pending => "pending",
            Kind::Finished => "zombie",
        };
        xml.element("job_list", &[("state", state)], |xml| row_as_xml(xml, view, asked, row))
    })
}

fn row_as_xml<W: Write>(xml: &mut Xml<W>, view: &View, asked: &Args, row: &Row<'_>) -> io::Result<()> {
    let (new, rank) = (row.new, row.rank);
    xml.text("JB_job_number", new.id)?;
    xml.text("JAT_prio", format_args!("{:.5}", rank.priority))?;
    if asked.priorities || asked.extended {
        xml.text("JAT_ntix", format_args!("{:.5}", rank.normalized))?;
    }
    if asked.priorities {
        xml.text("JB_nppri", format_args!("{:.5}", normalized_priority(row)))?;
    }
    if asked.priorities || asked.urgency {
        xml.text("JB_nurg", format_args!("{URGENCY:.5}"))?;
    }
    if asked.urgency {
        ["JB_rrcontr", "JB_wtcontr", "JB_dlcontr"].iter().try_for_each(|part| xml.text(part, 0))?;
    }
    if asked.priorities {
        xml.text("JB_priority", new.priority)?;
    }
    xml.text("JB_name", &new.name)?;
    xml.text("JB_owner", &new.owner)?;
    if asked.extended {
        xml.text("JB_project", new.request.project.as_deref().unwrap_or_default())?;
        xml.text("JB_department", "defaultdepartment")?;
    }
    xml.text("state", &row.letters)?;
    if !asked.extended || asked.urgency {
        let name = if row.run.is_some() { "JAT_start_time" } else { "JB_submission_time" };
        xml.text(name, local_time::iso(row.at_ms))?;
    }
    if asked.extended {
        if let Some(live) = usage(view, asked, row)? {
            let parts =
                [("cpu_usage", live.cpu_s), ("mem_usage", live.memory_gib_s), ("io_usage", live.io_gib())];
            parts.iter().try_for_each(|(name, amount)| xml.text(name, format_args!("{amount:.5}")))?;
        }
        let tickets = [
            ("tickets", rank.functional + rank.fair_share),
            ("JB_override_tickets", 0.0),
            ("JB_jobshare", new.notes.job_share.into()),
            ("otickets", 0.0),
            ("ftickets", rank.functional),
            ("stickets", rank.fair_share),
        ];
        tickets.iter().try_for_each(|(name, count)| xml.text(name, format_args!("{count:.0}")))?;
        xml.text("JAT_share", format_args!("{:.5}", share(view, row)))?;
    }
    if !asked.full {
        xml.text("queue_name", &row.place)?;
    }
    if asked.each_host && row.run.is_some() {
        xml.text("master", role(row))?;
    }
    xml.text("slots", row.slots)?;
    if !row.tasks.is_empty() {
        xml.text("tasks", &row.tasks)?;
    }
    if asked.requests { requests_as_xml(xml, view, asked, row) } else { Ok(()) }
}

fn requests_as_xml<W: Write>(xml: &mut Xml<W>, view: &View, asked: &Args, row: &Row<'_>) -> io::Result<()> {
    let request = &row.new.request;
    let mut lines = requests(view, asked, row);
    lines.retain(|(_, element, _)| *element != Some("master_queue"));
    let mut plain = lines.iter().filter_map(|(_, element, text)| element.map(|element| (element, text)));
    plain.next().into_iter().try_for_each(|(element, text)| xml.text(element, text))?;
    request
        .parallel
        .iter()
        .try_for_each(|pe| xml.text_with("requested_pe", &[("name", &pe.name)], pe.range()))?;
    if let Some((run, name)) = row.run.and_then(|run| Some((run, run.allocation.parallel.as_ref()?))) {
        xml.text_with("granted_pe", &[("name", name)], run.allocation.slots())?;
    }
    for (element, list) in [("hard_request", &request.hard), ("soft_request", &request.soft)] {
        for (name, value) in list {
            let kind = view.settings.resource(name).map_or(resources::Kind::String, |(_, kind)| kind);
            let attributes = [("name", name.as_str()), ("resource_contribution", CONTRIBUTION)];
            let has_contribution = element == "hard_request";
            xml.text_with(element, &attributes[..1 + usize::from(has_contribution)], kind.show(value))?;
        }
    }
    plain.try_for_each(|(element, text)| xml.text(element, text))
}
