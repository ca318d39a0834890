//! The filesystem's throughput and latency, and its largest consumers.

use files::words::counted;
use wire::io_limit::{IoLimit, IoTarget};

use super::{Context, UNKNOWN};
use crate::format::quantity;
use crate::load::{Consumer, Rates, Workload};
use crate::web::page::{Block, Page, Text, row, url};

fn throughput(bytes: u64) -> Text {
    quantity(bytes as f64, "B/s").into()
}

fn latency(rates: &Rates) -> Text {
    match rates.latency_us {
        None => "no calls".into(),
        Some(micros @ ..1000) => format!("{micros} µs").into(),
        Some(micros) => quantity(micros as f64 / 1000.0, "ms").into(),
    }
}

/// A link if the scheduler knows the job or VM. A client can report any name.
fn name(context: &Context, workload: &Workload) -> Text {
    match workload {
        Workload::Job(id) => {
            let mut jobs = context.seen.scheduler.any().into_iter().flat_map(|overview| &overview.jobs);
            match jobs.find(|job| job.id == *id) {
                Some(job) => Text::link(format!("job {id} {}", job.name), format!("/jobs/{id}")),
                None => format!("job {id}").into(),
            }
        }
        Workload::Vm(name) => {
            let is_known = context.seen.vms.any().into_iter().flatten().any(|vm| vm.name == *name);
            Text { href: is_known.then(|| format!("/vms/{name}")), ..format!("VM {name}").into() }
        }
        Workload::Other => "outside jobs and VMs".into(),
    }
}

/// Adds the tiles and the table. Old rates are not shown.
pub(super) fn add(context: &Context, page: &mut Page) {
    page.heading(Text::link("Filesystem", "/storage"));
    let Some(load) = context.load.current() else {
        let note = match &context.load.problem {
            Some(why) => format!("The load cannot be read: {why}."),
            None if context.watches_storage => UNKNOWN.to_owned(),
            None => "Start the dashboard with --cred FILE to see the load.".to_owned(),
        };
        page.blocks.push(Block::Note(note.into()));
        return;
    };
    page.blocks.push(Block::Tiles(vec![
        ("Read", throughput(load.total.read_bytes)),
        ("Written", throughput(load.total.written_bytes)),
        ("Metadata operations", format!("{}/s", load.total.metadata_ops).into()),
        ("Flushes", format!("{}/s", load.total.flushes).into()),
        ("Mean latency", latency(&load.total)),
    ]));
    page.heading("Largest consumers");
    table(context, load.consumers.iter(), page);
}

fn limit_in_words(limit: &IoLimit, job: u64, user: &str) -> Option<String> {
    let whom = match limit.target {
        IoTarget::Job(limited) if limited == job => "this job",
        IoTarget::User(uid) if files::users::label(uid) == user => "this job's user",
        IoTarget::Job(_) | IoTarget::User(_) => return None,
    };
    let bytes = limit.bytes_per_second.map(|bytes| throughput(bytes).text);
    let operations = limit
        .operations_per_second
        .map(|count| format!("{} a second", counted(count, "operation", "operations")));
    let rates = Vec::from_iter(bytes.into_iter().chain(operations)).join(" and ");
    Some(format!("The administrator has limited the I/O of {whom} to {rates}."))
}

/// Adds the limits on a job's I/O, and its rates if it is among the largest consumers.
pub(super) fn add_job(context: &Context, job: u64, user: &str, page: &mut Page) {
    let limits = context.load.current().into_iter().flat_map(|load| &load.limits);
    let limits = limits.filter_map(|limit| limit_in_words(limit, job, user));
    page.blocks.extend(limits.map(|text| Block::Note(Text::styled(text, "warning"))));
    let consumers = context.load.current().into_iter().flat_map(|load| &load.consumers);
    let own = Vec::from_iter(consumers.filter(|consumer| consumer.workload == Workload::Job(job)));
    if !own.is_empty() {
        page.heading("Present load of the whole job");
        table(context, own.into_iter(), page);
    }
}

fn table<'a>(context: &Context, consumers: impl Iterator<Item = &'a Consumer>, page: &mut Page) {
    let line = |Consumer { workload, is_limited, user, host, share, rates }: &Consumer| {
        row![
            name(context, workload),
            Text::link(user, url("/jobs", &[("user", user.as_str())])),
            context.host(host),
            Text::with_meter(format!("{share} %"), *share, 100),
            throughput(rates.read_bytes),
            throughput(rates.written_bytes),
            format!("{}/s", rates.metadata_ops),
            format!("{}/s", rates.flushes),
            latency(rates),
            if *is_limited { "yes" } else { "no" }
        ]
    };
    page.table(
        &["Name", "User", "Host", "Share", "Read", "Written", "Metadata", "Flushes", "Latency", "Limited"],
        consumers.map(line),
        "No program uses the filesystem.",
    );
}
