//! What the boot server and the installer say to each other.
//!
//! | request | answer | from any port |
//! |---|---|---|
//! | `GET /boot.ipxe` | the node's iPXE script | yes |
//! | `GET /kernel`, `/initrd` | those parts of the node's image | yes |
//! | `GET /plan` | a [`Plan`] | no |
//! | `GET /disk` | the image's filesystem | no |
//! | `POST /settings` | a list of [`Setting`], with new join tokens | no |
//! | `POST /report` | takes a [`Report`](crate::presence::Report) | no |
//!
//! The installer is a part of an image, so it can be older than the server. New fields must be optional.

use std::net::SocketAddrV4;

use anyhow::{Context, Result};
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use vm::image::Part;

use crate::values::{DiskName, ImageName, Label, Mac};

pub const SCRIPT: &str = "/boot.ipxe";
pub const KERNEL: &str = "/kernel";
pub const INITRD: &str = "/initrd";
pub const PLAN: &str = "/plan";
pub const DISK: &str = "/disk";
pub const SETTINGS: &str = "/settings";
pub const REPORT: &str = "/report";

/// The labels of the filesystems, for `/etc/fstab`.
pub const SYSTEM_LABEL: &str = "brickyard-system";
pub const SWAP_LABEL: &str = "brickyard-swap";
pub const DATA_LABEL: &str = "brickyard-data";

/// Only root can connect from the ports below this one.
pub const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// What a node's disk is to hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub cluster: String,
    pub node: Label,
    pub image: ImageName,
    /// The image's filesystem.
    pub system: Part,
    pub disk: Option<DiskName>,
    pub wipe: bool,
    pub system_mib: u32,
    pub swap_mib: u32,
}

/// One path on the system partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    /// Relative to the root.
    pub path: String,
    pub content: Content,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Content {
    File { text: String, mode: u32 },
    Link { target: String },
    Absent,
}

/// The parameters that the iPXE script passes to the installer on the kernel's command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Handover {
    pub server: SocketAddrV4,
    pub mac: Mac,
    pub address: Ipv4Net,
    /// The image that the running kernel is from.
    pub image: ImageName,
}

impl Handover {
    pub fn to_options(&self) -> String {
        let Handover { server, mac, address, image } = self;
        format!(
            "brickyard.server={server} brickyard.mac={mac} brickyard.address={address} brickyard.image={image}"
        )
    }

    /// `None` after a boot from the disk.
    pub fn from_options(line: &str) -> Result<Option<Handover>> {
        let option = |name: &str| {
            let prefix = format!("brickyard.{name}=");
            let value = line.split_whitespace().rev().find_map(|word| word.strip_prefix(&prefix));
            value.with_context(|| format!("the kernel's command line has no {prefix}"))
        };
        let Ok(server) = option("server") else { return Ok(None) };
        Ok(Some(Handover {
            server: server.parse()?,
            mac: option("mac")?.parse()?,
            address: option("address")?.parse()?,
            image: option("image")?.parse()?,
        }))
    }
}
