//! Reads what an ext4 filesystem holds without mounting it. Even a read-only mount would replay its journal.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use store::dir::{IDENTITY_FILE, Identity};
use wire::id::ClusterId;
use wire::map::BrickInfo;

use super::Formatting;
use super::device::Device;
use crate::dirs::namespace_dir;
use crate::setup::{fstab, step};

/// The part of a cluster that lies on a disk.
#[derive(Debug, Clone, Copy, Default)]
pub struct Content {
    pub brick: Option<Identity>,
    /// The cluster of a namespace server.
    pub server: Option<ClusterId>,
}

impl Content {
    pub fn read(device: &Path) -> Result<Content> {
        let copies = tempfile::tempdir().context("cannot create a temporary directory")?;
        let copy = |name: &str| -> Result<bool> {
            let request = format!("cat {name}");
            let text =
                step::output([Path::new("debugfs"), "-c".as_ref(), "-R".as_ref(), request.as_ref(), device])?;
            std::fs::write(copies.path().join(name), &text)?;
            Ok(!text.is_empty())
        };
        let mut content = Content::default();
        if copy(IDENTITY_FILE)? {
            content.brick = Some(brick_server::identify(copies.path())?);
        } else if copy(namespace_dir::IDENTITY)? {
            content.server = Some(namespace_dir::identity_in(copies.path())?.cluster.parse()?);
        }
        Ok(content)
    }
}

/// The unmounted devices of this host that hold one of these bricks.
pub fn find(bricks: &[&BrickInfo]) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    if bricks.is_empty() {
        return Ok(found);
    }
    let table = fstab::all()?;
    let mounts = files::mounts::read()?;
    for entry in std::fs::read_dir("/dev").context("cannot read /dev")? {
        let entry = entry?;
        // An open encrypted disk is found as the device below it.
        if !entry.file_type()?.is_block_device() || entry.file_name().as_encoded_bytes().starts_with(b"dm-") {
            continue;
        }
        // Most devices are refused: they are in use, or hold something else.
        let Ok(Some(device)) = Device::recognise(&entry.path(), &table, Formatting::default()) else {
            continue;
        };
        let is_wanted =
            device.content.brick.is_some_and(|own| bricks.iter().any(|brick| brick.store == own.store));
        if is_wanted && mounts.iter().all(|mount| mount.source != device.filesystem()) {
            found.push(entry.path());
        }
    }
    Ok(found)
}
