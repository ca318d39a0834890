//! `brickyard pool create|list|set|remove`. The namespace checks each change, and moves the replicas.

use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::{ArgGroup, Args, Subcommand};
use namespace::bricks::chain::pools::{Copies, check_fit};
use serde_json::json;
use wire::coded::Code;
use wire::id::BrickId;
use wire::map::{ClusterMap, Pool, Redundancy};
use wire::meta::{
    ClusterReply, ClusterRequest, MAX_CLASS_NAME_BYTES, PoolChange, PoolRejection, PoolReply, PoolRequest,
};
use wire::net::CallError;
use wire::status::Status;
use wire::version::Added;

use super::bricks::print_result;
use super::status::pools as shown;
use crate::connect::connection::{self, Admin, ClusterOptions};

/// The subcommands of `brickyard pool`.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Create a pool with copies, or with an erasure code
    ///
    /// It stores nothing until a storage class names it. Pools that share bricks share their space.
    Create(CreateOptions),
    /// Show each pool's space, and how many more failures it survives
    List(ClusterOptions),
    /// Change a pool's copies, disk class or limit for one host; its data moves in the background
    Set(SetOptions),
    /// Remove a pool that no class and no file uses
    Remove {
        /// The pool
        name: String,
        /// The cluster
        #[command(flatten)]
        cluster: ClusterOptions,
    },
}

