//! Pools, bricks, chains, snapshots and namespace servers.

use health::bricks::{self, is_down, is_unreachable, report_of, state_name};
use health::notes::brick_note;
use health::protection::{Health, Protection, in_words};
use health::servers;
use wire::map::{BrickInfo, Chain, Pool};
use wire::meta::{ClusterStatus, ServerInfo};

use super::{Context, Topic, UNKNOWN, charts};
use crate::format::bytes;
use crate::web::page::{Block, Page, Text, row};

const CHAINS_MAX: usize = 200;

fn judged(text: impl Into<Text>, is_well: bool) -> Text {
    Text::styled(text, if is_well { "good" } else { "bad" })
}

/// The cells for the used and the free bytes. They are empty while the size is unknown.
fn space(free: u64, total: u64) -> [Text; 2] {
    let used = total.saturating_sub(free);
    [Text::with_meter(bytes(used), used, total), bytes(free).into()]
        .map(|text| if total == 0 { Text::default() } else { text })
}

pub(super) fn brick_table<'a>(
    context: &Context,
    status: &ClusterStatus,
    all: impl IntoIterator<Item = &'a BrickInfo>,
    page: &mut Page,
) {
    let line = |brick: &BrickInfo| {
        let report = report_of(status, brick.id);
        let [used, free] = space(report.free_bytes, report.total_bytes);
        let resync = bricks::sync_of(status, brick).map(|sync| {
            Text::with_meter(format!("{} of {}", bytes(sync.done), bytes(sync.total)), sync.done, sync.total)
        });
        let state = if is_unreachable(status, brick) {
            "unreachable".to_owned()
        } else {
            bricks::state_of(status, brick).to_string()
        };
        row![
            brick.id,
            context.host(&brick.host),
            bricks::device_of(status, brick.id).unwrap_or_default(),
            judged(state, !is_down(status, brick)),
            used,
            free,
            report.corrupt_blocks,
            resync.unwrap_or_default(),
            brick_note(status, brick)
        ]
    };
    page.table(
        &["Brick", "Host", "Device", "State", "Used", "Free", "Corrupt", "Resync", "Note"],
        all.into_iter().map(line),
        "There are no bricks.",
    );
}

fn pools(status: &ClusterStatus, protection: &Protection, page: &mut Page) {
    let line = |pool: Pool<'_>| {
        let own = status.pools.iter().find(|space| space.pool == pool.id);
        let [used, free] = own.map(|own| space(own.free_bytes, own.total_bytes)).unwrap_or_default();
        let survives =
            protection.survives.get(&pool.id).map_or("data is unavailable".to_owned(), ToString::to_string);
        let survives = judged(survives, protection.of_pool(pool.id) == Health::Whole);
        row![pool.name, in_words(pool.redundancy), pool.disks.unwrap_or("any"), used, free, survives]
    };
    page.heading("Pools");
    page.table(
        &["Pool", "Redundancy", "Disks", "Used", "Free", "Its data survives the loss of"],
        status.map.all_pools().map(line),
        "There are no pools.",
    );
    if status.map.has_pools() {
        let jobs = &status.jobs;
        page.blocks.push(Block::Tiles(vec![
            ("Conversions", (jobs.conversions_waiting + jobs.conversions_running).into()),
            ("Rebuilds", jobs.rebuilds.len().into()),
        ]));
    }
}

fn chains(status: &ClusterStatus, protection: &Protection, page: &mut Page) {
    let health = |chain: &Chain| protection.chains.get(&chain.id).copied().unwrap_or_default();
    let mut chains = Vec::from_iter(status.map.chains.values());
    chains.sort_by_key(|chain| health(chain));
    let cell = |chain: &&Chain| {
        let class = match health(chain) {
            Health::Unavailable => "down",
            Health::Degraded => "heat3",
            Health::Whole => "heat0",
        };
        let replicas = chain
            .members
            .iter()
            .map(|replica| format!("brick {} {}", replica.brick, state_name(replica.state)));
        (Text::styled(format!("chain {}", chain.id), class), Vec::from_iter(replicas).join(", "))
    };
    page.heading("Chains");
    page.blocks.push(Block::Map(chains.iter().take(CHAINS_MAX).map(cell).collect()));
    if chains.len() > CHAINS_MAX {
        page.blocks
            .push(Block::Note(format!("The {CHAINS_MAX} chains in the worst condition are shown.").into()));
    }
}

fn snapshots(status: &ClusterStatus, page: &mut Page) {
    let all = &status.snapshots;
    if all.volumes + all.deleting + all.merges > 0 {
        page.heading("Snapshots");
        page.blocks.push(Block::Tiles(vec![
            ("Volumes", Text::link(all.volumes, "/volumes")),
            ("Snapshots", all.snapshots.into()),
            ("Being freed", all.deleting.into()),
            ("Merges pending", all.merges.into()),
        ]));
    }
}

fn namespace_servers(context: &Context, status: &ClusterStatus, page: &mut Page) {
    let line = |server: &ServerInfo| {
        let problem = match context.seen.storage.problem {
            Some(_) if context.seen.silent_servers.contains(&server.endpoint) => {
                Some("does not answer".to_owned())
            }
            Some(_) => Some("has no leader".to_owned()),
            None => servers::problem(&status.servers, server),
        };
        let role = match server {
            ServerInfo { leads: true, .. } => "leader",
            ServerInfo { votes: true, .. } => "follower",
            _ => "joining",
        };
        let state = judged(problem.as_deref().unwrap_or(role), problem.is_none());
        row![server.endpoint, state, server.last_log_index.map(Text::from).unwrap_or_default()]
    };
    page.heading("Namespace servers");
    page.table(
        &["Address", "State", "Last log entry"],
        status.servers.iter().map(line),
        "brickyard up runs the only one.",
    );
}

fn overview(context: &Context, status: &ClusterStatus, protection: &Protection, page: &mut Page) {
    let map = &status.map;
    let up = map.bricks.values().filter(|brick| !is_down(status, brick)).count();
    let whole = map.chains.len() - protection.count_below(Health::Whole);
    page.blocks.push(Block::Tiles(vec![
        ("Bricks up", judged(format!("{up} of {}", map.bricks.len()), up == map.bricks.len())),
        ("Chains complete", judged(format!("{whole} of {}", map.chains.len()), whole == map.chains.len())),
        ("Replicas", map.replicas.into()),
        ("Files", status.inodes.into()),
        ("Mounts", status.sessions.len().into()),
    ]));
    if context.seen.storage.problem.is_none() {
        page.blocks.push(Block::Note(Text::link(context.verdict.summary(), "/")));
    }
}

pub(in crate::web) fn page(context: &Context) -> Page {
    let mut page = Page::new("Storage", "Storage");
    match context.seen.storage.any() {
        None if context.watches_storage => page = page.with_note(UNKNOWN),
        None => {
            page = page.with_note(
                "Start the dashboard with --cred FILE to see bricks, chains and namespace servers.",
            )
        }
        Some(status) => {
            let protection = Protection::of(status);
            overview(context, status, &protection, &mut page);
            pools(status, &protection, &mut page);
            page.heading("Bricks");
            brick_table(context, status, status.map.bricks.values(), &mut page);
            chains(status, &protection, &mut page);
            snapshots(status, &mut page);
            namespace_servers(context, status, &mut page);
        }
    }
    page.heading("History");
    page.blocks.push(Block::Charts("cluster".into(), charts(&[Topic::Space])));
    page
}
