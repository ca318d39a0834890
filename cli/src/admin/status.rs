//! `brickyard status`: pools, bricks, chains and mounts, as text or JSON.

mod disks;
pub mod health;
mod note;
pub(crate) mod observed;
pub mod pools;
mod snapshots;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use dashboard::storage::Health;
use files::units;
use serde_json::{Value, json};
use wire::id::{BootId, BrickId, ChainId, MapEpoch};
use wire::map::{BrickInfo, Chain, ReplicaState};
use wire::meta::{BrickReport, ClusterStatus, RepairObstacle, Rollback};

use crate::admin::sessions::{as_json as sessions_as_json, table};
use crate::connect::connection::{self, Admin, ClusterOptions};
use crate::connect::quorum;
use crate::term::progress::Progress;
use crate::term::show::{Table, counted};
use note::brick_note;

/// Prints the status of a running cluster.
///
/// # Errors
/// The cluster is not running, or does not answer.
pub fn run(cluster: &ClusterOptions) -> Result<ExitCode> {
    let runtime = connection::runtime()?;
    let status = runtime.block_on(async { Admin::of(cluster)?.status().await })?;
    if cluster.json {
        println!("{:#}", as_json(&status));
    } else {
        print!("{}", as_text(&status));
    }
    Ok(ExitCode::SUCCESS)
}

fn report_of(status: &ClusterStatus, brick: wire::id::BrickId) -> BrickReport {
    status.bricks.iter().find(|(id, _)| *id == brick).map(|(_, report)| report.clone()).unwrap_or_default()
}

/// Whether a new leader still waits for a brick's first report.
fn is_unreported(status: &ClusterStatus, brick: BrickId) -> bool {
    status.awaiting_heartbeat.contains(&brick) && status.bricks.iter().all(|(id, _)| *id != brick)
}

pub(crate) fn state_name(state: ReplicaState) -> &'static str {
    match state {
        ReplicaState::Serving => "serving",
        ReplicaState::Syncing => "syncing",
        ReplicaState::Waiting => "waiting",
        ReplicaState::LastServing => "last-serving",
        ReplicaState::Offline => "offline",
        ReplicaState::Leaving => "leaving",
    }
}

fn brick_state(status: &ClusterStatus, brick: &BrickInfo) -> &'static str {
    match (brick.alive, report_of(status, brick.id).failed.is_some()) {
        (_, true) => "failed",
        (true, false) if status.awaiting_heartbeat.contains(&brick.id) => "awaited",
        (true, false) => "alive",
        (false, false) if brick.boot == BootId(0) => "new",
        (false, false) => "dead",
    }
}

/// The number of chains that a brick is in.
fn chain_count(status: &ClusterStatus, brick: BrickId) -> usize {
    status.map.chains_of(brick).count()
}

/// The progress of the resyncs that a brick sends, if there are any.
fn sync_of(status: &ClusterStatus, brick: &BrickInfo) -> Option<Progress> {
    let report = report_of(status, brick.id);
    let total = report.sync_total_bytes;
    let heads = status.map.chains_of(brick.id).filter(|chain| chain.head() == Some(brick.id));
    // The past rate does not predict how long a resync waits for space, or for the end of a pause.
    let waits = !full_targets(status, heads).is_empty() || super::bricks::background::is_paused(&status.map);
    let elapsed_ms = if waits { 0 } else { report.sync_ms };
    (brick.alive && total > 0).then(|| Progress {
        total,
        done: report.sync_done_bytes.min(total),
        elapsed: Duration::from_millis(elapsed_ms),
    })
}

/// The full bricks among the resync targets of these chains.
pub fn full_targets<'a>(
    status: &ClusterStatus,
    chains: impl Iterator<Item = &'a Chain>,
) -> BTreeSet<BrickId> {
    chains.flat_map(Chain::syncing).filter(|id| report_of(status, *id).is_full()).collect()
}

/// The chains of a brick that have no replacement for it, with the reasons.
pub fn stuck_chains(status: &ClusterStatus, brick: BrickId) -> Vec<(ChainId, RepairObstacle)> {
    let mine = |chain: &ChainId| status.map.chains.get(chain).is_some_and(|c| c.state_of(brick).is_some());
    status.stuck.iter().filter(|(chain, _)| mine(chain)).copied().collect()
}

