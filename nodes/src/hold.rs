//! Keeps jobs off a machine until it has rebooted.
//!
//! A file names the queues that were disabled for this reason. The machine's daemon enables them after the next boot,
//! so no command has to outlive the reboot, and queues that an operator had disabled stay disabled.

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::Site;
use crate::maintenance::{self, Instances};
use crate::presence::Boot;
use crate::records::{self, Version};

#[derive(Debug, Default, Serialize, Deserialize)]
struct Hold {
    #[serde(default)]
    version: Version,
    /// The ID of the boot that the hold was placed in.
    boot: String,
    queues: Vec<String>,
}

/// Disables all queues on some machines.
pub(crate) fn place(site: &Site, hosts: &[&str]) -> Result<()> {
    let instances = maintenance::enabled(site.root(), hosts)?;
    for Instances { host, queues } in &instances {
        let mut hold: Hold = records::load(&site.hold(host))?.unwrap_or_default();
        hold.boot = records::load::<Boot>(&site.boot(host))?.unwrap_or_default().id;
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

fn release_if(site: &Site, host: &str, is_over: impl Fn(&Hold) -> bool) -> Result<()> {
    let Some(hold) = records::load(&site.hold(host))?.filter(is_over) else { return Ok(()) };
    maintenance::enable(site.root(), &[Instances { host: host.to_owned(), queues: hold.queues }])?;
    records::remove(&site.hold(host))
}

/// Ends the hold of a machine that will not be rebooted after all.
pub(crate) fn cancel(site: &Site, host: &str) -> Result<()> {
    release_if(site, host, |_| true)
}

/// Ends a hold that was placed before this boot.
pub(crate) fn release_after_boot(site: &Site, host: &str, boot: &str) -> Result<()> {
    release_if(site, host, |hold| hold.boot != boot)
}
