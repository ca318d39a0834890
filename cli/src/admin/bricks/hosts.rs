//! The commands for all bricks of a host: `brick can-stop`, `brick maintenance` and `brick drain --host`.
//!
//! 1. A host may stop if all data stays readable and the namespace keeps its quorum. The other hosts in maintenance count
//!    as stopped, because they may stop at any moment (`host_may_stop_only_if_the_others_suffice`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use clap::Args;
use health::bricks::{named, numbers};
use health::protection::pool_name;
use serde_json::json;
use wire::id::{BrickId, ChainId};
use wire::map::{BrickInfo, Chain, ClusterMap};
use wire::meta::{BrickRejection, ClusterStatus, Order, PoolRejection, ServerInfo};
use wire::version::Added;

use super::drain::{DrainOptions, drain_left};
use super::wait::{Left, watch};
use super::{order, print_result};
use crate::connect::connection::{Admin, ClusterOptions};
use crate::term::show::{counted, plain};

/// Options of `brickyard brick can-stop`.
#[derive(Debug, Clone, Args)]
pub struct CanStopOptions {
    /// The hosts that would stop together, as `brick list` names them
    #[arg(value_name = "HOST", required = true)]
    hosts: Vec<String>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Options of `brickyard brick maintenance`.
#[derive(Debug, Clone, Args)]
pub struct MaintenanceOptions {
    /// The host, as `brick list` names it
    #[arg(value_name = "HOST")]
    host: String,
    /// End the maintenance
    #[arg(long)]
    end: bool,
    /// Begin it even if the host may not stop now
    #[arg(long, conflicts_with = "end")]
    force: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// The bricks of a host, of which there is at least one.
fn bricks_on(map: &ClusterMap, host: &str) -> Result<Vec<BrickId>> {
    let bricks: Vec<BrickId> =
        map.bricks.values().filter(|brick| brick.host == host).map(|brick| brick.id).collect();
    ensure!(!bricks.is_empty(), "no brick is on a host named {}: see `brickyard brick list`", plain(host));
    Ok(bricks)
}

/// Why these hosts may not stop now (invariant 1).
fn obstacles(status: &ClusterStatus, hosts: &[String]) -> Vec<String> {
    let stops =
        |brick: &&BrickInfo| hosts.contains(&brick.host) || status.desired.maintenance.contains(&brick.host);
    let stopping: Vec<&BrickInfo> = status.map.bricks.values().filter(stops).collect();
    let mut obstacles = Vec::new();
    let chains = chains_that_need(status, stopping.iter().map(|brick| brick.id).collect());
    let (single, redundant): (Vec<ChainId>, Vec<ChainId>) =
        chains.into_iter().partition(|chain| status.map.is_unreplicated(chain.pool()));
    if !redundant.is_empty() {
        obstacles.push(format!("the data of {} would be unavailable", named(&redundant)));
    }
    for pool in BTreeSet::from_iter(single.iter().map(|chain| chain.pool())) {
        obstacles.push(format!("the pool {} keeps its only copies there", pool_name(&status.map, pool)));
    }
    // A namespace server has no host name. It is on a host if it has the address of one of its bricks.
    let addresses: BTreeSet<IpAddr> =
        stopping.iter().filter_map(|brick| Some(brick.endpoint.address()?.ip())).collect();
    let stays =
        |server: &&ServerInfo| server.endpoint.address().is_none_or(|at| !addresses.contains(&at.ip()));
    let is_well = |server: &&ServerInfo| !health::servers::is_unhealthy(&status.servers, server);
    let voters = status.servers.iter().filter(|server| server.votes);
    let all = voters.clone().count();
    let left = voters.filter(stays).filter(is_well).count();
    if all > 0 && left <= all / 2 {
        obstacles.push(format!(
            "the namespace would lose its quorum, with {left} of {}",
            counted(all, "server", "servers")
        ));
    }
    obstacles
}

/// The chains that are available now, and would not be without these bricks.
fn chains_that_need(status: &ClusterStatus, stopping: BTreeSet<BrickId>) -> Vec<ChainId> {
    let now = health::protection::unavailable(&status.map, |chain| chain.head().is_some());
    let is_reliable = |brick: BrickId| {
        !stopping.contains(&brick)
            && !status.awaiting_heartbeat.contains(&brick)
            && status.unreachable_ms.iter().all(|(unreachable, _)| *unreachable != brick)
    };
    let serves =
        |chain: &Chain| !status.jobs.incomplete.contains(&chain.id) && chain.serving().any(is_reliable);
    health::protection::unavailable(&status.map, serves).difference(&now).copied().collect()
}

fn refusal(status: &ClusterStatus, hosts: &[String], obstacles: &[String]) -> String {
    let others: Vec<String> =
        status.desired.maintenance.iter().filter(|host| !hosts.contains(host)).cloned().collect();
    let also = if others.is_empty() {
        String::new()
    } else {
        format!(" while {} is in maintenance", others.join(", "))
    };
    plain(&format!("{} may not stop now{also}: {}", hosts.join(", "), obstacles.join(", and ")))
}

pub(super) async fn can_stop(options: &CanStopOptions) -> Result<ExitCode> {
    let status = Admin::of(&options.cluster)?.status().await?;
    for host in &options.hosts {
        bricks_on(&status.map, host)?;
    }
    let obstacles = obstacles(&status, &options.hosts);
    let text = match obstacles[..] {
        [] => plain(&format!("{} may stop now", options.hosts.join(", "))),
        _ => refusal(&status, &options.hosts, &obstacles),
    };
    _ = print_result(
        &options.cluster,
        json!({ "can_stop": obstacles.is_empty(), "obstacles": obstacles }),
        &text,
    )?;
    Ok(if obstacles.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

pub(super) async fn maintenance(options: &MaintenanceOptions) -> Result<ExitCode> {
    let admin = Admin::of(&options.cluster)?;
    let host = &options.host;
    let set = async |on| {
        let rejection = order(&admin, Order::Maintenance { host: host.clone(), on }).await?;
        ensure!(
            rejection.is_none(),
            "no brick is on a host named {}: see `brickyard brick list`",
            plain(host)
        );
        Ok(())
    };
    let was_on = admin.status().await?.desired.maintenance.contains(host);
    if options.end {
        set(false).await?;
        let text = format!("{} is {} in maintenance", plain(host), if was_on { "no longer" } else { "not" });
        return print_result(&options.cluster, json!({ "maintenance": false }), &text);
    }
    // The check comes second, so that two administrators cannot both get the answer that their host may stop.
    set(true).await?;
    let status = admin.status().await?;
    let hosts = std::slice::from_ref(host);
    let obstacles = obstacles(&status, hosts);
    if !obstacles.is_empty() && !options.force {
        set(was_on).await?;
        if options.cluster.json {
            println!("{:#}", json!({ "maintenance": was_on, "can_stop": false, "obstacles": obstacles }));
        }
        bail!("{}; --force begins the maintenance anyway", refusal(&status, hosts, &obstacles));
    }
    let verdict =
        if obstacles.is_empty() { "it may stop now".to_owned() } else { refusal(&status, hosts, &obstacles) };
    let name = plain(host);
    let text = format!(
        "{name} is in maintenance, and {verdict}; `brickyard brick maintenance {name} --end` ends it"
    );
    print_result(&options.cluster, json!({ "maintenance": true, "can_stop": obstacles.is_empty() }), &text)
}

pub(super) async fn drain(admin: &Admin, host: &str, options: &DrainOptions) -> Result<ExitCode> {
    let bricks = bricks_on(&admin.map().await?, host)?;
    let name = plain(host);
    let request = Order::DrainHost { host: host.to_owned(), drain: !options.undo, force: options.force };
    match order(admin, request).await? {
        None => {}
        Some(BrickRejection::Pool(Added(why @ PoolRejection::FewerHosts(_)))) => {
            bail!("without {name}, {why}, or give --force")
        }
        Some(BrickRejection::Pool(Added(why))) => bail!("without {name}, {why}"),
        Some(why) => bail!("without {name}, {}", super::rejection(bricks[0], &why)),
    }
    if options.undo {
        return print_result(
            &options.cluster,
            json!({ "draining": false }),
            &format!("the drain of {name} is cancelled"),
        );
    }
    let ids = Vec::from_iter(bricks.iter().map(|brick| brick.0));
    if !options.wait {
        let text = format!(
            "{name} is draining {}; `brickyard status` shows the progress",
            counted(ids.len(), "brick", "bricks")
        );
        return print_result(&options.cluster, json!({ "draining": true, "bricks": ids }), &text);
    }
    let mut progress = BTreeMap::new();
    let mut stuck_since = BTreeMap::new();
    let left = |status: &ClusterStatus| {
        let mut steps = None;
        for brick in &bricks {
            let own = drain_left(
                status,
                *brick,
                progress.entry(*brick).or_default(),
                stuck_since.entry(*brick).or_default(),
            )?;
            steps = own.map(|own| own.steps + steps.unwrap_or(0)).or(steps);
        }
        Ok(steps.map(|steps| Left { steps, bytes: None }))
    };
    watch(admin, &options.cluster, left).await?;
    let text = format!(
        "{name} is empty: run `brickyard brick remove BRICK` for each of its bricks ({})",
        numbers(&bricks)
    );
    print_result(&options.cluster, json!({ "empty": true, "bricks": ids }), &text)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::id::{BootId, ChainEpoch, ClusterId, NodeId, StoreId};
    use wire::map::{Replica, ReplicaState};

    use super::*;

    /// Three hosts, each with a brick and a namespace server. The chains are on a and b, and on b and c.
    fn three_hosts() -> ClusterStatus {
        let mut status = ClusterStatus::of(ClusterMap::new(ClusterId([1; 16]), 2));
        for (number, host) in (0..).zip(["a", "b", "c"]) {
            let id = BrickId(number);
            let endpoint = format!("tls://10.0.0.{number}:7000").parse().unwrap();
            let brick = BrickInfo {
                id,
                store: StoreId([1; 16]),
                node: NodeId([1; 16]),
                host: host.into(),
                endpoint,
                boot: BootId(1),
                alive: true,
            };
            status.map.bricks.insert(id, brick);
            let server = ServerInfo {
                id: number.into(),
                endpoint,
                votes: true,
                leads: false,
                last_log_index: None,
                down: None,
                disk: None.into(),
            };
            status.servers.push(server);
        }
        for first in 0..2 {
            let members = [first, first + 1]
                .map(|brick| Replica { brick: BrickId(brick), state: ReplicaState::Serving });
            status.map.chains.insert(
                ChainId(first),
                Chain { id: ChainId(first), epoch: ChainEpoch(1), members: members.into() },
            );
        }
        status
    }

    #[test]
    fn host_may_stop_only_if_the_others_suffice() {
        let no_quorum = "the namespace would lose its quorum, with 1 of 3 servers";
        let no_data = "the data of chain 0 would be unavailable";
        let of = |status: &ClusterStatus, hosts: &[&str]| {
            obstacles(status, &Vec::from_iter(hosts.iter().map(|host| (*host).to_owned())))
        };
        let mut status = three_hosts();
        assert!(of(&status, &["a"]).is_empty() && of(&status, &["b"]).is_empty());
        assert_eq!(of(&status, &["a", "c"]), [no_quorum]);
        status.desired.maintenance.insert("b".to_owned());
        assert_eq!(of(&status, &["a"]), [no_data, no_quorum]);

        let mut status = three_hosts();
        status.map.chains.get_mut(&ChainId(0)).unwrap().members[1].state = ReplicaState::Syncing;
        assert_eq!(of(&status, &["a"]), [no_data]);
        status.servers[0].down = Some(wire::meta::Downtime { ms: 5000, at_least: false });
        assert_eq!(of(&status, &["c"]), [no_quorum]);
    }
}