/// Options of `brickyard pool create`.
#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("redundancy").required(true).args(["copies", "code"])))]
pub struct CreateOptions {
    /// The name of the new pool
    name: String,
    /// Keep this many copies, 1 to 3, on different hosts
    #[arg(long, value_name = "N")]
    copies: Option<u8>,
    /// Store K pieces of data with M of parity, such as 4+2, which survives the loss of any M; K is 2 to 16, and M 1 to 4
    #[arg(long, value_name = "K+M")]
    code: Option<Code>,
    /// With --code: the most pieces of a stripe on one host, up to M [default: 1]
    #[arg(long, value_name = "N", conflicts_with = "copies")]
    per_host: Option<u8>,
    /// Use only the bricks of this disk class [default: any]
    #[arg(long, value_name = "CLASS", value_parser = disk_class)]
    disks: Option<DiskClass>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Options of `brickyard pool set`.
#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true).args(["copies", "per_host", "disks"])))]
pub struct SetOptions {
    /// The pool
    name: String,
    /// Keep this many copies, 1 to 3; with `auto`, the pool `default` gets its second copy when a second disk exists
    #[arg(long, value_name = "N", value_parser = copies)]
    copies: Option<CopyCount>,
    /// For a code: the most pieces of a stripe on one host
    #[arg(long, value_name = "N")]
    per_host: Option<u8>,
    /// Use only the bricks of this disk class, or any
    #[arg(long, value_name = "CLASS", value_parser = disk_class)]
    disks: Option<DiskClass>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// The value of `pool set --copies`.
#[derive(Debug, Clone, Copy)]
enum CopyCount {
    Exactly(u8),
    Auto,
}

fn copies(text: &str) -> Result<CopyCount, &'static str> {
    if text == "auto" {
        Ok(CopyCount::Auto)
    } else {
        text.parse().map(CopyCount::Exactly).map_err(|_| "give 1, 2, 3 or auto")
    }
}

/// A disk class in lower case. `None` stands for the words `any` and `none`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskClass(pub Option<String>);

/// Parses a disk class. A brick checks it here before it uses its join token.
///
/// # Errors
/// The namespace would reject the name.
pub fn disk_class(text: &str) -> Result<DiskClass, String> {
    let name = text.trim().to_ascii_lowercase();
    let is_valid = name.len() <= MAX_CLASS_NAME_BYTES
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    match name.as_str() {
        "any" | "none" => Ok(DiskClass(None)),
        _ if is_valid => Ok(DiskClass(Some(name))),
        _ => Err(PoolRejection::BadName(text.to_owned()).to_string()),
    }
}

/// Runs a subcommand.
///
/// # Errors
/// The request is rejected, or the cluster does not answer.
pub fn run(command: Command) -> Result<ExitCode> {
    connection::runtime()?.block_on(async {
        match command {
            Command::Create(options) => create(options).await,
            Command::List(cluster) => {
                let status = Admin::of(&cluster)?.status().await?;
                let value = json!({ "pools": shown::as_json(&status) });
                print_result(&cluster, value, shown::as_text(&status).trim_end())
            }
            Command::Set(SetOptions { name, copies, per_host, disks, cluster }) => {
                let disks = disks.map(|class| class.0);
                let copies = match copies {
                    Some(CopyCount::Exactly(copies)) => Some(copies),
                    Some(CopyCount::Auto) => {
                        await_second_disk(&Admin::of(&cluster)?, &name).await.map(|()| None)?
                    }
                    None => None,
                };
                let change = PoolChange::SetPool { name: name.clone(), copies, per_host, disks };
                change_and_show(&cluster, &name, change, "; `brickyard status` shows the moves of its data")
                    .await
            }
            Command::Remove { name, cluster } => {
                change(&Admin::of(&cluster)?, PoolChange::RemovePool(name.clone())).await?;
                print_result(&cluster, json!({ "removed": name }), &format!("the pool {name} is removed"))
            }
        }
    })
}

async fn await_second_disk(admin: &Admin, name: &str) -> Result<()> {
    let map = admin.map().await?;
    anyhow::ensure!(
        map.pool_named(name).is_some_and(|pool| pool.id == wire::id::PoolId::DEFAULT),
        "only the pool default takes --copies auto"
    );
    anyhow::ensure!(map.version() >= wire::version::VERDICT, "run `brickyard upgrade finalize` first");
    send(admin, ClusterRequest::Order(Added(wire::meta::Order::AwaitSecondDisk(Added(()))))).await.map(drop)
}

async fn create(
    CreateOptions { name, copies, code, per_host, disks, cluster }: CreateOptions,
) -> Result<ExitCode> {
    let redundancy = match (code, copies) {
        (Some(code), _) => Redundancy::Coded { code, per_host: per_host.unwrap_or(1) },
        (None, Some(copies)) => Redundancy::Copies(copies),
        (None, None) => bail!("give --copies N or --code K+M"),
    };
    let disks = disks.and_then(|class| class.0);
    let change = PoolChange::CreatePool { name: name.clone(), disks, redundancy };
    change_and_show(&cluster, &name, change, "; `brickyard class create` puts it to use").await
}

/// Prints the pool as the namespace has stored it, and then `advice`.
async fn change_and_show(
    cluster: &ClusterOptions,
    name: &str,
    new: PoolChange,
    advice: &str,
) -> Result<ExitCode> {
    let admin = Admin::of(cluster)?;
    change(&admin, new).await?;
    let status = admin.status().await?;
    let Some(pool) = status.map.pool_named(name) else { bail!("the pool {name} has just been removed") };
    let disks = pool.disks.map_or("any disks".to_owned(), |class| format!("{class} disks"));
    let text =
        format!("the pool {name} has {} on {disks}{advice}", health::protection::in_words(pool.redundancy));
    print_result(
        cluster,
        shown::pool_as_json(&status, &health::protection::Protection::of(&status), &pool),
        &text,
    )
}

/// Sends a request. A filesystem error is shown as its bare reason.
pub(super) async fn send(admin: &Admin, request: ClusterRequest) -> Result<ClusterReply> {
    admin.cluster(request).await.map_err(|error| match error.downcast_ref().and_then(CallError::status) {
        Some(Status::Fs(reason)) => anyhow::anyhow!("{reason}"),
        _ => error,
    })
}

/// A warning for each pool of a brick that cannot hold one chain or group without it.
pub(super) fn short_without(map: &ClusterMap, brick: BrickId) -> Vec<String> {
    let warning = |pool: Pool<'_>| {
        let lacking = match check_fit(map, &pool, Copies::Anywhere, |other| other.id != brick).err()? {
            PoolRejection::TooFewHosts { .. } => "machines",
            _ => "bricks",
        };
        let effect = match pool.redundancy {
            Redundancy::Copies(_) => "its lost replicas are not replaced",
            Redundancy::Coded { .. } => {
                "no file can be converted into it, and its lost fragments are not rebuilt,"
            }
        };
        Some(format!(
            "the pool {} has too few {lacking} left for {}: {effect} until you add {lacking}",
            pool.name,
            health::protection::in_words(pool.redundancy)
        ))
    };
    map.all_pools().filter(|pool| map.accepts(pool.id, brick)).filter_map(warning).collect()
}

/// Sends a request about pools or classes. A rejection is an error.
pub(super) async fn ask(admin: &Admin, request: PoolRequest) -> Result<PoolReply> {
    match send(admin, ClusterRequest::Pools(Added(request))).await? {
        ClusterReply::Pools(Added(PoolReply::Rejected(why))) => Err(why.into()),
        ClusterReply::Pools(Added(reply)) => Ok(reply),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

/// Changes pools, disk classes or storage classes.
///
/// # Errors
/// The change is rejected, or the cluster does not answer.
pub async fn change(admin: &Admin, change: PoolChange) -> Result<()> {
    match ask(admin, PoolRequest::Change(change)).await? {
        PoolReply::Done => Ok(()),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_classes_have_one_spelling() {
        assert_eq!(disk_class(" NVMe "), Ok(DiskClass(Some("nvme".to_owned()))));
        assert_eq!(["any", "None"].map(disk_class), [Ok(DiskClass(None)), Ok(DiskClass(None))]);
        for wrong in ["", "-a", "a b", "a\n=b", "ß", &"a".repeat(33)] {
            assert!(disk_class(wrong).is_err(), "{wrong:?}");
        }
    }
}
