//! The pages of a queue, of all hosts, and of one host.

use std::collections::BTreeSet;

use monitor::catalog::{HOST_METRICS, builtin, units_of};
use monitor::overview::{Host, Overview};
use monitor::summary::Counts;
use queue::sample::Gpu;
use queue::view::HostState;

use super::{Context, Topic, UNKNOWN, charts, jobs, machines, queue_link, storage};
use crate::format::{metric_in_words, quantity};
use crate::web::page::{Block, Chart, Page, Text, row, url};

/// The custom metrics that can be chosen for the colours.
const CHOICES_MAX: usize = 50;
const HEAT: [&str; 5] = ["heat0", "heat1", "heat2", "heat3", "heat4"];
const GROUP_TOPICS: [Topic; 8] = [
    Topic::Jobs,
    Topic::Slots,
    Topic::Load,
    Topic::Cpu,
    Topic::Memory,
    Topic::Network,
    Topic::Disk,
    Topic::Temperature,
];
const GPU_TOPICS: [Topic; 4] = [Topic::Gpu, Topic::GpuMemory, Topic::GpuTemperature, Topic::GpuPower];

/// Also true for a custom metric that has the name of a GPU's.
fn has_gpu_metrics(host: &Host) -> bool {
    host.metrics.keys().any(|name| name.starts_with("gpu") && builtin(name).is_some())
}

fn gpu_table(gpus: &[Gpu], page: &mut Page) {
    let figure =
        |value: Option<f64>, units: &str| value.map(|value| quantity(value, units)).unwrap_or_default();
    let meter = |part: Option<f64>, all: Option<f64>, units: &str| match part.zip(all) {
        Some((used, all)) => Text::with_meter(quantity(used, units), used as u64, all as u64),
        None => figure(part, units).into(),
    };
    let line = |gpu: &Gpu| {
        row![
            gpu.index,
            &gpu.name,
            meter(gpu.used, Some(100.0), "%"),
            meter(gpu.memory_used, gpu.memory_total, "B"),
            figure(gpu.memory_total, "B"),
            figure(gpu.temperature, "°C"),
            figure(gpu.power, "W")
        ]
    };
    page.heading("GPUs");
    let head = &["GPU", "Model", "Used", "Memory used", "Memory", "Temperature", "Power"];
    page.table(head, gpus.iter().map(line), "No GPU answers.");
}

fn state_of(host: &Host) -> Text {
    match host.state {
        HostState::Up => Text::styled("up", "good"),
        HostState::Down => Text::styled("down", "bad"),
        HostState::Stopped => "stopped".into(),
        HostState::Absent => "no agent".into(),
    }
}

/// The hosts, coloured by the chosen metric.
fn map(context: &Context, overview: &Overview, (names, path): (&BTreeSet<String>, &str), page: &mut Page) {
    let hosts: Vec<(&String, &Host)> =
        names.iter().filter_map(|name| overview.hosts.get_key_value(name)).collect();
    let metric = if context.params.metric.is_empty() { "load" } else { &context.params.metric };
    let custom: BTreeSet<&str> = hosts
        .iter()
        .flat_map(|(_, host)| host.metrics.keys())
        .map(String::as_str)
        .filter(|name| builtin(name).is_none())
        .collect();
    let choice = |name: &str| {
        Text::link(
            Text::styled(metric_in_words(name), if name == metric { "chosen" } else { "" }),
            url(path, &[("metric", name)]),
        )
    };
    let value = |host: &Host, name: &str| {
        host.metrics.get(name).filter(|_| host.state == HostState::Up).map(|reading| reading.value)
    };
    let largest = hosts.iter().filter_map(|(_, host)| value(host, metric)).fold(0.0, f64::max);
    // The full scale is another metric of the host, or a fixed value.
    let (own_scale, scale, of) = match (metric, builtin(metric).map(|metric| metric.units)) {
        ("load", _) => ("cores", 1.0, "the host's cores"),
        ("memory_used", _) => ("memory_total", largest, "the host's memory"),
        (_, Some("%")) => ("", 100.0, "100 %"),
        (_, Some("°C")) => ("", 100.0, "100 °C"),
        _ => ("", largest, "the largest value"),
    };
    let cell = |(name, host): &(&String, &Host)| {
        let (class, text) = match (host.state, host.metrics.get(metric)) {
            (HostState::Up, Some(reading)) => {
                let quarters = (4.0 * reading.value / value(host, own_scale).unwrap_or(scale)) as usize;
                (HEAT[quarters.min(HEAT.len() - 1)], quantity(reading.value, units_of(metric, reading)))
            }
            (HostState::Up, None) => ("", "no value".to_owned()),
            (state, _) => (if state == HostState::Down { "down" } else { "" }, state_of(host).text),
        };
        (Text::styled(context.host(name), class), text)
    };
    let has_gpus = hosts.iter().any(|(_, host)| has_gpu_metrics(host));
    page.heading(format!("Hosts by {}", metric_in_words(metric)));
    page.blocks.push(Block::Choices(
        HOST_METRICS
            .iter()
            .map(|metric| metric.name)
            .filter(|name| has_gpus || !name.starts_with("gpu"))
            .chain(custom.into_iter().take(CHOICES_MAX))
            .map(choice)
            .collect(),
    ));
    page.blocks.push(Block::Map(hosts.iter().map(cell).collect()));
    let steps = ["below 1/4", "1/4", "1/2", "3/4", "all"]
        .into_iter()
        .zip(HEAT)
        .map(|(step, class)| Text::styled(step, class));
    page.blocks.push(Block::Choices(steps.chain([format!("of {of}").into()]).collect()));
}

