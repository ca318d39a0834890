//! `brickyard brick background`: the one limit on resyncs, scrubs, conversions, merges and garbage collection.

use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use clap::Args;
use files::units;
use health::bricks::is_paused;
use serde_json::{Value, json};
use wire::map::ClusterMap;
use wire::meta::Order;
use wire::rate_limit::BackgroundRate;

use super::{order, print_result};
use crate::connect::connection::{Admin, ClusterOptions};

/// The lowest limit, in bytes per second.
const SLOWEST_RATE: u64 = 1 << 20;

/// Options of `brickyard brick background`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// `pause`, `resume`, or the bytes per second for each brick and each worker, such as 10M
    #[arg(value_name = "pause|resume|SIZE", value_parser = rate)]
    rate: Option<BackgroundRate>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

fn rate(text: &str) -> Result<BackgroundRate, String> {
    match (text, units::parse_size(text)) {
        ("pause", _) => Ok(BackgroundRate::Paused),
        ("resume", _) => Ok(BackgroundRate::Normal),
        (_, Ok(bytes_per_second @ SLOWEST_RATE..)) => Ok(BackgroundRate::Limited { bytes_per_second }),
        _ => Err("give pause, resume, or a rate of 1M or more".to_owned()),
    }
}

pub(super) async fn run(options: &Options) -> Result<ExitCode> {
    let admin = Admin::of(&options.cluster)?;
    if let Some(rate) = options.rate
        && let Some(why) = order(&admin, Order::Background(rate)).await?
    {
        bail!("unexpected reply from the namespace: {why:?}");
    }
    let rate = *admin.map().await?.background;
    print_result(&options.cluster, as_json(rate), &as_text(rate))
}

/// Fails a command that would wait for paused work.
///
/// # Errors
/// Background work is paused.
pub fn require_running(map: &ClusterMap) -> Result<()> {
    ensure!(!is_paused(map), "background work is paused: `brickyard brick background resume` continues it");
    Ok(())
}

/// The limit in words.
pub fn as_text(rate: BackgroundRate) -> String {
    match rate {
        BackgroundRate::Normal => "background work runs at its normal rates".to_owned(),
        BackgroundRate::Limited { bytes_per_second } => {
            format!(
                "background work is limited to {} a second on each brick and worker",
                units::size(bytes_per_second)
            )
        }
        BackgroundRate::Paused => "background work is paused, and so are repairs".to_owned(),
    }
}

/// The limit as JSON.
pub fn as_json(rate: BackgroundRate) -> Value {
    let limit = match rate {
        BackgroundRate::Limited { bytes_per_second } => Some(bytes_per_second),
        BackgroundRate::Normal | BackgroundRate::Paused => None,
    };
    json!({ "paused": rate == BackgroundRate::Paused, "bytes_per_second": limit })
}
