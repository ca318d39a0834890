//! `brickyard brick drain`: moves all data off a brick, and says why a drain does not end.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use files::units;
use health::bricks::named;
use serde_json::json;
use tokio::time::Instant;
use wire::id::{BrickId, ChainId};
use wire::meta::{ClusterRequest, ClusterStatus, RepairObstacle};

use super::wait::{Left, WAIT_LIMIT, watch};
use super::{hosts, print_result, send};
use crate::connect::connection::{Admin, ClusterOptions};
use crate::term::progress::DrainProgress;
use crate::term::show::counted;

/// `--wait` fails when no brick has been able to take the remaining chains for this long.
const STUCK_LIMIT: Duration = Duration::from_secs(10);
/// `--wait` fails when the drain has stalled for this long and a target brick is full.
const STALL_LIMIT: Duration = Duration::from_secs(20);

/// Options of `brickyard brick drain`.
#[derive(Debug, Clone, Args)]
pub struct DrainOptions {
    /// The brick's number
    #[arg(value_name = "BRICK", allow_negative_numbers = true, required_unless_present = "host")]
    pub brick: Option<u32>,
    /// Drain all bricks of this host
    #[arg(long, value_name = "NAME", conflicts_with = "brick")]
    pub host: Option<String>,
    /// Cancel the drain
    #[arg(long)]
    pub undo: bool,
    /// Drain the brick even if its data then survives the loss of fewer hosts
    #[arg(long, conflicts_with = "undo")]
    pub force: bool,
    /// Show the progress until the brick is empty; fail if no other brick can take the remaining chains
    #[arg(long, conflicts_with = "undo")]
    pub wait: bool,
    #[command(flatten)]
    pub(super) cluster: ClusterOptions,
}

pub(super) async fn drain(options: &DrainOptions) -> Result<ExitCode> {
    let admin = Admin::of(&options.cluster)?;
    let Some(brick) = options.brick.map(BrickId) else {
        return hosts::drain(&admin, options.host.as_deref().unwrap_or_default(), options).await;
    };
    send(
        &admin,
        brick,
        ClusterRequest::DrainBrick { brick, drain: !options.undo, force: options.force.into() },
    )
    .await?;
    if options.undo {
        return print_result(
            &options.cluster,
            json!({ "draining": false }),
            &format!("the drain of brick {brick} is cancelled"),
        );
    }
    if options.wait {
        let mut drain = DrainProgress::default();
        let mut stuck_since = None;
        watch(&admin, &options.cluster, |status| drain_left(status, brick, &mut drain, &mut stuck_since))
            .await?;
        let is_down = !admin.status().await?.map.is_alive(brick);
        let text = match is_down {
            false => format!("brick {brick} is empty: `brickyard brick remove {brick}` removes it"),
            true => format!(
                "brick {brick} is in no chain any more, and down: if `brickyard check --data-too` finds unreadable \
                 blocks, start it once more, so that it hands over its copies; otherwise `brickyard brick remove \
                 {brick}` removes it"
            ),
        };
        return print_result(&options.cluster, json!({ "empty": true, "down": is_down }), &text);
    }
    let left = admin.map().await?.chains_of(brick).count();
    let text = format!(
        "brick {brick} is draining: {} to move; `brickyard status` shows the progress",
        counted(left, "chain", "chains")
    );
    print_result(&options.cluster, json!({ "draining": true, "chains_left": left }), &text)
}

/// The remaining work of a drain. A stalled drain fails only after a delay, because a target may just be restarting.
pub(super) fn drain_left(
    status: &ClusterStatus,
    brick: BrickId,
    drain: &mut DrainProgress,
    stuck_since: &mut Option<Instant>,
) -> Result<Option<Left>> {
    let chains = status.map.chains_of(brick).count();
    if chains == 0 {
        let chunks = leftovers(status, brick);
        if let Some(chunks @ 1..) = chunks
            && drain.stalled_for((0, chunks), Instant::now()) >= WAIT_LIMIT
        {
            bail!("{}", leftovers_text(brick, chunks));
        }
        return Ok((chunks != Some(0)).then_some(Left { steps: 0, bytes: None }));
    }
    let stuck = health::bricks::stuck_chains(status, brick);
    if stuck.len() < chains {
        *stuck_since = None;
    } else if stuck_since.get_or_insert_with(Instant::now).elapsed() >= STUCK_LIMIT {
        bail!("{}", stuck_text(brick, &stuck));
    }
    let report = status.bricks.iter().find(|(id, _)| *id == brick);
    let used = report.map_or(0, |(_, r)| r.total_bytes.saturating_sub(r.free_bytes));
    let copied = status.bricks.iter().map(|(id, report)| (id.0, report.sync_done_bytes));
    let done = drain.update(used, copied);
    let full = health::bricks::full_targets(status, status.map.chains_of(brick));
    if drain.stalled_for((chains, done.1), Instant::now()) >= STALL_LIMIT && !full.is_empty() {
        bail!("{}", full_text(brick, chains, &full));
    }
    Ok(Some(Left { steps: chains, bytes: Some(done) }))
}

