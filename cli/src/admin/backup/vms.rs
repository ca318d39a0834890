//! Recognizes the disks of VMs for a backup, and takes the snapshots of `--snapshot-vms`.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use vm::Client;
use vm::paths::VmPaths;

/// A VM's owner can stop the process that takes the snapshot, and must not stall the backup for good.
const SNAPSHOT_WITHIN: Duration = Duration::from_secs(600);

/// The control directory and the name of the VM that has this directory. The path must have no symbolic link.
fn vm_of(directory: &Path) -> Option<(&Path, &str)> {
    let (vms, name) = directory.parent().zip(directory.file_name()?.to_str())?;
    let layout = files::layout::Layout::new(vms.parent()?);
    (layout.vms() == vms && layout.id().exists()).then_some((vms.parent()?, name))
}

/// Whether a guest can write to this entry of a directory.
pub(super) fn is_disk(top: &Path, directory: &Path, name: &OsStr) -> bool {
    name.to_str().is_some_and(vm::disks::is_disk) && vm_of(&top.join(directory)).is_some()
}

/// The disks of a running VM at one moment, by name. A VM that does not run needs no snapshot, and has none.
pub(super) fn snapshot(directory: &Path) -> Result<BTreeMap<OsString, File>> {
    let Some((root, name)) = vm_of(directory) else { return Ok(BTreeMap::new()) };
    // Any user can make a tree that looks like a control directory.
    let owner = directory.with_file_name("").symlink_metadata()?.uid();
    ensure!([0, rustix::process::geteuid().as_raw()].contains(&owner), "its cluster is another user's");
    let begun = Instant::now();
    match Client::new(root)?.frozen_disks(name, &mut |_, _| begun.elapsed() < SNAPSHOT_WITHIN) {
        Ok(disks) => Ok(disks.into_iter().map(|(name, file)| (name.into(), file)).collect()),
        Err(_) if begun.elapsed() >= SNAPSHOT_WITHIN => {
            Err(anyhow!("it was not done within {}", files::units::duration(SNAPSHOT_WITHIN.as_secs())))
        }
        Err(error) => Err(error.into()),
    }
}
