//! One node, and its file.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::Site;
use crate::records::{self, Format};
use crate::values::{Bmc, DiskName, ImageName, Label, Mac};

/// What a node does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// It runs jobs.
    Compute,
    /// Its data partition is a brick.
    Disk,
    /// It runs a master, and is the others' time server and mail relay.
    Master,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Compute => "compute",
            Role::Disk => "disk",
            Role::Master => "master",
        })
    }
}

impl FromStr for Role {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Role> {
        let found = [Role::Compute, Role::Disk, Role::Master]
            .into_iter()
            .find(|role| role.to_string().eq_ignore_ascii_case(text));
        found.with_context(|| format!("{text:?} is not a role: use compute, disk or master"))
    }
}

/// A machine of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Node {
    /// Its host name.
    pub name: Label,
    /// The card that it boots from.
    pub mac: Mac,
    /// The address of that card.
    pub address: IpAddr,
    /// Its group.
    pub group: Label,
    /// Its role.
    pub role: Role,
    /// An image in place of its group's.
    pub image: Option<ImageName>,
    /// The disk to install on, if the installer is not to choose.
    pub disk: Option<DiskName>,
    /// The failure domain that its brick joins, if that is more than this machine.
    pub domain: Option<Label>,
    /// For the group's power commands.
    pub bmc: Option<Bmc>,
    /// The installer may overwrite foreign data or replace the node's disk, once.
    pub wipe: bool,
}

/// The content of a node's file, whose name is the node's.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Stored {
    #[serde(default)]
    version: Format,
    mac: Mac,
    address: IpAddr,
    group: Label,
    role: Role,
    image: Option<ImageName>,
    disk: Option<DiskName>,
    domain: Option<Label>,
    bmc: Option<Bmc>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    wipe: bool,
}

impl Node {
    /// A node without optional settings.
    #[must_use]
    pub fn new(name: Label, mac: Mac, address: impl Into<IpAddr>, group: Label, role: Role) -> Node {
        Node {
            name,
            mac,
            address: address.into(),
            group,
            role,
            image: None,
            disk: None,
            domain: None,
            bmc: None,
            wipe: false,
        }
    }

    pub(crate) fn load(site: &Site, name: &str) -> Result<Option<Node>> {
        records::load_saved(&site.node(name))?.map(|stored| Node::from_stored(name, stored)).transpose()
    }

    pub(super) fn parse(name: &str, file: &str) -> Result<Node> {
        Node::from_stored(name, toml::from_str(file)?)
    }

    fn from_stored(name: &str, stored: Stored) -> Result<Node> {
        let Stored { version: _, mac, address, group, role, image, disk, domain, bmc, wipe } = stored;
        let label: Label = name.parse()?;
        ensure!(*label == *name, "the name of its file must be in lower case");
        Ok(Node { name: label, mac, address, group, role, image, disk, domain, bmc, wipe })
    }

    pub(super) fn store(&self, site: &Site) -> Result<()> {
        let Node { name, mac, address, group, role, image, disk, domain, bmc, wipe } = self.clone();
        if address.is_ipv6() {
            files::version::require(site.root(), files::version::HOSTS_6, "a node with an IPv6 address")?;
        }
        let stored = Stored {
            version: Format::lowest(address.is_ipv6()),
            mac,
            address,
            group,
            role,
            image,
            disk,
            domain,
            bmc,
            wipe,
        };
        records::store_saved(&site.node(&name), &stored)
    }
}