fn group(context: &Context, overview: &Overview, counts: &Counts, queue: &str, mut page: Page) -> Page {
    let (source, path) = if queue.is_empty() {
        ("cluster".into(), "/hosts".into())
    } else {
        (format!("queue:{queue}"), format!("/queues/{queue}"))
    };
    let jobs = |state| url("/jobs", &[("queue", queue), ("state", state)]);
    let mut tiles = vec![
        ("Hosts", counts.hosts.len().into()),
        ("Slots used", format!("{} of {}", counts.slots_used, counts.slots).into()),
        ("Jobs running", Text::link(counts.running, jobs("running"))),
        ("Jobs waiting", Text::link(counts.waiting, jobs("waiting"))),
    ];
    tiles.extend((counts.subordinate > 0).then(|| ("In subordinate queues", counts.subordinate.into())));
    page.blocks.push(Block::Tiles(tiles));
    map(context, overview, (&counts.hosts, &path), &mut page);
    page.heading("History");
    let has_gpus = counts.hosts.iter().filter_map(|name| overview.hosts.get(name)).any(has_gpu_metrics);
    let topics = [&GROUP_TOPICS[..], if has_gpus { &GPU_TOPICS[..] } else { &[] }].concat();
    page.blocks.push(Block::Charts(source, charts(&topics)));
    page
}

pub(in crate::web) fn all(context: &Context) -> Page {
    let page = Page::new("Hosts", "Hosts");
    let Some(overview) = context.seen.scheduler.any() else { return page.with_note(UNKNOWN) };
    let mut page = group(context, overview, &overview.cluster, "", page);
    page.heading("Queues");
    page.blocks.push(Block::Choices(overview.queues.keys().map(|name| queue_link(name)).collect()));
    page
}

pub(in crate::web) fn queue(context: &Context, name: &str) -> Page {
    let page = Page::new("Hosts", format!("Queue {name}"));
    let Some(overview) = context.seen.scheduler.any() else { return page.with_note(UNKNOWN) };
    let Some(counts) = overview.queues.get(name) else { return Page::missing("There is no such queue.") };
    group(context, overview, counts, name, page)
}

pub(in crate::web) fn one(context: &Context, name: &str) -> Page {
    let mut page = Page::new("Hosts", format!("Host {name}"));
    let Some(overview) = context.seen.scheduler.any() else { return page.with_note(UNKNOWN) };
    let Some(host) = overview.hosts.get(name) else { return Page::missing("There is no such host.") };
    let figures = [
        ("Cores", "cores"),
        ("Load", "load"),
        ("Memory used", "memory_used"),
        ("Memory", "memory_total"),
        ("Temperature", "temperature"),
        ("GPUs", "gpus"),
    ];
    let tile = |(label, metric)| {
        host.metrics
            .get(metric)
            .map(|reading| (label, quantity(reading.value, units_of(metric, reading)).into()))
    };
    let fullest = host.metrics.get("disk_used").zip(host.details.fullest.as_ref());
    let fullest = fullest
        .map(|(used, path)| ("Fullest local disk", format!("{}, {path}", quantity(used.value, "%")).into()));
    let tiles = figures.into_iter().filter_map(tile).chain(fullest).filter(|_| host.state == HostState::Up);
    page.blocks.push(Block::Tiles([("State", state_of(host))].into_iter().chain(tiles).collect()));
    let mut all = charts(&[
        Topic::Load,
        Topic::Cpu,
        Topic::Memory,
        Topic::Network,
        Topic::Disk,
        Topic::DiskUsed,
        Topic::Temperature,
    ]);
    if has_gpu_metrics(host) {
        all.extend(charts(&GPU_TOPICS));
    }
    all.extend(
        host.metrics
            .keys()
            .filter(|metric| builtin(metric).is_none())
            .map(|metric| Chart::new(metric, &[(metric, "value")])),
    );
    page.blocks.push(Block::Charts(format!("host:{name}"), all));
    if host.state == HostState::Up && host.metrics.contains_key("gpus_lost") {
        gpu_table(&host.details.gpus, &mut page);
    }
    page.heading("Queues");
    let instances = host.instances.iter().map(|instance| {
        let slots = Text::with_meter(
            format!("{} of {}", instance.used, instance.slots),
            instance.used.into(),
            instance.slots.into(),
        );
        row![queue_link(&instance.queue), slots, instance.causes.join("; ")]
    });
    page.table(&["Queue", "Slots used", "Takes no jobs because"], instances, "The host is in no queue.");
    page.heading(Text::link("Jobs", url("/jobs", &[("host", name)])));
    let own = overview.jobs.iter().filter(|job| job.places.iter().any(|(_, host)| host == name));
    jobs::table(context, overview, own.take(jobs::HOST_ROWS_MAX), &mut page);
    page.heading("VMs");
    machines::vm_table(context, |vm| vm.host.as_deref() == Some(name), &mut page);
    let bricks = Vec::from_iter(
        super::bricks(&context.seen).filter(|brick| files::names::same_host(&brick.host, name)),
    );
    if let Some(status) = context.seen.storage.any().filter(|_| !bricks.is_empty()) {
        page.heading(Text::link("Bricks", "/storage"));
        storage::brick_table(context, status, bricks, &mut page);
    }
    page
}
