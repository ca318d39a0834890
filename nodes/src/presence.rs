//! What is known about a node's installer and daemon.

use std::collections::BTreeSet;
use std::ops::Range;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::Site;
use crate::records::{self, Version};

/// How far an installer has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// It writes the disk.
    Installing,
    /// It has handed over to the installed system.
    Booting,
    /// It cannot go on, and tries again every few seconds.
    Stopped,
}

/// An installer's last report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    #[serde(default)]
    pub(crate) version: Version,
    /// The stage.
    pub stage: Stage,
    /// What it does, or why it has stopped.
    pub message: String,
}

/// What a daemon says about its machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Boot {
    #[serde(default)]
    pub(crate) version: Version,
    /// The kernel's boot ID, which is new after each boot.
    pub id: String,
    /// The image that the installer has written.
    pub image: Option<String>,
    /// Why the post-boot script has failed.
    pub post_boot_error: Option<String>,
    /// Why accounts or `/etc/hosts` are not up to date.
    pub sync_error: Option<String>,
    /// The daemon's protocol version.
    pub protocol: Option<u16>,
    /// The host's own users and groups. Release 0.4.0 neither writes nor reads them.
    pub local_ids: Option<LocalIds>,
}

/// A host's users, groups and subordinate ids, without those that the cluster's accounts give it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalIds {
    pub(crate) users: BTreeSet<(String, u32)>,
    pub(crate) groups: BTreeSet<(String, u32)>,
    /// The subordinate uids and gids.
    pub(crate) ranges: Vec<(String, Range<u64>)>,
}

/// Whether a machine's daemon runs. After a crash this stays true until the machine's mount loses its locks.
///
/// # Errors
/// The lock cannot be tested.
pub fn is_running(site: &Site, host: &str) -> Result<bool> {
    records::is_locked(&site.daemon_lock(host))
}

/// What a machine has booted, if its daemon runs.
///
/// # Errors
/// The files cannot be read.
pub fn running(site: &Site, host: &str) -> Result<Option<Boot>> {
    if is_running(site, host)? { records::load(&site.boot(host)) } else { Ok(None) }
}

/// What each machine that has had a daemon has booted last.
///
/// # Errors
/// The files cannot be read.
pub fn all(site: &Site) -> Result<Vec<(String, Boot)>> {
    let mut all = Vec::new();
    for host in records::names(&site.boots())?.into_iter().filter(|name| !name.ends_with(".lock")) {
        all.extend(records::load(&site.boot(&host))?.map(|boot| (host, boot)));
    }
    Ok(all)
}

/// The report of a node's installer. The daemon removes it when it starts.
///
/// # Errors
/// The file cannot be read.
pub fn report(site: &Site, node: &str) -> Result<Option<Report>> {
    records::load(&site.report(node))
}
