//! The disks of a virtual machine, whose copies must show one moment. A mix of old and new blocks may not boot.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io;
use std::path::Path;

use anyhow::{Result, ensure};
use trees::Node;

use super::source;
use super::stamp::without_ctime;
use crate::Monitor;

/// Where the content of a disk comes from.
#[derive(Debug)]
pub(super) enum Disk {
    /// The file itself. This was its state before the run copied any disk of its directory.
    Live(String),
    /// Its clone in a snapshot.
    Snapshot(File),
}

impl Disk {
    /// Fails if a copy of the file in this state would not fit the copies of the other disks.
    pub fn ensure_unchanged(&self, now: &Metadata) -> Result<()> {
        ensure!(
            !matches!(self, Disk::Live(state) if *state != without_ctime(now)),
            "its VM has written to the disk during the backup, so the copy would be torn; \
             stop the VM, or back up with --snapshot-vms"
        );
        Ok(())
    }
}

/// All disks in a directory, if one of them is among the `selected` names.
pub(super) fn find(
    monitor: &mut dyn Monitor,
    path: &Path,
    directory: &Node,
    selected: &BTreeSet<OsString>,
) -> io::Result<BTreeMap<OsString, Disk>> {
    let mut disks = BTreeMap::new();
    if !selected.iter().any(|name| monitor.is_disk(path, name)) {
        return Ok(disks);
    }
    let mut snapshot = monitor.snapshot_disks(path);
    for name in directory.names()?.into_iter().filter(|name| monitor.is_disk(path, name)) {
        if let Some(file) = source::child(directory, &name)?.filter(|file| file.meta.is_file()) {
            let disk = snapshot.remove(&name).map_or(Disk::Live(without_ctime(&file.meta)), Disk::Snapshot);
            disks.insert(name, disk);
        }
    }
    Ok(disks)
}
