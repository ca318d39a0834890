//! `brickyard upgrade finalize`: raises the cluster version, or names what prevents that.
//!
//! The leader checks the servers and the mounts. It knows nothing of the control directory, so this command checks that
//! first.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use serde_json::json;
use tokio::time::{Instant, sleep};
use wire::meta::{Process, ProcessVersion, UpgradeRequest, Versions};
use wire::version::PROTOCOL_VERSION;

use super::listing::{Entry, Kind, Listing, RootOption};
use super::versions;
use crate::connect::connection::{Admin, ClusterOptions};

/// How long a new leader may need to hear from every brick and mount.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Options of `brickyard upgrade finalize`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Evict mounts that run an older program or do not answer; their unflushed data is lost. Go on despite older masters,
    /// agents, node daemons and system images. Servers are never overridden
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    control: RootOption,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Finalizes the upgrade, and prints the result.
pub async fn run(options: &Options) -> Result<()> {
    let admin = Admin::of(&options.cluster)?;
    finalize(&admin, options.control.root.as_deref(), options.force).await?.print(options.cluster.json);
    Ok(())
}

/// A finalization that has succeeded.
#[derive(Debug)]
pub struct Finalized {
    before: Listing,
    after: u16,
    evicted: Vec<Entry>,
}

/// Raises the cluster version.
pub async fn finalize(admin: &Admin, root: Option<&Path>, force: bool) -> Result<Finalized> {
    let reported = until_all_have_reported(admin).await?;
    let before = Listing::complete(admin, &reported, root).await?;
    // An older leader would finalize the upgrade to its own version, and evict mounts for that.
    ensure!(!versions::has_old_leader(&reported), "{}", rejection(&before));
    let is_blocked = before.blockers().any(|entry| matches!(entry.kind, Kind::Daemon | Kind::Image));
    ensure!(force || !is_blocked || before.cluster >= PROTOCOL_VERSION, "{}", rejection(&before));
    let after = versions::request(admin, UpgradeRequest::Finalize { force }).await?;
    // The control directory may be on a mount that was just evicted.
    let seen: Vec<Entry> = after.processes.iter().map(Entry::of_filesystem).collect();
    ensure!(
        after.cluster >= PROTOCOL_VERSION,
        "{}",
        rejection(&Listing { cluster: after.cluster, entries: seen, root: None })
    );
    let evicted =
        seen.into_iter().filter(|entry| force && entry.kind == Kind::Mount && entry.blocks()).collect();
    Ok(Finalized { before, after: after.cluster, evicted })
}

impl Finalized {
    pub fn print(&self, as_json: bool) {
        let Finalized { before, after, evicted } = self;
        let is_old = |entry: &&Entry| {
            matches!(entry.kind, Kind::Daemon | Kind::Image | Kind::Down)
                && entry.version.is_some_and(|version| version < PROTOCOL_VERSION)
        };
        let still_old = before.entries.iter().filter(is_old);
        if as_json {
            before.print_json(json!({
                "cluster_version": after,
                "previous": before.cluster,
                "evicted": Vec::from_iter(evicted.iter().map(Entry::as_json)),
                "still_old": Vec::from_iter(still_old.map(Entry::as_json)),
            }));
            return;
        }
        evicted.iter().for_each(|entry| println!("evicted {}", entry.name));
        still_old.for_each(|entry| println!("still to upgrade: {}", entry.with_version()));
        before.note_if_unchecked();
        if before.cluster == *after {
            println!("the cluster version is {after} already");
        } else {
            println!("the cluster version has risen from {} to {after}", before.cluster);
        }
    }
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

/// The error that names the blockers, with the advice for the kind that comes first in an upgrade.
fn rejection(listing: &Listing) -> String {
    let has = |kind| listing.blockers().any(|entry| entry.kind == kind);
    let advice = if has(Kind::Server) {
        "Start each server with the new program, or remove it from the cluster"
    } else if has(Kind::Mount) {
        "Upgrade or unmount them, or evict them with --force"
    } else if has(Kind::Daemon) {
        "Restart them with the new program, or override them with --force"
    } else {
        "A node that is installed again would get that program: build and assign a new image, or give --force"
    };
    let names: Vec<String> = listing.blockers().map(Entry::with_version).collect();
    format!("the cluster version stays {}, because {}. {advice}", listing.cluster, names.join("; "))
}
