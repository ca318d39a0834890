//! `brickyard brick rebalance`: gives every brick its share of the chains.

use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::Args;
use serde_json::json;
use wire::meta::{ClusterReply, ClusterRequest, ClusterStatus};

use super::wait::{Left, watch};
use super::{WAITS, background, print_result};
use crate::admin::status;
use crate::connect::connection::{Admin, ClusterOptions};
use crate::term::show;

/// Options of `brickyard brick rebalance`.
#[derive(Debug, Clone, Args)]
pub struct RebalanceOptions {
    /// Stop rebalancing, which then does not begin by itself for a day; running copies finish
    #[arg(long)]
    pub stop: bool,
    /// Show the progress until every brick has its share
    #[arg(long, conflicts_with = "stop")]
    pub wait: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
}

pub(super) async fn rebalance(options: &RebalanceOptions) -> Result<ExitCode> {
    let admin = Admin::of(&options.cluster)?;
    match admin.cluster(ClusterRequest::Rebalance { on: !options.stop }).await? {
        ClusterReply::Done => {}
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
    if options.stop {
        return print_result(&options.cluster, json!({ "rebalancing": false }), "rebalancing is stopped");
    }
    if options.wait {
        watch(&admin, &options.cluster, |status| {
            if status.desired.rebalancing {
                require_moves(status).context(WAITS)?;
            }
            let left = || Left { steps: status::unevenness(status).max(1), bytes: None };
            Ok(status.desired.rebalancing.then(left))
        })
        .await?;
        return print_result(&options.cluster, json!({ "even": true }), "every brick has its share");
    }
    let text = match require_moves(&admin.status().await?) {
        Ok(()) => "replicas are being moved; `brickyard status` shows the progress".to_owned(),
        Err(why) => format!("{WAITS}: {why}"),
    };
    print_result(&options.cluster, json!({ "rebalancing": true }), &text)
}

/// Fails while a rebalance begins no move.
fn require_moves(status: &ClusterStatus) -> Result<()> {
    if let Some(host) = status.desired.maintenance.first().map(|host| show::plain(host)) {
        bail!("{host} is in maintenance: `brickyard brick maintenance {host} --end` ends it");
    }
    background::require_running(&status.map)
}
