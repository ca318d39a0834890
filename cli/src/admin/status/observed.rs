//! The namespace's status as the dashboard and the health checks take it.

use std::time::Duration;

use anyhow::Result;
use dashboard::storage::{Brick, Chain, Condition, Data, Server, Storage};
use wire::id::{BootId, PoolId};
use wire::map::BrickInfo;
use wire::meta::ClusterStatus;

use super::{
    brick_note, brick_state, chain_count, disks, health, pools, report_of, skew_as_text, snapshots,
    state_name, sync_of,
};
use crate::connect::connection::Admin;
use crate::connect::quorum::{self, QuorumStatus};
use crate::term::errors::one_line;
use crate::term::show::plain;

/// Longer than an election.
const STATUS_LIMIT: Duration = Duration::from_secs(4);

fn brick(status: &ClusterStatus, info: &BrickInfo) -> Brick {
    let (report, state) = (report_of(status, info.id), brick_state(status, info));
    let is_unreached = state == "alive" && status.unreachable_ms.iter().any(|(id, _)| *id == info.id);
    let is_unused = info.boot == BootId(0)
        || (status.desired.draining.contains(&info.id) && chain_count(status, info.id) == 0);
    Brick {
        id: info.id.0,
        host: info.host.clone(),
        state: if is_unreached { "unreachable" } else { state },
        is_down: !is_unused && (is_unreached || ["dead", "failed"].contains(&state)),
        is_full: report.is_full(),
        total_bytes: report.total_bytes,
        disk_bytes: report.disk_bytes,
        free_bytes: report.free_bytes,
        corrupt_blocks: report.corrupt_blocks,
        lost_blocks: report.lost_blocks,
        resync: sync_of(status, info).map(|sync| (sync.done, sync.total)),
        note: brick_note(status, info),
    }
}

fn with_leader(status: &ClusterStatus) -> Storage {
    let server = |member: &wire::meta::ServerInfo| {
        let (state, is_well) = match member {
            _ if quorum::hung_ms(member).is_some() => ("waiting for a hung disk", false),
            _ if member.down.is_some() => ("down", false),
            _ if quorum::lag(&status.servers, member).is_some() => ("far behind", false),
            _ if member.leads => ("leader", true),
            _ => (if member.votes { "follower" } else { "joining" }, true),
        };
        Server { address: member.endpoint.to_string(), state, is_well, log: member.last_log_index }
    };
    let judgement = health::judge(status);
    let chain = |chain: &wire::map::Chain| Chain {
        id: chain.id.0,
        pool: match chain.id.pool() {
            PoolId::DEFAULT => String::new(),
            other => pools::name_of(&status.map, other),
        },
        health: judgement.chains.get(&chain.id).copied().unwrap_or_default(),
        replicas: chain.members.iter().map(|member| (member.brick.0, state_name(member.state))).collect(),
    };
    let (pools, jobs) = pools::observed(status, &judgement);
    let data = Data {
        pools,
        jobs,
        disk_findings: disks::findings(status),
        summary: judgement.summary.clone(),
        chains_on_one_machine: judgement.on_one_machine,
        loss: judgement.loss.clone(),
        replicas: status.map.replicas.into(),
        bricks: status.map.bricks.values().map(|info| brick(status, info)).collect(),
        chains: status.map.chains.values().map(chain).collect(),
        inodes: status.inodes,
        mounts: status.sessions.len(),
        skewed_clocks: status
            .skewed_clocks
            .iter()
            .map(|skew| (plain(&skew.machine), skew_as_text(skew)))
            .collect(),
        snapshots: snapshots::observed(&status.snapshots),
    };
    let outage =
        matches!(judgement.condition, Condition::Behind | Condition::Damaged).then_some(judgement.summary);
    Storage { servers: status.servers.iter().map(server).collect(), data: Some(data), outage }
}

fn without_leader(quorum: &QuorumStatus, error: String) -> Storage {
    let server = |member| {
        let own = quorum.own_answer(member);
        let state = if own.is_some() { "answers" } else { "down" };
        Server {
            address: member.endpoint.to_string(),
            state,
            is_well: own.is_some(),
            log: own.and_then(|own| own.last_log_index),
        }
    };
    let servers: Vec<Server> = quorum.members().iter().map(server).collect();
    let (answering, all) = (servers.iter().filter(|server| server.is_well).count(), servers.len());
    let outage = if all > 0 && answering <= all / 2 {
        format!("no quorum, {answering} of {all} servers answer")
    } else {
        error
    };
    Storage { servers, data: None, outage: Some(outage) }
}

/// Asks the leader, or else each server.
pub async fn read(admin: &Admin) -> Storage {
    let asked: Result<Result<ClusterStatus>, _> = tokio::time::timeout(STATUS_LIMIT, admin.status()).await;
    let error = match asked {
        Ok(Ok(status)) => return with_leader(&status),
        Ok(Err(error)) => one_line(&error),
        Err(_) => format!("no leader has answered within {} s", STATUS_LIMIT.as_secs()),
    };
    without_leader(&admin.quorum().await, error)
}
