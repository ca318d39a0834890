//! The page of one job, of one task of an array, or of a whole array.

use commands::report::{Efficiency, JobName, JobReport, ROWS_MAX, SEARCHED_LINES_MAX, Task};
use files::units::{duration, duration_ms};
use health::Seen;

use super::{Context, facts, jobs, load, note_problem};
use crate::format::{bytes, time};
use crate::web::page::{Block, Page, Text, row, url};

/// Each group of waiting tasks costs a planning pass.
const WAITING_ROWS_MAX: usize = 5;

/// `None` if there is no whole.
fn share(part: u64, whole: u64) -> Option<Text> {
    let percent = (u128::from(part) * 100).checked_div(whole.into())?;
    Some(Text::with_meter(format!("{percent} %"), part, whole))
}

/// A figure of a task that has started. A running task has no memory until its first sample.
fn figure(task: &Task, show: impl FnOnce(&Efficiency) -> Option<Text>) -> Option<Text> {
    let used = task.efficiency.as_ref()?;
    let lacks_sample = task.ended_s.is_none() && used.memory_bytes == 0 && used.cpu_s == 0;
    if lacks_sample { Some("no sample yet".into()) } else { show(used) }
}

fn peak_memory(task: &Task) -> Option<Text> {
    figure(task, |used| Some(bytes(used.memory_bytes).into()))
}

fn cpu_efficiency(task: &Task) -> Option<Text> {
    figure(task, |used| share(used.cpu_s, used.core_s))
}

fn memory_efficiency(task: &Task) -> Option<Text> {
    task.efficiency.as_ref().filter(|used| used.requested_bytes > 0)?;
    figure(task, |used| share(used.memory_bytes, used.requested_bytes))
}

fn moment(at_s: Option<i64>) -> Option<Text> {
    at_s.map(|at_s| time(at_s.unsigned_abs()).into())
}

fn text(text: &str) -> Option<Text> {
    (!text.is_empty()).then(|| text.into())
}

pub(super) fn state(task: &Task) -> Text {
    Text::styled(task.state, if task.has_failed { "bad" } else { "" })
}

/// Marks the state of a job that has not ended as old, while no master records its changes.
pub(super) fn marked(context: &Context, state: Text) -> Text {
    if context.lacks_master() { format!("{} (old)", state.text).into() } else { state }
}

/// A link to the page of a single task, or else to that of its job.
pub(super) fn link(job: u64, tasks: &str) -> Text {
    let name = if tasks.is_empty() { job.to_string() } else { format!("{job}.{tasks}") };
    let target = if JobName::parse(&name).is_some() { name.clone() } else { job.to_string() };
    Text::link(name, format!("/jobs/{target}"))
}

fn why_it_waits(context: &Context, job: u64, page: &mut Page) {
    let Some(overview) = context.seen.scheduler.any() else { return };
    let lines = overview.jobs.iter().filter(|line| line.id == job && line.places.is_empty());
    let lines = Vec::from_iter(lines.take(WAITING_ROWS_MAX));
    if !lines.is_empty() {
        page.heading("Why it waits");
        jobs::table(context, overview, lines.into_iter(), page);
    }
}

fn usage(task: &Task, used: &Efficiency, page: &mut Page) {
    let cpu = format!("{} of the {} that its slots had", duration(used.cpu_s), duration(used.core_s));
    let requested = (used.requested_bytes > 0).then(|| bytes(used.requested_bytes).into());
    let transfer = |size: u64, requests: u64| Text::from(format!("{} in {requests} requests", bytes(size)));
    page.heading("Usage");
    page.blocks.extend(used.findings.iter().map(|finding| Block::Note(Text::styled(finding, "warning"))));
    page.blocks.push(facts([
        ("CPU time", figure(task, |_| Some(cpu.into()))),
        ("Peak memory", peak_memory(task)),
        ("Requested memory", requested),
        ("Read from the filesystem", used.fs.map(|fs| transfer(fs.read_bytes, fs.reads))),
        ("Written to the filesystem", used.fs.map(|fs| transfer(fs.written_bytes, fs.writes))),
        ("Metadata operations", used.fs.map(|fs| fs.metadata_ops.into())),
        ("Flushes", used.fs.map(|fs| fs.flushes.into())),
        ("Waited for the filesystem", used.fs.map(|fs| duration_ms(fs.wait_us / 1000).into())),
    ]));
}

fn earlier_runs(report: &JobReport, page: &mut Page) {
    let line = |run: &Task| {
        let ended = moment(run.ended_s).unwrap_or_default();
        row![
            link(run.job, &run.tasks),
            state(run),
            files::host_list::compress(&run.hosts),
            ended,
            duration(run.elapsed_s),
            &run.ending
        ]
    };
    if !report.earlier_runs.is_empty() {
        page.heading("Earlier runs");
        page.table(
            &["Job", "State", "Hosts", "Ended", "Run time", "How it ended"],
            report.earlier_runs.iter().map(line),
            "",
        );
    }
}