/// The chunks that a brick outside all chains has yet to hand over and free. It is 0 if the brick is down, and `None`
/// before the brick has reported.
fn leftovers(status: &ClusterStatus, brick: BrickId) -> Option<u64> {
    if !status.map.is_alive(brick) {
        return Some(0);
    }
    let report = status.bricks.iter().find(|(id, _)| *id == brick && !status.awaiting_heartbeat.contains(id));
    report.map(|(_, report)| report.chunks)
}

/// The message for a brick that is in no chain but still holds chunks.
pub(super) fn leftovers_text(brick: BrickId, chunks: u64) -> String {
    format!(
        "brick {brick} has not freed {} yet, and may have the last good copy of a block. It frees them when the \
         replicas of its former chains are up and reachable, and neither their disks nor its own is full (`brickyard \
         brick drain {brick} --wait`); or stop it, and remove it if `brickyard check --data-too` finds nothing",
        counted(chunks, "chunk", "chunks")
    )
}

/// The message for a drain that is stalled by full target bricks.
fn full_text(brick: BrickId, chains: usize, full: &BTreeSet<BrickId>) -> String {
    let full: Vec<String> = full.iter().map(BrickId::to_string).collect();
    format!(
        "brick {brick} is not empty: {} left, and the drain is stalled because {} full: {}; add a brick, or free some \
         space. The drain then continues, and `brickyard brick drain {brick} --undo` cancels it",
        counted(chains, "chain is", "chains are"),
        if full.len() == 1 { "a target brick is" } else { "target bricks are" },
        full.join(", ")
    )
}

