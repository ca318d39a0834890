//! `--wait` of a drain or a rebalance: polls the status, and shows the progress.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::Instant;
use wire::meta::ClusterStatus;

use super::{WAITS, background};
use crate::admin::status;
use crate::connect::connection::{Admin, ClusterOptions};
use crate::term::progress::Progress;
use crate::term::progress::ProgressLine;
use crate::term::show::{self, counted};

/// The interval of the progress poll.
pub(super) const PAUSE: Duration = Duration::from_millis(250);
/// `--wait` fails when the namespace has not answered, or a drained brick has freed nothing, for this long.
pub(super) const WAIT_LIMIT: Duration = Duration::from_secs(60);

/// The remaining work of a drain or rebalance.
pub(super) struct Left {
    /// Steps to do.
    pub steps: usize,
    /// The total bytes and the bytes done, if known.
    pub bytes: Option<(u64, u64)>,
}

/// Polls the status until `left` returns `None`. Shows a progress bar on a terminal.
pub(super) async fn watch(
    admin: &Admin,
    cluster: &ClusterOptions,
    mut left: impl FnMut(&ClusterStatus) -> Result<Option<Left>>,
) -> Result<()> {
    let line = ProgressLine::new("waiting");
    let mut most = 0;
    let begun = Instant::now();
    let mut answered = begun;
    loop {
        match admin.status().await {
            Ok(status) => {
                answered = Instant::now();
                let Some(left) = left(&status)? else { break };
                background::require_running(&status.map).context(WAITS)?;
                most = most.max(left.steps);
                if !cluster.json {
                    line.show_text(|| progress_line(&left, most, begun.elapsed(), &status));
                }
            }
            // The namespace may be restarting, and then resumes the work.
            Err(error) if answered.elapsed() >= WAIT_LIMIT => {
                return Err(error).context("the operation continues, but its progress is unknown");
            }
            Err(_) => {}
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// The progress line: in bytes if they are known, or else in steps.
fn progress_line(left: &Left, most: usize, elapsed: Duration, status: &ClusterStatus) -> String {
    match left.bytes {
        Some((total, done)) if total > 0 => {
            let bar = show::bar(done as usize, total as usize);
            let progress = Progress { total, done, elapsed };
            format!("{bar}  {progress}; {} left", counted(left.steps, "chain", "chains"))
        }
        _ => format!("{}  {}", show::bar(most - left.steps, most), status::resyncs_as_text(status)),
    }
}
