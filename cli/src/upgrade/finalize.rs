//! `brickyard upgrade finalize`: raises the cluster version, or names the processes that prevent that.

use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use serde_json::json;
use tokio::time::{Instant, sleep};
use wire::meta::{Process, ProcessVersion, UpgradeRequest, Versions};
use wire::version::PROTOCOL_VERSION;

use super::versions;
use crate::connect::connection::{Admin, ClusterOptions};

/// How long a new leader may need to hear from every brick and mount.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Options of `brickyard upgrade finalize`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Evict mounts that run an older program or do not answer. Their unflushed data is lost. Servers are never overridden
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub cluster: ClusterOptions,
}

/// Finalizes the upgrade, and prints the result.
pub async fn run(options: &Options) -> Result<()> {
    let admin = Admin::of(&options.cluster)?;
    let before = until_all_have_reported(&admin).await?.cluster;
    let after = versions::request(&admin, UpgradeRequest::Finalize { force: options.force }).await?;
    if after.cluster < PROTOCOL_VERSION {
        bail!("{}", rejection(&after));
    }
    let evicted = after.blockers(after.cluster).filter(|entry| options.force && is_mount(entry));
    if options.cluster.json {
        let evicted: Vec<_> = evicted.map(super::status::as_json).collect();
        println!("{}", json!({ "cluster_version": after.cluster, "previous": before, "evicted": evicted }));
        return Ok(());
    }
    for entry in evicted {
        println!("evicted {}", versions::name(&entry.process));
    }
    if before == after.cluster {
        println!("the cluster version is {before} already");
    } else {
        println!("the cluster version has risen from {before} to {}", after.cluster);
    }
    Ok(())
}

/// Waits briefly while the only obstacles are processes whose version the leader has not learned yet.
async fn until_all_have_reported(admin: &Admin) -> Result<Versions> {
    let deadline = Instant::now() + REPORT_TIMEOUT;
    loop {
        let versions = versions::fetch(admin).await?;
        let has_unknown = versions.blockers(PROTOCOL_VERSION).any(|entry| entry.version.is_none());
        let has_old_server =
            versions.blockers(PROTOCOL_VERSION).any(|entry| entry.version.is_some() && !is_mount(entry));
        if !has_unknown || has_old_server || Instant::now() >= deadline {
            return Ok(versions);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn is_mount(entry: &ProcessVersion) -> bool {
    matches!(entry.process, Process::Mount { .. })
}

/// The error that names the blocking processes.
fn rejection(versions: &Versions) -> String {
    let blockers: Vec<_> = versions.blockers(PROTOCOL_VERSION).collect();
    let name = |entry: &&ProcessVersion| match entry.version {
        Some(_) => format!("{} runs {}", versions::name(&entry.process), versions::describe(entry.version)),
        None => format!("{} has not reported its version", versions::name(&entry.process)),
    };
    let advice = if blockers.iter().all(|entry| is_mount(entry)) {
        "Upgrade or unmount them, or evict them with --force"
    } else {
        "Start each server with the new program, or remove it from the cluster"
    };
    let names: Vec<String> = blockers.iter().map(name).collect();
    format!("the cluster version stays {}, because {}. {advice}", versions.cluster, names.join("; "))
}