fn single(context: &Context, task: &Task, page: &mut Page) {
    let is_current = task.ended_s.is_some() || !context.lacks_master();
    let tiles = [
        ("State", Some(if is_current { state(task) } else { marked(context, state(task)) })),
        ("Waited", Some(duration(task.waited_s).into())),
        ("Run time", task.started_s.filter(|_| is_current).map(|_| duration(task.elapsed_s).into())),
        ("CPU efficiency", cpu_efficiency(task)),
        ("Memory efficiency", memory_efficiency(task)),
    ];
    let tiles = tiles.into_iter().filter_map(|(label, value)| Some((label, value?)));
    page.blocks.push(Block::Tiles(tiles.collect()));
    if task.ended_s.is_some() {
        page.heading("How it ended");
        page.blocks.push(Block::Note(Text { text: task.ending.clone(), ..state(task) }));
    } else if task.started_s.is_none() {
        why_it_waits(context, task.job, page);
    }
    if let Some(used) = &task.efficiency {
        usage(task, used, page);
    }
    if task.ended_s.is_none() {
        load::add_job(context, task.job, &task.user, page);
    }
    let hosts = match &task.hosts[..] {
        [only] => Some(context.host(only)),
        all => text(&files::host_list::compress(all)),
    };
    page.heading("Details");
    page.blocks.push(facts([
        ("Name", text(&task.name)),
        ("Array", (!task.tasks.is_empty()).then(|| link(task.job, ""))),
        ("User", Some(Text::link(&task.user, url("/jobs", &[("user", &task.user)])))),
        ("Group", text(&task.group)),
        ("Queue", text(&task.queue)),
        ("Hosts", hosts),
        ("Slots", Some(task.slots.into())),
        ("Time limit", task.time_limit_s.map(|limit_s| duration(limit_s).into())),
        ("GPUs", (task.gpus > 0).then(|| task.gpus.into())),
        ("Resources and limits", text(&task.resources.replace(',', ", "))),
        ("Submitted", moment(Some(task.submitted_s))),
        ("Started", moment(task.started_s)),
        ("Ended", moment(task.ended_s)),
        ("Output", text(&task.output)),
    ]));
}

fn array(context: &Context, first: &Task, report: &JobReport, page: &mut Page) {
    let counts = report.counts.iter().map(|(state, count)| (*state, Text::from(count)));
    page.blocks.push(Block::Tiles(counts.collect()));
    page.blocks.push(facts([
        ("Name", text(&first.name)),
        ("User", text(&first.user)),
        ("Submitted", moment(Some(first.submitted_s))),
    ]));
    why_it_waits(context, first.job, page);
    load::add_job(context, first.job, &first.user, page);
    let line = |task: &Task| {
        row![
            link(task.job, &task.tasks),
            state(task),
            task.started_s.map(|_| duration(task.elapsed_s)).unwrap_or_default(),
            cpu_efficiency(task).unwrap_or_default(),
            peak_memory(task).unwrap_or_default(),
            &task.ending
        ]
    };
    page.heading("Tasks");
    let head = &["Job", "State", "Run time", "CPU efficiency", "Peak memory", "How it ended"];
    page.table(head, report.tasks.iter().map(line), "There are no tasks.");
    let note = format!(
        "The table has at most {ROWS_MAX} rows, with the failed tasks first. The counts cover the last \
         {SEARCHED_LINES_MAX} lines of the accounting. The command sacct -j {} shows all tasks.",
        first.job
    );
    page.blocks.push(Block::Note(note.into()));
}

pub(in crate::web) fn page(context: &Context, name: JobName, seen: &Seen<JobReport>) -> Page {
    let mut page = Page::new("Jobs", format!("Job {name}"));
    note_problem("The job cannot be read", seen, &mut page);
    let Some(report) = seen.any() else { return page };
    match &report.tasks[..] {
        [] => {
            return Page::missing(&format!(
                "There is no such job in the queue, or in the last {SEARCHED_LINES_MAX} lines of the accounting. \
                 The commands sacct and qacct also find older jobs."
            ));
        }
        [task] if task.count == 1 => single(context, task, &mut page),
        [first, ..] => array(context, first, report, &mut page),
    }
    if let Some(files) = report.files.filter(|files| files.count > 0) {
        page.heading("Files that it has created");
        page.blocks
            .push(facts([("Files", Some(files.count.into())), ("Size", Some(bytes(files.bytes).into()))]));
    }
    earlier_runs(report, &mut page);
    page
}