/// Formats brick numbers as the options take them.
pub fn numbers<'a>(bricks: impl IntoIterator<Item = &'a BrickId>) -> String {
    bricks.into_iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// Whether a brick was removed: its number was assigned, and is not in the map. Numbers are never reused.
pub fn is_removed(now: &ClusterStatus, brick: BrickId) -> bool {
    // A rolled-back namespace does not know the bricks that were added later.
    now.rollback.is_none() && brick.0 < now.desired.next_brick && !now.map.bricks.contains_key(&brick)
}

/// Why a rolled-back namespace stays so although all bricks have reported.
pub const LACKS_CONVERSIONS: &str = "files have moved between pools since, and no running brick has the whole log of that: \
    start the stopped bricks, or restore a newer backup; `brickyard namespace adopt --lose-data` resumes without the log, \
    and reads of those files can then fail";

/// The summary for a rolled-back namespace, with the bricks that it waits for.
pub fn rollback_as_text(here: MapEpoch, behind: &Rollback) -> String {
    let Rollback { newest, by, waits_for, lacks_conversions } = behind;
    let waits = match waits_for.len() {
        0 if **lacks_conversions => LACKS_CONVERSIONS.to_owned(),
        0 => "their state is being adopted".to_owned(),
        n => format!(
            "nothing is read or changed until {} {} reported what {} seen: start {}; if {}: `brickyard namespace adopt --without {}`",
            if n == 1 { "brick" } else { "bricks" },
            numbers(waits_for) + if n == 1 { " has" } else { " have" },
            if n == 1 { "it has" } else { "they have" },
            if n == 1 { "it" } else { "them" },
            if n == 1 { "it is lost" } else { "they are lost" },
            numbers(waits_for)
        ),
    };
    format!(
        "SET BACK: the namespace's state is older than what brick {by} has seen (map {here}, brick {by} had {newest}): {waits}"
    )
}

/// Describes the running resyncs and their progress.
pub fn resyncs_as_text(status: &ClusterStatus) -> String {
    let copies: usize = status.map.chains.values().map(|c| c.syncing().count()).sum();
    let all = status.map.bricks.values().filter_map(|brick| sync_of(status, brick));
    // The resyncs run in parallel, so the longest gives the elapsed time.
    let sum = all.reduce(|a, b| Progress {
        total: a.total + b.total,
        done: a.done + b.done,
        elapsed: a.elapsed.max(b.elapsed),
    });
    if copies == 0 {
        return "no resync under way".to_owned();
    }
    let mut text = format!("{} under way", counted(copies, "resync", "resyncs"));
    let full = full_targets(status, status.map.chains.values());
    if let Some(sum) = sum {
        let elapsed = if full.is_empty() { sum.elapsed } else { Duration::ZERO };
        text.push_str(&format!(", {}", Progress { elapsed, ..sum }));
    }
    for brick in full {
        text.push_str(&format!("; brick {brick} is full, and its resync waits for free space"));
    }
    text
}

/// The number of replicas above their bricks' equal share: the remaining work of a rebalance.
pub fn unevenness(status: &ClusterStatus) -> usize {
    let keeps = |b: &&BrickInfo| !status.desired.draining.contains(&b.id);
    let loads: Vec<usize> =
        status.map.bricks.values().filter(keeps).map(|b| chain_count(status, b.id)).collect();
    let share = loads.iter().sum::<usize>().div_ceil(loads.len().max(1));
    loads.iter().map(|load| load.saturating_sub(share)).sum()
}

/// The bricks as JSON.
pub fn bricks_as_json(status: &ClusterStatus) -> Value {
    let one = |brick: &BrickInfo| {
        let report = report_of(status, brick.id);
        let refused = status.rejected.iter().filter(|refused| refused.brick == brick.id);
        let refused: Vec<Value> = refused
            .map(|r| {
                json!({
                    "why": note::rejection_name(r.reason),
                    "host": r.host,
                    "endpoint": r.endpoint.to_string(),
                    "heard_ms": r.attempt_age_ms,
                })
            })
            .collect();
        json!({
            "id": brick.id.0,
            "host": brick.host,
            "disk_class": status.map.disk_class(brick.id),
            "endpoint": brick.endpoint.to_string(),
            "state": brick_state(status, brick),
            "draining": status.desired.draining.contains(&brick.id),
            "note": brick_note(status, brick),
            "refused": refused,
            "chains": chain_count(status, brick.id),
            "total_bytes": report.total_bytes,
            "free_bytes": report.free_bytes,
            "disk_bytes": report.disk_bytes,
            "disk_silent_ms": report.disk_stall_ms,
            "disk_service_time_us": *report.service_time_us,
            "slow": status.slow_disks.iter().any(|disk| disk.brick == brick.id),
            "chunks": report.chunks,
            "corrupt_blocks": report.corrupt_blocks,
            "repaired_blocks": report.repaired_blocks,
            "lost_blocks": report.lost_blocks,
            "sync_done_bytes": report.sync_done_bytes,
            "sync_total_bytes": report.sync_total_bytes,
            "sync_bytes_per_second": sync_of(status, brick).and_then(|sync| sync.rate()),
            "sync_left_s": sync_of(status, brick).and_then(|sync| sync.left()).map(|left| left.as_secs()),
            "scrub_done_bytes": report.scrub_done_bytes,
            "scrub_total_bytes": report.scrub_total_bytes,
        })
    };
    status.map.bricks.values().map(one).collect()
}

/// The bricks as a table. It has a column for the disk class only if a brick has one.
pub fn bricks_as_text(status: &ClusterStatus) -> String {
    let has_classes = !status.map.pools.disk_classes.is_empty();
    let header = [
        "brick",
        "host",
        "state",
        ">chains",
        ">used",
        ">free",
        ">chunks",
        ">corrupt",
        ">repaired",
        "endpoint",
    ];
    let header = header.into_iter().chain(has_classes.then_some("class")).chain(["note"]);
    let mut table = Table::new(&Vec::from_iter(header));
    for brick in status.map.bricks.values() {
        let report = report_of(status, brick.id);
        let class = has_classes.then(|| status.map.disk_class(brick.id).unwrap_or("-").to_owned());
        let size = |bytes| if is_unreported(status, brick.id) { "-".to_owned() } else { units::size(bytes) };
        let cells = [
            brick.id.to_string(),
            brick.host.clone(),
            brick_state(status, brick).to_owned(),
            chain_count(status, brick.id).to_string(),
            size(report.total_bytes.saturating_sub(report.free_bytes)),
            size(report.free_bytes),
            report.chunks.to_string(),
            report.corrupt_blocks.to_string(),
            report.repaired_blocks.to_string(),
            brick.endpoint.to_string(),
        ];
        table.row(cells.into_iter().chain(class).chain([brick_note(status, brick)]));
    }
    table.to_string()
}

fn as_json(status: &ClusterStatus) -> Value {
    let map = &status.map;
    let judgement = health::judge(status);
    let chains: Vec<Value> = map
        .chains
        .values()
        .map(|chain| {
            let members: Vec<Value> = chain
                .members
                .iter()
                .map(|m| json!({ "brick": m.brick.0, "state": state_name(m.state) }))
                .collect();
            json!({
                "id": chain.id.0,
                "epoch": chain.epoch.0,
                "pool": pools::name_of(map, chain.id.pool()),
                "whole": judgement.chains.get(&chain.id) == Some(&Health::Whole),
                "lost": chain.is_lost(),
                "takes_new_files": note::takes_new_files(map, chain.id),
                "members": members,
            })
        })
        .collect();
    let apart: Vec<Value> = status
        .partitioned_ms
        .iter()
        .map(|([a, b], ms)| json!({ "bricks": [a.0, b.0], "since_ms": ms }))
        .collect();
    json!({
        "cluster": map.cluster.to_string(),
        "map_epoch": map.epoch.0,
        "replicas": map.replicas,
        "health": judgement.condition.name(),
        "data_lost": judgement.loss.is_some(),
        "behind": status.rollback.as_ref().map(|behind| json!({
            "newest_map": behind.newest.0,
            "brick": behind.by.0,
            "waits_for": behind.waits_for.iter().map(|brick| brick.0).collect::<Vec<_>>(),
        })),
        "rebalancing": status.desired.rebalancing,
        "repair_after_ms": status.desired.repair_after_ms,
        "maintenance": *status.desired.maintenance,
        "background": super::bricks::background::as_json(*map.background),
        "apart": apart,
        "copies_under_way": map.chains.values().map(|c| c.syncing().count()).sum::<usize>(),
        "pools": pools::as_json(status),
        "jobs": pools::jobs_as_json(status),
        "bricks": bricks_as_json(status),
        "members": quorum::as_json(&status.servers),
        "chains": chains,
        "sessions": sessions_as_json(&status.sessions),
        "skewed_clocks": status.skewed_clocks.iter().map(|skew| json!({
            "machine": skew.machine,
            "offset_ms": skew.offset_ms,
        })).collect::<Vec<_>>(),
        "inodes": status.inodes,
        "orphans": status.orphans,
        "trims": status.pending_truncations,
        "snapshots": snapshots::as_json(&status.snapshots),
    })
}

/// The message for a machine whose clock is off.
fn skew_as_text(skew: &wire::meta::ClockSkew) -> String {
    let side = if skew.offset_ms < 0 { "behind" } else { "ahead of" };
    let seconds = (skew.offset_ms.unsigned_abs() + 500) / 1000;
    let machine = crate::term::show::plain(&skew.machine);
    format!("the clock of {machine} is {} {side} the other machines", units::duration(seconds))
}

/// The message for a partial partition between two bricks.
fn apart_as_text(status: &ClusterStatus, [a, b]: [BrickId; 2], since: Duration) -> String {
    let name = |brick: BrickId| match status.map.bricks.get(&brick) {
        Some(info) => format!("brick {brick} ({} on {})", info.endpoint, info.host),
        None => format!("brick {brick}"),
    };
    format!(
        "\n{} and {} cannot reach each other for {} s, though both reach the namespace: check the network and firewalls between \
         them. Until they can, each of their common chains keeps only one of the two up to date.\n",
        name(a),
        name(b),
        since.as_secs()
    )
}

fn as_text(status: &ClusterStatus) -> String {
    let map = &status.map;
    let judgement = health::judge(status);
    let mut text = format!(
        "cluster {}, {}\n{}, map epoch {}, {}, {} unlinked but kept, {} being freed\n\n",
        map.cluster,
        judgement.summary,
        counted(map.replicas, "replica", "replicas"),
        map.epoch,
        counted(status.inodes, "inode", "inodes"),
        status.orphans,
        status.pending_truncations
    );
    text.push_str(&bricks_as_text(status));
    if !map.chains.is_empty() {
        text.push_str(&format!("\n{}{}", pools::as_text(status), pools::jobs_as_text(status)));
    }
    for note in quorum::notes(&status.servers) {
        text.push_str(&format!("\n{note}\n"));
    }
    for finding in disks::of_cluster(status) {
        text.push_str(&format!("\n{}\n", finding.message));
    }
    if let wire::rate_limit::BackgroundRate::Limited { .. } = *map.background {
        text.push_str(&format!("\n{}\n", super::bricks::background::as_text(*map.background)));
    }
    for skew in status.skewed_clocks.iter() {
        text.push_str(&format!("\n{}: check its time synchronisation\n", skew_as_text(skew)));
    }
    for (pair, ms) in &status.partitioned_ms {
        text.push_str(&apart_as_text(status, *pair, Duration::from_millis(*ms)));
    }
    let moving = map.chains.values().any(|c| c.syncing().next().is_some());
    if moving || status.desired.rebalancing {
        let why = if status.desired.rebalancing { "; rebalancing" } else { "" };
        text.push_str(&format!("\n{}{why}\n", resyncs_as_text(status)));
    }
    let lacks_replica = |chain: &&Chain| judgement.chains.get(&chain.id) != Some(&Health::Whole);
    if map.chains.values().any(|chain| lacks_replica(&chain)) {
        let mut chains = Table::new(&["chain", ">epoch", "replicas"]);
        for chain in map.chains.values().filter(lacks_replica) {
            let members: Vec<_> =
                chain.members.iter().map(|m| format!("{} {}", m.brick, state_name(m.state))).collect();
            let members = if chain.is_lost() { "lost".to_owned() } else { members.join(", ") };
            let members = members + &pools::chain_remark(status, &judgement, chain.id);
            chains.row([chain.id.to_string(), chain.epoch.to_string(), members]);
        }
        text.push_str("\nchains that lack a replica:\n");
        text.push_str(&chains.to_string());
    }
    text.push_str(&snapshots::as_text(&status.snapshots));
    text.push('\n');
    text.push_str(&table(&status.sessions).to_string());
    text
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeSet;

    use wire::id::{ChainEpoch, ClusterId};
    use wire::map::{ClusterMap, Replica};
    use wire::meta::{DesiredState, Downtime, ServerInfo, SlowDisk};
    use wire::net::Endpoint;

    use super::*;

    /// A status that has only a map.
    pub(crate) fn of(map: ClusterMap) -> ClusterStatus {
        ClusterStatus {
            damage: None,
            skewed_clocks: Default::default(),
            snapshots: Default::default(),
            pools: Default::default(),
            jobs: Default::default(),
            loss: Default::default(),
            slow_disks: Default::default(),
            restarting: Default::default(),
            too_full_to_repair: Default::default(),
            rollback: None,
            lost_inodes: Vec::new(),
            awaiting_heartbeat: BTreeSet::new(),
            servers: Vec::new(),
            map,
            bricks: Vec::new(),
            sessions: Vec::new(),
            inodes: 0,
            orphans: 0,
            pending_truncations: 0,
            desired: DesiredState::new(0),
            down_ms: Vec::new(),
            quarantined_ms: Vec::new(),
            stuck: Vec::new(),
            partitioned_ms: Vec::new(),
            unreachable_ms: Vec::new(),
            rejected: Vec::new(),
            irreplaceable: Vec::new(),
        }
    }

    /// A cluster with one chain, whose two replicas are in these states.
    fn with(states: [ReplicaState; 2]) -> ClusterStatus {
        let mut map = ClusterMap::new(ClusterId([1; 16]), 2);
        let member = |(brick, state)| Replica { brick: BrickId(brick), state };
        let members = (0..).zip(states).map(member).collect();
        map.chains.insert(ChainId(1), Chain { id: ChainId(1), epoch: ChainEpoch(1), members });
        of(map)
    }

    /// Whether a row of the page matches a summary. `N` and `M` match numbers, and `...` matches the rest.
    fn matches_row(row: &str, summary: &str) -> bool {
        let bare = |word: &str| word.trim_end_matches([':', ',', ';']).to_owned();
        let mut summary = summary.split(' ').map(bare);
        row.split(' ').take_while(|word| *word != "...").map(bare).all(|word| {
            let is_number = ["N", "M"].contains(&word.as_str());
            summary
                .next()
                .is_some_and(|summary| summary == word || (is_number && summary.parse::<u64>().is_ok()))
        })
    }

    /// The administrators' page has one row for each summary, and no other rows.
    #[test]
    fn the_page_explains_every_summary() {
        let page = include_str!("../../../docs/admin/status.md");
        let (_, table) = page.split_once("| Summary | Meaning | Action |\n").unwrap_or_default();
        let rows = table.lines().take_while(|line| line.starts_with('|'));
        let rows: BTreeSet<&str> = rows.filter_map(|row| row.split('`').nth(1)).collect();

        let whole = || with([ReplicaState::Serving, ReplicaState::Serving]);
        let mut no_chains = whole();
        no_chains.map.chains.clear();
        let mut crowded = whole();
        crowded.map.bricks = pools::tests::map_without(&[]).bricks;
        crowded.map.bricks.entry(BrickId(1)).and_modify(|brick| brick.host = "h0".to_owned());
        let away = ServerInfo {
            id: 1,
            endpoint: Endpoint::Memory(1),
            votes: true,
            leads: false,
            last_log_index: None,
            down: Some(Downtime { ms: 5000, at_least: false }),
            disk: None.into(),
        };
        let slow = SlowDisk { brick: BrickId(0), service_time_us: 1, usual_time_us: 1, is_evicted: false };
        let behind = Rollback {
            newest: MapEpoch(9),
            by: BrickId(0),
            waits_for: BTreeSet::new(),
            lacks_conversions: false.into(),
        };
        let all = [
            whole(),
            no_chains,
            with([ReplicaState::Serving, ReplicaState::Waiting]),
            with([ReplicaState::LastServing, ReplicaState::Waiting]),
            ClusterStatus { awaiting_heartbeat: BTreeSet::from([BrickId(0)]), ..whole() },
            ClusterStatus { servers: vec![away; 2], ..whole() },
            ClusterStatus { loss: wire::meta::Loss { events: 1, checked: 0, files: 0 }.into(), ..whole() },
            crowded,
            ClusterStatus { slow_disks: vec![slow].into(), ..whole() },
            ClusterStatus { rollback: Some(behind), ..whole() },
            ClusterStatus { damage: Some("a table is corrupt".to_owned()), ..whole() },
        ];
        let mut explained = BTreeSet::new();
        for status in &all {
            let summary = health::judge(status).summary;
            let meant: Vec<&str> = rows.iter().copied().filter(|row| matches_row(row, &summary)).collect();
            assert_eq!(meant.len(), 1, "{summary:?} is explained by {meant:?}");
            explained.extend(meant);
        }
        assert_eq!(explained, rows);
    }
}
