//! `brickyard upgrade status`: lists every process with its version.

use anyhow::Result;
use clap::Args;
use serde_json::{Value, json};
use wire::meta::Versions;
use wire::version::{OLDEST_VERSION, PROTOCOL_VERSION, TooOld};

use super::listing::{Entry, Kind, Listing, RootOption};
use super::versions;
use crate::connect::connection::{Admin, ClusterOptions};
use crate::term::show::{Table, counted};

/// Options of `brickyard upgrade status`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    #[command(flatten)]
    control: RootOption,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Prints the listing.
pub async fn run(options: &Options) -> Result<()> {
    let admin = Admin::of(&options.cluster)?;
    let versions = versions::fetch(&admin).await?;
    let listing = Listing::complete(&admin, &versions, options.control.root.as_deref()).await?;
    if options.cluster.json {
        let (images, processes): (Vec<_>, Vec<_>) =
            listing.entries.iter().partition(|entry| entry.kind == Kind::Image);
        let as_json = |entries: Vec<&Entry>| entries.into_iter().map(Entry::as_json).collect::<Vec<Value>>();
        listing.print_json(json!({
            "cluster_version": listing.cluster,
            "protocol": PROTOCOL_VERSION,
            "processes": as_json(processes),
            "images": as_json(images),
        }));
        return Ok(());
    }
    let mut table = Table::new(&["process", "version"]);
    for entry in &listing.entries {
        table.row([entry.name.clone(), versions::describe(entry.version)]);
    }
    println!("cluster version {}\n\n{table}", listing.cluster);
    if let Some(note) = note_on_down(&listing.entries) {
        println!("{note}");
    }
    println!("{}", next_step(&versions, &listing));
    listing.note_if_unchecked();
    Ok(())
}

/// Names the processes that are down and not known to be upgraded. They do not prevent a finalization.
fn note_on_down(entries: &[Entry]) -> Option<String> {
    let is_behind = |entry: &&Entry| entry.kind == Kind::Down && entry.version < Some(PROTOCOL_VERSION);
    let names: Vec<&str> = entries.iter().filter(is_behind).map(|entry| entry.name.as_str()).collect();
    (!names.is_empty())
        .then(|| format!("These also need the new program before they return: {}.", names.join(", ")))
}

fn next_step(versions: &Versions, listing: &Listing) -> String {
    let (images, processes): (Vec<_>, Vec<_>) =
        listing.blockers().partition(|entry| entry.kind == Kind::Image);
    let is_finalized = listing.cluster >= PROTOCOL_VERSION;
    let then = if is_finalized { "." } else { ", and then run: brickyard upgrade finalize" };
    // After the finalization, only a daemon can still run an older program.
    let count = processes.iter().filter(|entry| !is_finalized || entry.kind == Kind::Daemon).count();
    if listing.cluster < OLDEST_VERSION {
        format!("No rolling upgrade is possible yet, because {}.", TooOld(listing.cluster))
    } else if versions::has_old_leader(versions) {
        "Upgrade the namespace servers first. The versions of mounts are known once the leader is upgraded."
            .to_owned()
    } else if count > 0 {
        format!("Upgrade {}{then}", counted(count, "more process", "more processes"))
    } else if !images.is_empty() {
        format!("Build and assign new system images{then}")
    } else if is_finalized {
        "The cluster has the newest version of this program. There is nothing to finalize.".to_owned()
    } else {
        "Every running process is upgraded. Next: brickyard upgrade finalize".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use wire::id::BrickId;
    use wire::meta::{Process, ProcessVersion};

    use super::*;

    #[test]
    fn a_brick_that_is_down_needs_the_new_program_too() {
        let note = |alive, version| {
            let process = Process::Brick { id: BrickId(2), host: "disk2".into(), alive };
            note_on_down(&[Entry::of_filesystem(&ProcessVersion { process, version })])
        };
        assert!(note(false, None).is_some_and(|note| note.contains("on disk2 (down)")));
        assert!(note(false, Some(OLDEST_VERSION)).is_some());
        assert_eq!(note(false, Some(PROTOCOL_VERSION)), None);
        assert_eq!(note(true, Some(OLDEST_VERSION)), None);
    }

    #[test]
    fn only_a_cluster_of_the_previous_release_gets_a_rolling_upgrade() {
        let advice = |cluster, version| {
            let process = Process::Brick { id: BrickId(2), host: "disk2".into(), alive: true };
            let versions =
                Versions { cluster, processes: vec![ProcessVersion { process, version: Some(version) }] };
            let entries = versions.processes.iter().map(Entry::of_filesystem).collect();
            next_step(&versions, &Listing { cluster, entries, root: None })
        };
        let previous = OLDEST_VERSION;
        assert!(advice(previous, previous).starts_with("Upgrade 1 more process"));
        assert!(advice(previous - 1, previous).contains("Offline upgrade"));
    }
}
