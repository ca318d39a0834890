//! Pools, bricks, chains, snapshots and namespace servers.

use super::{Context, Topic, UNKNOWN, charts};
use crate::format::{bytes, counted};
use crate::storage::{Brick, Chain, Data, Health, Pool, Snapshots};
use crate::web::page::{Block, Page, Text, row};

const CHAINS_MAX: usize = 200;

fn judged(text: impl Into<Text>, is_well: bool) -> Text {
    Text::styled(text, if is_well { "good" } else { "bad" })
}

pub(super) fn brick_table<'a>(
    context: &Context,
    bricks: impl IntoIterator<Item = &'a Brick>,
    page: &mut Page,
) {
    let line = |brick: &Brick| {
        let used = brick.total_bytes.saturating_sub(brick.free_bytes);
        let [used, free] =
            [Text::with_meter(bytes(used), used, brick.total_bytes), bytes(brick.free_bytes).into()]
                .map(|text| if brick.total_bytes == 0 { Text::default() } else { text });
        let resync = brick
            .resync
            .map(|(done, all)| Text::with_meter(format!("{} of {}", bytes(done), bytes(all)), done, all));
        row![
            brick.id,
            context.host(&brick.host),
            judged(brick.state, !brick.is_down),
            used,
            free,
            brick.corrupt_blocks,
            resync.unwrap_or_default(),
            &brick.note
        ]
    };
    page.table(
        &["Brick", "Host", "State", "Used", "Free", "Corrupt", "Resync", "Note"],
        bricks.into_iter().map(line),
        "There are no bricks.",
    );
}

fn pools(data: &Data, page: &mut Page) {
    let line = |pool: &Pool| {
        let used = pool.total_bytes.saturating_sub(pool.free_bytes);
        let survives = pool.survives.map_or("data is unavailable".to_owned(), |more| {
            format!("{}, or {}", counted(more.disks, "disk"), counted(more.hosts, "machine"))
        });
        row![
            &pool.name,
            &pool.redundancy,
            &pool.disks,
            Text::with_meter(bytes(used), used, pool.total_bytes),
            bytes(pool.free_bytes),
            judged(survives, !pool.is_degraded)
        ]
    };
    page.heading("Pools");
    page.table(
        &["Pool", "Redundancy", "Disks", "Used", "Free", "Survives the loss of"],
        data.pools.iter().map(line),
        "There are no pools.",
    );
    if data.has_pools() {
        let jobs = &data.jobs;
        page.blocks.push(Block::Tiles(vec![
            ("Conversions", jobs.conversions.into()),
            ("Rebuilds", jobs.rebuilds.into()),
        ]));
        let problems = jobs.problems.iter().map(|problem| judged(problem.message.as_str(), false));
        page.blocks.extend(problems.map(Block::Note));
    }
}

fn bricks_and_chains(context: &Context, data: &Data, page: &mut Page) {
    let (up, whole) = (
        data.bricks.iter().filter(|brick| !brick.is_down).count(),
        data.chains.len() - data.chains_below(Health::Whole),
    );
    page.blocks.push(Block::Tiles(vec![
        ("Bricks up", judged(format!("{up} of {}", data.bricks.len()), up == data.bricks.len())),
        ("Chains complete", judged(format!("{whole} of {}", data.chains.len()), whole == data.chains.len())),
        ("Replicas", data.replicas.into()),
        ("Files", data.inodes.into()),
        ("Mounts", data.mounts.into()),
    ]));
    page.blocks.push(Block::Note(data.summary.as_str().into()));
    pools(data, page);
    page.heading("Bricks");
    brick_table(context, &data.bricks, page);
    page.heading("Chains");
    let mut chains = Vec::from_iter(&data.chains);
    chains.sort_by_key(|chain| chain.health);
    let cell = |chain: &&Chain| {
        let class = match chain.health {
            Health::Unavailable => "down",
            Health::Degraded => "heat3",
            Health::Whole => "heat0",
        };
        let replicas = chain.replicas.iter().map(|(brick, state)| format!("{brick} {state}"));
        (Text::styled(format!("chain {}", chain.id), class), Vec::from_iter(replicas).join(", "))
    };
    page.blocks.push(Block::Map(chains.iter().take(CHAINS_MAX).map(cell).collect()));
    let shown = format!(
        "Each chain lists its bricks, each with its state. The {} chains in the worst condition are shown.",
        chains.len().min(CHAINS_MAX)
    );
    page.blocks.push(Block::Note(if chains.len() > CHAINS_MAX {
        shown.into()
    } else {
        "Each chain lists its bricks, each with its state.".into()
    }));
}

fn snapshots(all: &Snapshots, page: &mut Page) {
    if all.volumes == 0 && all.problems.is_empty() {
        return;
    }
    page.heading("Snapshots");
    page.blocks.push(Block::Tiles(vec![
        ("Volumes", Text::link(all.volumes, "/volumes")),
        ("Snapshots", all.snapshots.into()),
        ("Being freed", all.deleting.into()),
        ("Merges pending", all.merges.into()),
    ]));
    let problems = all.problems.iter().map(|problem| row![judged(problem.message.as_str(), false)]);
    page.table(&["Problem"], problems, "No schedule and no mirror is late.");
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
        Some(storage) => {
            if let Some(data) = &storage.data {
                bricks_and_chains(context, data, &mut page);
                snapshots(&data.snapshots, &mut page);
            }
            page.heading("Namespace servers");
            let log = |log: Option<u64>| log.map(Text::from).unwrap_or_default();
            let servers = storage
                .servers
                .iter()
                .map(|server| row![&server.address, judged(server.state, server.is_well), log(server.log)]);
            page.table(&["Address", "State", "Last log entry"], servers, "No server has answered.");
        }
    }
    page.heading("History");
    page.blocks.push(Block::Charts("cluster".into(), charts(&[Topic::Space])));
    page
}
