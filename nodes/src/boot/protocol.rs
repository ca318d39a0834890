//! What the boot server and the installer say to each other.
//!
//! | request | answer | from any port |
//! |---|---|---|
//! | `GET /boot.ipxe` | the node's iPXE script | yes |
//! | `GET /kernel`, `/initrd` | those parts of the node's image | yes |
//! | `GET /plan` | a [`Plan`] | no |
//! | `GET /disk` | the image's filesystem | no |
//! | `POST /settings` | a list of [`Setting`], with new join tokens | no |
//! | `POST /report` | takes a [`Progress`] | no |
//!
//! The installer is a part of an image, so it can be older than the server. New fields must be optional.

use std::net::SocketAddrV4;

use anyhow::{Context, Result};
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use vm::image::Part;

use crate::presence::Report;
use crate::values::{DiskName, ImageName, Label, Mac};

pub const SCRIPT: &str = "/boot.ipxe";
pub const KERNEL: &str = "/kernel";
pub const INITRD: &str = "/initrd";
pub const PLAN: &str = "/plan";
pub const DISK: &str = "/disk";
pub const SETTINGS: &str = "/settings";
pub const REPORT: &str = "/report";

/// An installer that sends this header finds disks by their stable names.
pub const STABLE_NAMES: &str = "brickyard-stable-names";
/// The most disks that a [`Progress`] and a [`Plan`] name. Two are enough to cast doubt on a wipe.
pub const DESCRIBED_MAX: usize = 8;

/// The settings that the installer ties to the node's disk.
pub const FSTAB: &str = "etc/fstab";
pub const GRUB_CONFIG: &str = "boot/brickyard/grub.cfg";

/// The labels of the filesystems. In [`FSTAB`] they stand for the partitions of the node's own disk.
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
    /// The node has booted an image before, so it has a disk of its own.
    #[serde(default)]
    pub was_installed: bool,
    /// The disks that the installer's messages have described since then.
    #[serde(default)]
    pub described: Vec<DiskName>,
}

/// An installer's report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    #[serde(flatten)]
    pub report: Report,
    /// The disks that its message describes.
    #[serde(default)]
    pub described: Vec<DiskName>,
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

/// The value of `brickyard.NAME` on the kernel's command line.
pub fn option<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    let prefix = format!("brickyard.{name}=");
    line.split_whitespace().rev().find_map(|word| word.strip_prefix(&prefix))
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
            option(line, name).with_context(|| format!("the kernel's command line has no brickyard.{name}="))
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
