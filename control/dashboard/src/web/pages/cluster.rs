//! The first page.

use std::collections::BTreeSet;

use queue::view::HostState;

use super::{Context, Topic, brick_hosts, charts, disk_servers, master_hosts, masters};
use crate::format::{bytes, counted};
use crate::web::page::{Block, Page, Text};

/// The hosts that are named above a row of charts.
const NAMES_MAX: usize = 20;
const ALERTS_MAX: usize = 5;
const QUEUE_TOPICS: [Topic; 4] = [Topic::Jobs, Topic::Load, Topic::Memory, Topic::Network];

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
    let data = seen.storage.any().and_then(|storage| storage.data.as_ref());
    if let Some(bricks) = data.map(|data| &data.bricks) {
        let up = bricks.iter().filter(|brick| !brick.is_down).count();
        tiles.push((
            "Bricks up",
            Text::link(
                Text::styled(format!("{up} of {}", bricks.len()), state(up == bricks.len())),
                "/storage",
            ),
        ));
    }
    let free = seen.mount.any().map(|space| space.free).or(data.map(|data| data.space().0));
    tiles.extend(free.map(|free| ("Free space", Text::link(bytes(free), "/storage"))));
    tiles
}

pub(in crate::web) fn page(context: &Context) -> Page {
    let (seen, mut page) = (&context.seen, Page::new("Cluster", "Cluster"));
    page.blocks.push(Block::Tiles(tiles(context)));
    let alerts = super::alerts::gravest_first(context).into_iter().take(ALERTS_MAX);
    page.blocks.extend(alerts.map(|alert| {
        Block::Note(Text::link(
            Text::styled(&alert.finding.message, alert.finding.severity.name()),
            "/alerts",
        ))
    }));
    page.heading(Text::link("All hosts", "/hosts"));
    page.blocks
        .push(Block::Charts("cluster".into(), charts(&[Topic::Jobs, Topic::Load, Topic::Cpu, Topic::Space])));
    for (name, counts) in seen.scheduler.any().into_iter().flat_map(|overview| &overview.queues) {
        page.heading(Text::link(format!("Queue {name}"), format!("/queues/{name}")));
        let hosts = counted(counts.hosts.len(), "host");
        page = page.with_note(format!(
            "{hosts}, {} of {} slots used, {} running, {} waiting",
            counts.slots_used, counts.slots, counts.running, counts.waiting
        ));
        page.blocks.push(Block::Charts(format!("queue:{name}"), charts(&QUEUE_TOPICS)));
    }
    let active =
        seen.masters.any().and_then(|masters| masters.active.as_ref()).map(|active| &active.process.host);
    let rows = [
        (
            "Masters",
            "masters",
            BTreeSet::from_iter(master_hosts(seen)),
            masters(seen),
            [Topic::Load, Topic::Cpu, Topic::Memory, Topic::Network],
        ),
        (
            "Disk servers",
            "disk-servers",
            brick_hosts(seen).collect(),
            disk_servers(seen),
            [Topic::Load, Topic::Disk, Topic::Memory, Topic::Network],
        ),
    ];
    for (title, source, hosts, recorded, topics) in
        rows.into_iter().filter(|(_, _, hosts, ..)| !hosts.is_empty())
    {
        page.heading(title);
        let name = |host: &&String| match context.host(host) {
            link if source == "masters" && active == Some(host) => {
                Text { text: format!("{host} (active)"), ..link }
            }
            link => link,
        };
        page.blocks.push(Block::Choices(hosts.iter().take(NAMES_MAX).map(name).collect()));
        if recorded.len() < hosts.len() {
            page = page.with_note(format!(
                "The charts need an agent on each host. {} of {} have one.",
                recorded.len(),
                hosts.len()
            ));
        }
        page.blocks.extend((!recorded.is_empty()).then(|| Block::Charts(source.into(), charts(&topics))));
    }
    page
}
