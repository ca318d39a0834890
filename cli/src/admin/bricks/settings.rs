//! `brickyard brick settings`: when bricks are replaced, and how data spreads.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use files::units;
use serde_json::json;
use wire::meta::{ClusterReply, ClusterRequest, SettingsChange};

use super::print_result;
use crate::connect::connection::{Admin, ClusterOptions};

/// The lowest `--repair-after`. A restarting brick is down for about this long.
const SHORTEST_REPAIR: Duration = Duration::from_secs(3);

/// Options of `brickyard brick settings`.
#[derive(Debug, Clone, Args)]
pub struct SettingsOptions {
    /// Replace the replicas of a brick that has been dead for this long, such as 90s, 5m, 2h or 1d; at least 3s
    #[arg(long, value_name = "TIME", value_parser = repair_after)]
    pub repair_after: Option<Duration>,
    /// The same for a brick that has stopped cleanly or with its whole host [default: 30m, or a changed --repair-after]
    #[arg(long, value_name = "TIME", value_parser = repair_after)]
    pub restart_after: Option<Duration>,
    /// Whether data spreads by itself when the bricks are uneven
    #[arg(long, value_name = "on|off", value_parser = clap::builder::BoolishValueParser::new(), hide_possible_values = true)]
    pub auto_rebalance: Option<bool>,
    /// The most resyncs in which one brick takes part at a time
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub copies_at_a_time: Option<u32>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Parses `--repair-after`.
fn repair_after(text: &str) -> Result<Duration, String> {
    let time = units::parse_seconds(text)?;
    if time < SHORTEST_REPAIR {
        return Err(format!(
            "give {}s or more: a restarting brick is down for that long, and a shorter time would copy all its data \
             at every restart",
            SHORTEST_REPAIR.as_secs()
        ));
    }
    Ok(time)
}

pub(super) async fn settings(options: &SettingsOptions) -> Result<ExitCode> {
    let admin = Admin::of(&options.cluster)?;
    let change = SettingsChange {
        repair_after_ms: options.repair_after.map(|t| t.as_secs() * 1000),
        syncs_per_brick: options.copies_at_a_time,
        restart_after_ms: options.restart_after.map(|t| t.as_secs() * 1000).into(),
        manual_rebalancing: options.auto_rebalance.map(|on| !on).into(),
    };
    if change != SettingsChange::default() {
        match admin.cluster(ClusterRequest::Configure(change)).await? {
            ClusterReply::Done => {}
            other => bail!("unexpected reply from the namespace: {other:?}"),
        }
    }
    let wishes = admin.status().await?.desired;
    let text = format!(
        "repair after {} s, {} copies at a time on a brick\nafter a clean stop or with the whole host: {} s; automatic \
         rebalancing is {}",
        wishes.repair_after_ms / 1000,
        wishes.syncs_per_brick,
        wishes.restart_wait_ms() / 1000,
        if *wishes.manual_rebalancing { "off" } else { "on" }
    );
    let value = json!({
        "repair_after_ms": wishes.repair_after_ms,
        "copies_at_a_time": wishes.syncs_per_brick,
        "restart_after_ms": wishes.restart_wait_ms(),
        "auto_rebalance": !*wishes.manual_rebalancing,
    });
    print_result(&options.cluster, value, &text)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// A brick that only restarts must not be replaced.
    #[test]
    fn repair_after_has_a_minimum() {
        assert_eq!(repair_after("2d").unwrap(), Duration::from_secs(172_800));
        assert!(repair_after("5").unwrap_err().contains("s, m, h or d"));
        assert_eq!(repair_after("3s").unwrap(), Duration::from_secs(3));
        for short in ["0s", "0h", "2s"] {
            assert!(repair_after(short).unwrap_err().contains("3s or more"), "{short}");
        }
    }
}