/// The message for a drain whose chains have no target.
fn stuck_text(brick: BrickId, stuck: &[(ChainId, RepairObstacle)]) -> String {
    let chains: Vec<ChainId> = stuck.iter().map(|(chain, _)| *chain).collect();
    let mut reasons: Vec<String> = Vec::new();
    let needs = |why: &RepairObstacle| {
        if let RepairObstacle::NoSpace { needed_bytes, .. } = why { *needed_bytes } else { 0 }
    };
    // Advice for the chain that needs the most space covers the others too.
    if let Some((_, RepairObstacle::NoSpace { free_bytes: most_bytes, needed_bytes })) =
        stuck.iter().max_by_key(|(_, why)| needs(why))
    {
        reasons.push(format!(
            "no other brick has enough free space: a chain needs about {}, and the most available is {}; add a brick, \
             or free some space",
            units::size(*needed_bytes),
            units::size(*most_bytes)
        ));
    }
    for (what, text) in [
        (
            RepairObstacle::NoBrick,
            "every other brick has a replica already, is draining too, or is on a machine that has enough of \
             the data; add a brick",
        ),
        (RepairObstacle::BricksDown, "the bricks with free space are down; start them"),
        (
            RepairObstacle::Maintenance(wire::version::Added(())),
            "the bricks with free space are in maintenance; end that",
        ),
        (
            RepairObstacle::Unserved,
            "no brick serves the data to be copied; bring back the bricks that `brickyard status` shows as \
             last-serving",
        ),
    ] {
        if stuck.iter().any(|(_, why)| *why == what) {
            reasons.push(text.to_owned());
        }
    }
    let why = reasons.join("; and ");
    format!(
        "brick {brick} is not empty: {} cannot move: {why}. The drain then continues, and `brickyard brick drain \
         {brick} --undo` cancels it. Without --force, a drain uses no brick on which the data would survive the loss \
         of fewer machines",
        named(&chains)
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::map::ClusterMap;

    use super::*;
    use crate::admin::bricks::tests::three_bricks;

    #[test]
    fn stuck_drain_gives_advice() {
        for (why, expected) in [
            (
                RepairObstacle::NoSpace { free_bytes: 1 << 30, needed_bytes: 3 << 30 },
                "3.0 GiB, and the most available is 1.0 GiB",
            ),
            (RepairObstacle::NoBrick, "add a brick"),
            (RepairObstacle::BricksDown, "start them"),
            (RepairObstacle::Maintenance(wire::version::Added(())), "in maintenance"),
            (RepairObstacle::Unserved, "last-serving"),
        ] {
            let text = stuck_text(BrickId(7), &[(ChainId(4), why), (ChainId(9), RepairObstacle::NoBrick)]);
            assert!(text.contains("chains 4, 9 cannot move") && text.contains("drain 7 --undo"), "{text}");
            assert!(text.contains(expected) && text.contains("every other brick has a replica"), "{text}");
        }
    }

    /// A brick outside all chains is waited for until it reports no chunks, as long as its count keeps falling.
    #[test]
    fn drain_fails_if_chunks_are_not_freed() {
        let mut status = ClusterStatus::of(three_bricks());
        let expected = |chunks| vec![(BrickId(0), wire::meta::BrickReport { chunks, ..Default::default() })];
        let is_waited_for = |status: &ClusterStatus, brick| {
            let mut drain = DrainProgress::default();
            drain.stalled_for((0, 5), Instant::now() - WAIT_LIMIT);
            drain_left(status, BrickId(brick), &mut drain, &mut None).map(|left| left.is_some())
        };
        assert!(is_waited_for(&status, 0).unwrap(), "it has not reported yet");
        assert!(!is_waited_for(&status, 1).unwrap(), "it is down");
        status.bricks = expected(5);
        let error = is_waited_for(&status, 0).unwrap_err().to_string();
        assert!(error.contains("has not freed 5 chunks"), "{error}");
        status.bricks = expected(4);
        assert!(is_waited_for(&status, 0).unwrap());
        status.bricks = expected(0);
        assert!(!is_waited_for(&status, 0).unwrap());
    }

    #[test]
    fn full_resync_targets_are_named() {
        use wire::id::{BootId, ChainEpoch, ClusterId, NodeId, StoreId};
        use wire::map::{BrickInfo, Chain, Replica, ReplicaState};
        use wire::meta::BrickReport;
        let mut map = ClusterMap::new(ClusterId([1; 16]), 2);
        for brick in 0..3 {
            let info = BrickInfo {
                id: BrickId(brick),
                store: StoreId([0; 16]),
                node: NodeId([0; 16]),
                host: String::new(),
                endpoint: wire::net::Endpoint::Memory(1),
                boot: BootId(1),
                alive: true,
            };
            map.bricks.insert(BrickId(brick), info);
        }
        let states = [(0, ReplicaState::Serving), (1, ReplicaState::Serving), (2, ReplicaState::Syncing)];
        let members = states.map(|(brick, state)| Replica { brick: BrickId(brick), state }).to_vec();
        map.chains.insert(ChainId(4), Chain { id: ChainId(4), epoch: ChainEpoch(1), members });
        let report = |free_bytes| BrickReport { total_bytes: 1 << 40, free_bytes, ..BrickReport::default() };
        let bricks = vec![(BrickId(0), report(0)), (BrickId(2), report(1 << 39))];
        let mut status = ClusterStatus { bricks, ..ClusterStatus::of(map) };
        let full_targets =
            |status: &ClusterStatus, brick| health::bricks::full_targets(status, status.map.chains_of(brick));
        assert!(full_targets(&status, BrickId(0)).is_empty());
        status.bricks[1].1 = report(4096);
        let full = full_targets(&status, BrickId(0));
        assert_eq!(full, BTreeSet::from([BrickId(2)]));
        assert!(
            full_targets(&status, BrickId(2)).contains(&BrickId(2))
                && full_targets(&status, BrickId(9)).is_empty()
        );
        let text = full_text(BrickId(0), 3, &full);
        assert!(
            text.contains("3 chains are left")
                && text.contains("full: 2;")
                && text.contains("drain 0 --undo"),
            "{text}"
        );
    }
}
