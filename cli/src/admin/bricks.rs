//! The subcommands of `brickyard brick` for a running cluster. The namespace decides which replicas move. These commands
//! send the requests and show the progress.

pub mod background;
mod drain;
mod hosts;
mod rebalance;
mod remove;
mod scrub;
mod settings;
mod wait;

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use health::bricks::named;
use serde_json::json;
use wire::id::BrickId;
use wire::meta::{BrickRejection, ClusterReply, ClusterRequest, Order, PoolChange};

use crate::admin::pools::{self, DiskClass};
use crate::admin::{placement, status};
use crate::connect::connection::{self, Admin, ClusterOptions};
use crate::term::show::counted;

/// The start of the error of a command that has ordered work, and cannot wait for it.
pub(super) const WAITS: &str = "the work is ordered, and waits";

/// The subcommands for the bricks of a running cluster.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Show all bricks
    List(ClusterOptions),
    /// List the files that have data on these bricks, and say which cannot be read without them
    Files(placement::FilesOptions),
    /// Show the bricks that have a file's data
    Locate(placement::LocateOptions),
    /// Move all data off a brick or a host, so that it can be removed
    Drain(drain::DrainOptions),
    /// Say whether a host may stop now; exits with 1 if data or the namespace would become unavailable
    CanStop(hosts::CanStopOptions),
    /// Put a host into maintenance: its bricks are not replaced while they are down
    Maintenance(hosts::MaintenanceOptions),
    /// Pause, limit or resume all background work, or show its limit
    Background(background::Options),
    /// Remove a drained or permanently lost brick from the cluster
    Remove(remove::RemoveOptions),
    /// Admit a brick whose disk was rolled back, and resync it
    TakeBack(TakeBackOptions),
    /// Give every brick its share of the chains, for example after bricks were added
    Rebalance(rebalance::RebalanceOptions),
    /// Verify the checksum of every block now, and repair corrupt blocks
    Scrub(scrub::ScrubOptions),
    /// Show or change how bricks are repaired
    Settings(settings::SettingsOptions),
    /// Give bricks a disk class; their replicas then leave the pools of other disk classes
    SetClass(SetClassOptions),
}

