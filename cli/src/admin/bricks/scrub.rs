//! `brickyard brick scrub`: has bricks verify the checksum of every block.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::Args;
use files::units;
use serde_json::json;
use tokio::time::Instant;
use wire::brick::{BrickReply, BrickRequest, ScrubReport};
use wire::id::BrickId;
use wire::map::ClusterMap;
use wire::meta::BrickRejection;

use super::wait::{PAUSE, WAIT_LIMIT};
use super::{WAITS, background, print_result, rejection};
use crate::connect::connection::{Admin, ClusterOptions};
use crate::term::progress::ProgressLine;
use crate::term::show::{self, counted};

/// Options of `brickyard brick scrub`.
#[derive(Debug, Clone, Args)]
pub struct ScrubOptions {
    /// The bricks' numbers [default: all running bricks]
    #[arg(value_name = "BRICK", allow_negative_numbers = true)]
    pub bricks: Vec<u32>,
    /// Show the progress until the scrub is complete
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
}

pub(super) async fn scrub(options: &ScrubOptions) -> Result<ExitCode> {
    let admin = Admin::of(&options.cluster)?;
    let map = admin.map().await?;
    let bricks = to_scrub(&map, &options.bricks)?;
    background::require_running(&map)?;
    let mut rounds = Vec::with_capacity(bricks.len());
    for brick in &bricks {
        rounds.push(scrubbed(&admin, &map, *brick, true).await?.rounds);
    }
    if !options.wait {
        let text = format!(
            "scrubbing {}; `brickyard brick list` counts the corrupt blocks",
            counted(bricks.len(), "brick", "bricks")
        );
        return print_result(&options.cluster, json!({ "scrubbing": bricks.len() }), &text);
    }
    let reports = until_scrubbed(&admin, &map, &bricks, &rounds, !options.cluster.json).await?;
    until_reported(&admin, &bricks, &reports).await;
    let bad: u64 = reports.iter().map(|r| r.bad_chunks).sum();
    let lost: u64 = reports.iter().map(|r| r.lost_blocks).sum();
    let text = format!(
        "{} read: {} had bad blocks, {} could not be repaired",
        counted(bricks.len(), "brick", "bricks"),
        counted(bad, "chunk", "chunks"),
        counted(lost, "block", "blocks")
    );
    let value = json!({ "bricks": bricks.len(), "bad_chunks": bad, "lost_blocks": lost });
    _ = print_result(&options.cluster, value, &text)?;
    Ok(if lost == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The named bricks, which must all be alive. Without names, all bricks that are alive.
fn to_scrub(map: &ClusterMap, named: &[u32]) -> Result<Vec<BrickId>> {
    let named: BTreeSet<BrickId> = named.iter().copied().map(BrickId).collect();
    for brick in &named {
        match map.bricks.get(brick) {
            None => bail!("{}", rejection(*brick, &BrickRejection::Unknown)),
            Some(info) if !info.alive => {
                bail!(
                    "brick {brick} on {} is not alive, so it cannot be scrubbed: see `brickyard status`",
                    info.host
                )
            }
            Some(_) => {}
        }
    }
    let living: Vec<BrickId> = map.bricks.values().filter(|info| info.alive).map(|info| info.id).collect();
    if living.is_empty() {
        bail!("no brick is alive: see `brickyard status`");
    }
    Ok(if named.is_empty() { living } else { named.into_iter().collect() })
}

/// Waits until every brick has finished a scrub round. Shows the progress on a terminal.
async fn until_scrubbed(
    admin: &Admin,
    map: &ClusterMap,
    bricks: &[BrickId],
    rounds: &[u64],
    show: bool,
) -> Result<Vec<ScrubReport>> {
    let line = ProgressLine::new("scrubbing");
    loop {
        let mut reports = Vec::with_capacity(bricks.len());
        for brick in bricks {
            reports.push(scrubbed(admin, map, *brick, false).await?);
        }
        let ended =
            reports.iter().zip(rounds).all(|(report, before)| !report.running && report.rounds > *before);
        if show {
            let sum = |of: fn(&ScrubReport) -> u64| reports.iter().map(of).sum::<u64>();
            let (done, all) = (sum(|r| r.done_bytes), sum(|r| r.total_bytes).max(1));
            line.show_text(|| {
                format!("{}  {} read", show::bar(done as usize, all as usize), units::size(done))
            });
        }
        if ended {
            return Ok(reports);
        }
        // The scrubs go on without the namespace, so a missing answer ends nothing.
        if let Ok(map) = admin.map().await {
            background::require_running(&map).context(WAITS)?;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Waits until the bricks' heartbeats have carried the results to the namespace, so that `status` shows them. It does
/// not wait for a dead brick.
async fn until_reported(admin: &Admin, bricks: &[BrickId], reports: &[ScrubReport]) {
    let until = Instant::now() + WAIT_LIMIT;
    while Instant::now() < until {
        // If the namespace does not answer, `status` cannot show a stale result either.
        let Ok(status) = admin.status().await else { return };
        let is_reported = |brick: BrickId, ended: &ScrubReport| {
            let alive = status.map.is_alive(brick);
            let known = status.bricks.iter().find(|(of, _)| *of == brick);
            !alive || known.is_some_and(|(_, report)| report.scrub_rounds >= ended.rounds)
        };
        if bricks.iter().zip(reports).all(|(brick, ended)| is_reported(*brick, ended)) {
            return;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Queries a brick's scrubber. With `begin`, it also starts a round.
async fn scrubbed(admin: &Admin, map: &ClusterMap, brick: BrickId, begin: bool) -> Result<ScrubReport> {
    match admin.brick(map, brick, BrickRequest::Scrub { begin }).await? {
        BrickReply::Scrub(report) => Ok(report),
        other => bail!("unexpected reply from brick {brick}: {other:?}"),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::admin::bricks::tests::three_bricks;

    /// No scrub starts if one of the named bricks is unknown or dead.
    #[test]
    fn scrub_needs_live_bricks() {
        let none = ClusterMap { bricks: Default::default(), ..three_bricks() };
        assert!(to_scrub(&none, &[]).unwrap_err().to_string().contains("no brick is alive"));
        let map = three_bricks();
        assert_eq!(to_scrub(&map, &[]).unwrap(), [BrickId(0), BrickId(2)]);
        assert_eq!(to_scrub(&map, &[2, 0, 2]).unwrap(), [BrickId(0), BrickId(2)]);
        for (named, words) in
            [(99, "there is no brick 99: see `brickyard brick list`"), (1, "brick 1 on shelf is not alive")]
        {
            let error = to_scrub(&map, &[0, named]).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
    }
}
