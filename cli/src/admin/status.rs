//! `brickyard status`: pools, bricks, chains and mounts, as text or JSON.

mod findings;
pub mod pools;
mod snapshots;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use files::units;
use health::Verdict;
use health::bricks::{
    chain_count, device_of, full_targets, is_unreported, report_of, state_name, state_of, sync_of,
};
use health::notes::{self, brick_note};
use health::protection::{Health, Protection, pool_name};
use serde_json::{Value, json};
use wire::id::BrickId;
use wire::map::{BrickInfo, Chain};
use wire::meta::ClusterStatus;

use crate::admin::sessions::{as_json as sessions_as_json, table};
use crate::connect::connection::{self, Admin, ClusterOptions};
use crate::connect::quorum;
use crate::term::progress::Progress;
use crate::term::show::{Table, counted, plain};
use crate::verdict;

/// Options of `brickyard status`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Judge only the filesystem, and do not read the scheduler's state from this host's mount
    #[arg(long)]
    no_mount: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Prints the status of a running cluster.
///
/// # Errors
/// The cluster is not running, or does not answer.
pub fn run(Options { no_mount, cluster }: &Options) -> Result<ExitCode> {
    let runtime = connection::runtime()?;
    let status = runtime.block_on(async {
        let admin = Admin::of(cluster)?;
        let status = admin.status().await;
        if let Err(error) = &status
            && let Some(verdict) = verdict::of_outage(&admin, error, cluster).await?
        {
            print_outage(&verdict, cluster.json);
        }
        status
    })?;
    let (verdict, remarks) = verdict::of_cluster(&status, cluster, !no_mount)?;
    if cluster.json {
        println!("{:#}", as_json(&status, &verdict, &remarks));
    } else {
        print!("{}", as_text(&status, &verdict, &remarks));
    }
    Ok(ExitCode::SUCCESS)
}

fn print_outage(verdict: &Verdict, is_json: bool) {
    if is_json {
        let found = Vec::from_iter(verdict.findings().into_iter().map(findings::as_json));
        println!("{:#}", json!({ "verdict": verdict.condition().name(), "findings": found }));
    } else {
        print!("{}\n{}", verdict.summary(), findings::as_text(verdict, &[]));
    }
}

/// Whether a brick was removed: its number was assigned, and is not in the map. Numbers are never reused.
pub fn is_removed(now: &ClusterStatus, brick: BrickId) -> bool {
    // A rolled-back namespace does not know the bricks that were added later.
    now.rollback.is_none() && brick.0 < now.desired.next_brick && !now.map.bricks.contains_key(&brick)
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
                    "why": notes::rejection_name(r.reason),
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
            "device": status.devices.get(&brick.id).map(|device| &device.path),
            "serial": status.devices.get(&brick.id).and_then(|device| device.serial.as_ref()),
            "state": state_of(status, brick).to_string(),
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

/// The bricks as a table. It has the columns for the disk class and the device only if a brick has one.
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
    let header = header.into_iter().chain(has_classes.then_some("class"));
    let has_devices = !status.devices.is_empty();
    let header = header.chain(has_devices.then_some("device")).chain(["note"]);
    let mut table = Table::new(&Vec::from_iter(header));
    for brick in status.map.bricks.values() {
        let report = report_of(status, brick.id);
        let class = has_classes.then(|| status.map.disk_class(brick.id).unwrap_or("-").to_owned());
        let size = |bytes| if is_unreported(status, brick.id) { "-".to_owned() } else { units::size(bytes) };
        let cells = [
            brick.id.to_string(),
            brick.host.clone(),
            state_of(status, brick).to_string(),
            chain_count(status, brick.id).to_string(),
            size(report.total_bytes.saturating_sub(report.free_bytes)),
            size(report.free_bytes),
            report.chunks.to_string(),
            report.corrupt_blocks.to_string(),
            report.repaired_blocks.to_string(),
            brick.endpoint.to_string(),
        ];
        let device = has_devices.then(|| device_of(status, brick.id).unwrap_or_else(|| "-".to_owned()));
        table.row(cells.into_iter().chain(class).chain(device).chain([brick_note(status, brick)]));
    }
    table.to_string()
}

fn as_json(status: &ClusterStatus, verdict: &Verdict, remarks: &[String]) -> Value {
    let map = &status.map;
    let protection = Protection::of(status);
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
                "pool": pool_name(map, chain.id.pool()),
                "whole": protection.chains.get(&chain.id) == Some(&Health::Whole),
                "lost": chain.is_lost(),
                "takes_new_files": notes::takes_new_files(map, chain.id),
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
        "verdict": verdict.condition().name(),
        "findings": Vec::from_iter(verdict.findings().into_iter().map(findings::as_json)),
        "accepted": Vec::from_iter(verdict.accepted.iter().map(findings::as_json)),
        "survives": verdict.survives(),
        "not_checked": ([verdict.gaps(), remarks.to_vec()].concat()),
        "health": verdict.of_filesystem().name(),
        "data_lost": verdict.has_loss(),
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

fn as_text(status: &ClusterStatus, verdict: &Verdict, remarks: &[String]) -> String {
    let map = &status.map;
    let protection = Protection::of(status);
    let mut text = format!(
        "cluster {}, {}\n{}, map epoch {}, {}, {} unlinked but kept, {} being freed\n{}\n",
        map.cluster,
        plain(&verdict.summary()),
        counted(map.replicas, "replica", "replicas"),
        map.epoch,
        counted(status.inodes, "inode", "inodes"),
        status.orphans,
        status.pending_truncations,
        findings::as_text(verdict, remarks)
    );
    text.push_str(&bricks_as_text(status));
    if !map.chains.is_empty() {
        text.push_str(&format!("\n{}{}", pools::as_text(status), pools::jobs_as_text(status)));
    }
    if let wire::rate_limit::BackgroundRate::Limited { .. } = *map.background {
        text.push_str(&format!("\n{}\n", super::bricks::background::as_text(*map.background)));
    }
    let moving = map.chains.values().any(|c| c.syncing().next().is_some());
    if moving || status.desired.rebalancing {
        let why = if status.desired.rebalancing { "; rebalancing" } else { "" };
        text.push_str(&format!("\n{}{why}\n", resyncs_as_text(status)));
    }
    let lacks_replica = |chain: &&Chain| protection.chains.get(&chain.id) != Some(&Health::Whole);
    if map.chains.values().any(|chain| lacks_replica(&chain)) {
        let mut chains = Table::new(&["chain", ">epoch", "replicas"]);
        for chain in map.chains.values().filter(lacks_replica) {
            let members: Vec<_> =
                chain.members.iter().map(|m| format!("{} {}", m.brick, state_name(m.state))).collect();
            let members = if chain.is_lost() { "lost".to_owned() } else { members.join(", ") };
            let members = members + &pools::chain_remark(status, &protection, chain.id);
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
