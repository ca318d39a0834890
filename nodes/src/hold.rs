//! Keeps jobs off a machine until it has rebooted, or until its maintenance is ended.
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

/// No boot ends a hold that has this in place of a boot's ID.
const MAINTENANCE: &str = "maintenance";

#[derive(Debug, Default, Serialize, Deserialize)]
struct Hold {
    #[serde(default)]
    version: Version,
    /// The ID of the boot that the hold was placed in, or [`MAINTENANCE`].
    boot: String,
    queues: Vec<String>,
}

/// Disables all queues on some machines until they have rebooted.
pub(crate) fn place(site: &Site, nodes: &[&str]) -> Result<()> {
    disable(site, nodes, false)
}

/// Disables all queues on a machine until [`end_maintenance`].
///
/// # Errors
/// The control directory cannot be used, or the master does not obey in time.
pub fn begin_maintenance(site: &Site, node: &str) -> Result<()> {
    disable(site, &[node], true)
}

/// Enables the queues that [`begin_maintenance`] has disabled.
///
/// # Errors
/// The control directory cannot be used.
pub fn end_maintenance(site: &Site, node: &str) -> Result<()> {
    release_if(site, node, |hold| hold.boot == MAINTENANCE)
}

/// Passes an agent's disabled queues and its hold to its new name, or forgets them with a host that leaves.
///
/// # Errors
/// The control directory cannot be used, or the master does not obey in time.
pub fn follow(site: &Site, agent: &str, new: Option<&str>) -> Result<()> {
    let queues = maintenance::disabled_only_on(site.root(), agent)?;
    let on = |host: &str| [Instances { host: host.to_owned(), queues: queues.clone() }];
    if let Some(new) = new {
        if let Some(hold) = records::load::<Hold>(&site.hold(agent))? {
            records::store(&site.hold(new), &hold)?;
        }
        maintenance::disable(site.root(), &on(new))?;
    }
    maintenance::enable(site.root(), &on(agent))?;
    records::remove(&site.hold(agent))
}

fn disable(site: &Site, nodes: &[&str], is_maintenance: bool) -> Result<()> {
    let agents = agents::all(site)?;
    let others = nodes.iter().flat_map(|node| agents.matching(node)).map(String::as_str);
    let others: BTreeSet<&str> = others.filter(|agent| !nodes.contains(agent)).collect();
    // The node's own file is written first and removed last, so it exists while any other does.
    let hosts: Vec<&str> = nodes.iter().copied().chain(others).collect();
    let instances = maintenance::enabled(site.root(), &hosts)?;
    for Instances { host, queues } in &instances {
        let mut hold: Hold = records::load(&site.hold(host))?.unwrap_or_default();
        hold.boot = match is_maintenance || hold.boot == MAINTENANCE {
            true => MAINTENANCE.to_owned(),
            false => records::load::<Boot>(&site.boot(&short_name(host)))?.unwrap_or_default().id,
        };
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
    Ok(records::load::<Hold>(&site.hold(host))?.is_some_and(|hold| hold.boot != MAINTENANCE))
}

/// Whether they are disabled for its maintenance.
///
/// # Errors
/// The file cannot be read.
pub fn is_in_maintenance(site: &Site, host: &str) -> Result<bool> {
    Ok(records::load::<Hold>(&site.hold(host))?.is_some_and(|hold| hold.boot == MAINTENANCE))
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
    release_if(site, host, |hold| hold.boot != MAINTENANCE)
}

/// Ends a hold that was placed before this boot.
pub(crate) fn release_after_boot(site: &Site, host: &str, boot: &str) -> Result<()> {
    release_if(site, host, |hold| hold.boot != boot && hold.boot != MAINTENANCE)
}
