//! Keeps jobs off a machine until it has rebooted.
//!
//! A file names the queues that were disabled for this reason. The machine's daemon enables them after the next boot,
//! so no command has to outlive the reboot, and queues that an operator had disabled stay disabled.
//!
//! Queues are disabled under an agent's exact name. So a node has one file under its own name, and one more for each
//! agent that spells the name differently.

use std::collections::BTreeSet;

use anyhow::Result;
use files::names::{same_host, short_name};
use serde::{Deserialize, Serialize};

use crate::maintenance::{self, Instances};
use crate::presence::Boot;
use crate::records::{self, Version};
use crate::{Site, agents};

#[derive(Debug, Default, Serialize, Deserialize)]
struct Hold {
    #[serde(default)]
    version: Version,
    /// The ID of the boot that the hold was placed in.
    boot: String,
    queues: Vec<String>,
}

/// Disables all queues on some machines.
pub(crate) fn place(site: &Site, nodes: &[&str]) -> Result<()> {
    let agents = agents::all(site)?;
    let others = nodes.iter().flat_map(|node| agents.matching(node)).map(String::as_str);
    let others: BTreeSet<&str> = others.filter(|agent| !nodes.contains(agent)).collect();
    // The node's own file is written first and removed last, so it exists while any other does.
    let hosts: Vec<&str> = nodes.iter().copied().chain(others).collect();
    let instances = maintenance::enabled(site.root(), &hosts)?;
    for Instances { host, queues } in &instances {
        let mut hold: Hold = records::load(&site.hold(host))?.unwrap_or_default();
        hold.boot = records::load::<Boot>(&site.boot(&short_name(host)))?.unwrap_or_default().id;
        hold.queues.retain(|queue| !queues.contains(queue));
        hold.queues.extend_from_slice(queues);
        records::store(&site.hold(host), &hold)?;
    }
    Ok(maintenance::disable(site.root(), &instances)?)
}

/// Whether a node's queues are disabled until its next boot.
///
/// # Errors
/// The file cannot be read.
pub fn exists(site: &Site, host: &str) -> Result<bool> {
    Ok(records::load::<Hold>(&site.hold(host))?.is_some())
}

fn release_if(site: &Site, node: &str, is_over: impl Fn(&Hold) -> bool) -> Result<()> {
    let mut hosts = records::names(&site.holds())?;
    hosts.retain(|host| same_host(host, node));
    hosts.sort_by_key(|host| host == node);
    for host in hosts {
        let path = site.hold(&host);
        if let Some(hold) = records::load::<Hold>(&path)?.filter(&is_over) {
            maintenance::enable(site.root(), &[Instances { host, queues: hold.queues }])?;
            records::remove(&path)?;
        }
    }
    Ok(())
}

/// Ends the hold of a machine that will not be rebooted after all.
pub(crate) fn cancel(site: &Site, host: &str) -> Result<()> {
    release_if(site, host, |_| true)
}

/// Ends a hold that was placed before this boot.
pub(crate) fn release_after_boot(site: &Site, host: &str, boot: &str) -> Result<()> {
    release_if(site, host, |hold| hold.boot != boot)
}