/// Options of `brickyard brick set-class`.
#[derive(Debug, Clone, Args)]
pub struct SetClassOptions {
    /// The disk class, such as ssd or hdd; or none
    #[arg(value_name = "CLASS", value_parser = pools::disk_class)]
    pub class: DiskClass,
    /// The bricks' numbers
    #[arg(value_name = "BRICK", required = true, allow_negative_numbers = true)]
    pub bricks: Vec<u32>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Options of `brickyard brick take-back`.
#[derive(Debug, Clone, Args)]
pub struct TakeBackOptions {
    /// The brick's number
    #[arg(value_name = "BRICK", allow_negative_numbers = true)]
    pub brick: u32,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Runs a subcommand.
///
/// # Errors
/// The request is rejected, or the cluster does not answer.
pub fn run(command: Command) -> Result<ExitCode> {
    connection::runtime()?.block_on(async {
        match command {
            Command::List(cluster) => list(&cluster).await,
            Command::Files(options) => placement::files(&options).await,
            Command::Locate(options) => placement::locate(&options).await,
            Command::Drain(options) => drain::drain(&options).await,
            Command::CanStop(options) => hosts::can_stop(&options).await,
            Command::Maintenance(options) => hosts::maintenance(&options).await,
            Command::Background(options) => background::run(&options).await,
            Command::Remove(options) => remove::remove(&options).await,
            Command::TakeBack(options) => take_back(&options).await,
            Command::Rebalance(options) => rebalance::rebalance(&options).await,
            Command::Scrub(options) => scrub::scrub(&options).await,
            Command::Settings(options) => settings::settings(&options).await,
            Command::SetClass(options) => set_class(options).await,
        }
    })
}

async fn list(cluster: &ClusterOptions) -> Result<ExitCode> {
    let found = Admin::of(cluster)?.status().await?;
    if cluster.json {
        println!("{:#}", status::bricks_as_json(&found));
    } else {
        print!("{}", status::bricks_as_text(&found));
    }
    Ok(ExitCode::SUCCESS)
}

async fn set_class(
    SetClassOptions { class: DiskClass(class), bricks, cluster }: SetClassOptions,
) -> Result<ExitCode> {
    let ids = Vec::from_iter(BTreeSet::from_iter(bricks.into_iter().map(BrickId)));
    let value = json!({ "bricks": Vec::from_iter(ids.iter().map(|id| id.0)), "disk_class": class });
    let what = class.as_ref().map_or("no disk class".to_owned(), |class| format!("the disk class {class}"));
    let text = format!("{} {what}", counted(ids.len(), "brick has", "bricks have"));
    pools::change(&Admin::of(&cluster)?, PoolChange::SetDiskClass { bricks: ids, class }).await?;
    print_result(&cluster, value, &text)
}

async fn take_back(options: &TakeBackOptions) -> Result<ExitCode> {
    let admin = Admin::of(&options.cluster)?;
    let brick = BrickId(options.brick);
    if admin.status().await?.map.is_alive(brick) {
        bail!("brick {brick} is alive: it is already admitted");
    }
    send(&admin, brick, ClusterRequest::ForceAdmit(brick)).await?;
    let text = format!(
        "brick {brick} will be admitted with its current disk at its next registration; data that only its newer \
         state had is lost"
    );
    print_result(&options.cluster, json!({ "taken_back": true }), &text)
}

/// Sends an order. Returns why it was rejected, if it was.
pub(crate) async fn order(admin: &Admin, order: Order) -> Result<Option<BrickRejection>> {
    match admin.cluster(ClusterRequest::Order(wire::version::Added(order))).await? {
        ClusterReply::Done => Ok(None),
        ClusterReply::Rejected(why) => Ok(Some(why)),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

pub(crate) fn print_result(
    cluster: &ClusterOptions,
    value: serde_json::Value,
    text: &str,
) -> Result<ExitCode> {
    if cluster.json {
        println!("{value:#}");
    } else {
        println!("{text}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Sends a request about one brick.
async fn send(admin: &Admin, brick: BrickId, request: ClusterRequest) -> Result<()> {
    match admin.cluster(request).await? {
        ClusterReply::Done => Ok(()),
        ClusterReply::Rejected(why) => bail!("{}", rejection(brick, &why)),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

/// The message for a rejected request, with advice.
pub(crate) fn rejection(brick: BrickId, why: &BrickRejection) -> String {
    match why {
        BrickRejection::Unknown => format!("there is no brick {brick}: see `brickyard brick list`"),
        BrickRejection::HoldsChains(chains) => format!(
            "brick {brick} holds replicas of {}: drain it first with `brickyard brick drain {brick} --wait`, or give \
             --force if it is dead and will not come back",
            named(chains)
        ),
        BrickRejection::Alive => {
            format!(
                "brick {brick} is alive: drain it with `brickyard brick drain {brick} --wait`; --force is for dead \
                 bricks"
            )
        }
        BrickRejection::OnlyCopy(chains) => format!(
            "no other brick has all data of {}: removing brick {brick} would lose it; bring it back, or the brick \
             whose replica is `last-serving`",
            named(chains)
        ),
        BrickRejection::TooFewBricks { remaining: left, replicas } => {
            format!(
                "{} would be left for {}: add a brick first",
                counted(*left, "brick", "bricks"),
                counted(*replicas, "replica", "replicas")
            )
        }
        BrickRejection::Pool(wire::version::Added(why @ wire::meta::PoolRejection::FewerHosts(_))) => {
            format!("without brick {brick}, {why}, or give --force")
        }
        BrickRejection::Pool(why) => format!("without brick {brick}, {}", why.0),
        BrickRejection::HandoffPending(Some(chunks)) => drain::leftovers_text(brick, *chunks),
        BrickRejection::HandoffPending(None) => format!(
            "brick {brick} has not yet reported whether it has freed all its chunks: `brickyard brick drain {brick} \
             --wait` waits for that"
        ),
    }
}

#[cfg(test)]
mod tests {
    use wire::id::ChainId;
    use wire::map::ClusterMap;

    use super::*;

    #[test]
    fn rejections_give_advice() {
        let chains: Vec<ChainId> = (1..20).map(ChainId).collect();
        let text = rejection(BrickId(7), &BrickRejection::HoldsChains(chains.clone()));
        assert!(text.contains("brick drain 7") && text.contains("and 11 more"), "{text}");
        let text = rejection(BrickId(7), &BrickRejection::OnlyCopy(chains[..1].to_vec()));
        assert!(text.contains("data of chain 1:"), "{text}");
        let text = rejection(BrickId(7), &BrickRejection::TooFewBricks { remaining: 1, replicas: 2 });
        assert!(text.contains("1 brick would") && text.contains("add a brick"), "{text}");
    }

    /// Three bricks in no chain, of which 1 is down.
    pub(super) fn three_bricks() -> ClusterMap {
        use wire::id::{BootId, ClusterId, NodeId, StoreId};
        use wire::map::BrickInfo;
        let mut map = ClusterMap::new(ClusterId([1; 16]), 1);
        for brick in 0..3 {
            let info = BrickInfo {
                id: BrickId(brick),
                store: StoreId([0; 16]),
                node: NodeId([0; 16]),
                host: "shelf".to_owned(),
                endpoint: wire::net::Endpoint::Memory(1),
                boot: BootId(1),
                alive: brick != 1,
            };
            map.bricks.insert(BrickId(brick), info);
        }
        map
    }
}
