//! Bricks, chains, snapshots and namespace servers.

use super::{Context, Topic, UNKNOWN, charts};
use crate::format::bytes;
use crate::storage::{Brick, Chain, Data, Snapshots};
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

fn bricks_and_chains(context: &Context, data: &Data, page: &mut Page) {
    let (up, whole) = (
        data.bricks.iter().filter(|brick| !brick.is_down).count(),
        data.chains.len() - data.chains_below(data.replicas),
    );
    page.blocks.push(Block::Tiles(vec![
        ("Bricks up", judged(format!("{up} of {}", data.bricks.len()), up == data.bricks.len())),
        ("Chains complete", judged(format!("{whole} of {}", data.chains.len()), whole == data.chains.len())),
        ("Replicas", data.replicas.into()),
        ("Files", data.inodes.into()),
        ("Mounts", data.mounts.into()),
    ]));
    page.blocks.push(Block::Note(data.summary.as_str().into()));
    page.heading("Bricks");
    brick_table(context, &data.bricks, page);
    page.heading("Chains");
    let mut chains = Vec::from_iter(&data.chains);
    chains.sort_by_key(|chain| chain.serving.min(data.replicas));
    let cell = |chain: &&Chain| {
        let class = match chain.serving {
            0 => "down",
            serving if serving < data.replicas => "heat3",
            _ => "heat0",
        };
        let replica = |(brick, state): &(u32, &str)| {
            if *state == "serving" { brick.to_string() } else { format!("{brick} {state}") }
        };
        (
            Text::styled(format!("chain {}", chain.id), class),
            Vec::from_iter(chain.replicas.iter().map(replica)).join(", "),
        )
    };
    page.blocks.push(Block::Map(chains.iter().take(CHAINS_MAX).map(cell).collect()));
    let shown = format!(
        "Each chain lists its bricks. The {} chains with the fewest serving replicas are shown.",
        chains.len().min(CHAINS_MAX)
    );
    page.blocks.push(Block::Note(if chains.len() > CHAINS_MAX {
        shown.into()
    } else {
        "Each chain lists its bricks.".into()
    }));
}

fn snapshots(all: &Snapshots, page: &mut Page) {
    if all.volumes == 0 && all.problems.is_empty() {
        return;
    }
    page.heading("Snapshots");
    page.blocks.push(Block::Tiles(vec![
        ("Volumes", all.volumes.into()),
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
