//! `brickyard upgrade run`: upgrades the nodes, and says what is left. The crate `nodes` does the work.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use files::names::same_host;
use files::units;
use nodes::image::Program;
use nodes::inventory::Inventory;
use nodes::upgrade::{self, Reached};
use nodes::{Site, agents, inventory};
use wire::version::PROTOCOL_VERSION;

use super::listing::{Entry, Kind, Listing};
use super::{finalize, versions};
use crate::connect::control_directory::ControlOptions;
use crate::node_admin::running::print_step;
use crate::node_admin::storage::StorageOptions;
use crate::node_admin::{self, own_host};
use crate::process::signals::stop_on_signal_or_hangup;

/// Options of `brickyard upgrade run`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Groups, nodes and ranges such as 'n[01-64]', with commas between them
    #[arg(default_value = "all")]
    nodes: String,
    /// Finalize the upgrade at the end. There is no downgrade afterwards
    #[arg(long)]
    finalize: bool,
    /// Unmount every mount in place of a handover, once its node has no jobs and no VMs
    #[arg(long)]
    remount: bool,
    /// The most nodes whose mounts or agents are replaced at one time. An agent's services stop while it restarts
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    parallel: u16,
    /// How long one step may take on a node, and how long each wait for a healthy filesystem may take
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = units::parse_nonzero_seconds)]
    timeout: Duration,
    #[command(flatten)]
    control: ControlOptions,
    #[command(flatten)]
    storage: StorageOptions,
}

/// Upgrades the nodes.
pub fn run(options: &Options) -> Result<()> {
    let site = node_admin::site(&options.control)?;
    let managed = node_admin::inventory::load(&site)?;
    require_nodes(&managed)?;
    let nodes = agents::select(&site, &managed, &options.nodes)?;
    let cluster = options.storage.connect()?;
    cluster.with_admin(async |admin| admin.map().await)?.check_version()?;
    let how = upgrade::Options {
        parallel: options.parallel.into(),
        step_limit: options.timeout,
        always_remount: options.remount,
        own_host: own_host(),
    };
    let mut tell = |step: &str| print_step(&options.control, step);
    let reached = upgrade::run(&site, &cluster, nodes, &how, &stop_on_signal_or_hangup()?, &mut tell)?;
    let listing = cluster.with_admin(async |admin| {
        Listing::complete(admin, &versions::fetch(admin).await?, Some(site.root())).await
    })?;
    for entry in listing.entries.iter().filter(|entry| is_left(entry, &reached)) {
        tell(&format!("not reached: {}", entry.with_version()));
    }
    other_images(&site)?.iter().for_each(|line| tell(line));
    if options.finalize {
        let finalized =
            cluster.with_admin(async |admin| finalize::finalize(admin, Some(site.root()), false).await)?;
        finalized.print(options.control.is_json());
    } else if listing.cluster < PROTOCOL_VERSION {
        tell(&format!(
            "done; the cluster version stays {} until you run: brickyard upgrade finalize",
            listing.cluster
        ));
    } else {
        tell("done");
    }
    Ok(())
}

fn require_nodes(managed: &Inventory) -> Result<()> {
    ensure!(
        !managed.nodes.is_empty(),
        "this cluster has no managed nodes; upgrade its hosts by hand, as \"Rolling upgrade\" in \
         docs/admin/upgrades.md describes"
    );
    Ok(())
}

/// Whether a process is on another machine than the reached nodes, or runs an older program outside their units.
fn is_left(entry: &Entry, reached: &Reached) -> bool {
    let is_reached = reached.iter().any(|(node, addresses)| match entry.address {
        Some(address) => addresses.contains(&address),
        None => entry.host.as_ref().is_some_and(|host| same_host(host, node)),
    });
    entry.kind != Kind::Image && (!is_reached || (entry.blocks() && entry.version.is_some()))
}

/// Warns of each assigned image that would bring another release back.
fn other_images(site: &Site) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for image in inventory::assigned_images(site)?.into_keys() {
        let program = Program::of(site, &image)?;
        if program != Some(Program::this()) {
            let release = program.map_or("an unknown release".to_owned(), |program| program.release);
            lines.push(format!(
                "the system image {image} contains {release}, which a node gets when it is installed again: make a new \
                 image with `brickyard image build`, and assign it"
            ));
        }
    }
    Ok(lines)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_without_nodes_is_sent_to_the_manual_steps() {
        let error = require_nodes(&Inventory::default()).unwrap_err().to_string();
        assert!(error.contains("no managed nodes") && error.contains("Rolling upgrade"), "{error}");
    }
}
