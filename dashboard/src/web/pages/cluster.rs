//! The first page.

use monitor::summary::Counts;
use queue::view::HostState;

use super::{Context, Topic, charts, disk_servers, load, problems, queue_link};
use crate::format::bytes;
use crate::web::page::{Block, Page, Text, row};

const QUEUES_MAX: usize = 6;
const MASTERS_MAX: usize = 10;

fn tiles(context: &Context) -> Vec<(&'static str, Text)> {
    let (seen, mut tiles) = (&context.seen, Vec::new());
    let state = |is_well: bool| if is_well { "" } else { "bad" };
    if let Some(overview) = seen.scheduler.any() {
        let (counts, up) =
            (&overview.cluster, overview.hosts.values().filter(|host| host.state == HostState::Up).count());
        let hosts = Text::styled(
            format!("{up} of {}", overview.hosts.len()),
            state(overview.hosts.values().all(|host| host.state != HostState::Down)),
        );
        tiles.extend([
            ("Hosts up", Text::link(hosts, "/hosts")),
            ("Jobs running", Text::link(counts.running, "/jobs?state=running")),
            ("Jobs waiting", Text::link(counts.waiting, "/jobs?state=waiting")),
            ("Slots used", Text::link(format!("{} of {}", counts.slots_used, counts.slots), "/usage")),
        ]);
    }
    if let Some(vms) = seen.vms.any().filter(|vms| !vms.is_empty()) {
        let count = |wanted: &[vm::Condition]| vms.iter().filter(|vm| wanted.contains(&vm.state)).count();
        let (running, failed) =
            (count(&[vm::Condition::Running, vm::Condition::Migrating]), count(&[vm::Condition::Failed]));
        tiles.push(("VMs running", Text::link(format!("{running} of {}", vms.len()), "/vms")));
        tiles.extend(
            (failed > 0).then(|| ("VMs failed", Text::link(Text::styled(failed, state(false)), "/vms"))),
        );
    }
    if let Some(status) = seen.storage.any() {
        let bricks = &status.map.bricks;
        let up = bricks.values().filter(|brick| !health::bricks::is_down(status, brick)).count();
        tiles.push((
            "Bricks up",
            Text::link(
                Text::styled(format!("{up} of {}", bricks.len()), state(up == bricks.len())),
                "/storage",
            ),
        ));
    }
    // A new leader knows no sizes until the bricks report.
    let spaces = [
        seen.mount.any().map(|space| (space.free, space.total)),
        seen.storage.any().map(health::bricks::space),
    ];
    let known = spaces.into_iter().flatten().find(|(_, total)| *total > 0);
    tiles.extend(known.map(|(free, _)| ("Free space", Text::link(bytes(free), "/storage"))));
    tiles
}

/// The queues, and the hosts of the masters.
fn scheduler(context: &Context, page: &mut Page) {
    let Some(overview) = context.seen.scheduler.any() else { return };
    let line = |(name, counts): (&String, &Counts)| {
        let slots = format!("{} of {}", counts.slots_used, counts.slots);
        let slots = Text::with_meter(slots, counts.slots_used, counts.slots);
        row![queue_link(name), counts.hosts.len(), slots, counts.running, counts.waiting]
    };
    let mut queues = Vec::from_iter(&overview.queues);
    queues.sort_by_key(|(_, counts)| std::cmp::Reverse(counts.slots_used));
    let title = if queues.len() > QUEUES_MAX { "Busiest queues" } else { "Queues" };
    page.heading(Text::link(title, "/hosts"));
    page.table(
        &["Queue", "Hosts", "Slots used", "Jobs running", "Jobs waiting"],
        queues.into_iter().take(QUEUES_MAX).map(line),
        "There are no queues.",
    );
    let Some(masters) = context.seen.masters.any() else { return };
    let master = |host: &str, role: &str| Text { text: format!("{host} ({role})"), ..context.host(host) };
    let active = masters.active.iter().map(|active| master(&active.process.host, "active"));
    let standbys = masters.standbys.iter().map(|standby| master(&standby.host, "standby"));
    let all = Vec::from_iter(active.chain(standbys).take(MASTERS_MAX));
    if !all.is_empty() {
        page.heading("Masters");
        page.blocks.push(Block::Choices(all));
    }
}

pub(in crate::web) fn page(context: &Context) -> Page {
    let mut page = Page::new("Cluster", "Cluster");
    page.blocks = problems::blocks(context);
    load::add(context, &mut page);
    page.heading(Text::link("All hosts", "/hosts"));
    page.blocks.push(Block::Tiles(tiles(context)));
    let topics = [Topic::Jobs, Topic::Load, Topic::Cpu, Topic::Space];
    page.blocks.push(Block::Charts("cluster".into(), charts(&topics)));
    scheduler(context, &mut page);
    if !disk_servers(&context.seen).is_empty() {
        page.heading(Text::link("Disk servers that have an agent", "/storage"));
        page.blocks.push(Block::Charts("disk-servers".into(), charts(&[Topic::Disk, Topic::Network])));
    }
    page
}
