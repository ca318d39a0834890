//! How the caller follows a backup, a restore or a mirror.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::path::Path;

use trees::Node;

/// Receives the problems that do not end a run. Paths are relative to the top of the tree.
pub trait Monitor {
    /// The run could not copy an entry, or has found that a mirror's copy differs. It continues.
    fn failed(&mut self, path: &Path, error: &anyhow::Error);

    /// Another filesystem is mounted on an entry. The backup keeps the previous copy, and the next run looks again.
    fn hidden(&mut self, _path: &Path) {}

    /// A file that is not a disk changed during its copy, which can therefore mix old and new data.
    fn changed_during_copy(&mut self, _path: &Path) {}

    /// A copy in the backup was damaged. The run makes it again from the source.
    fn damaged(&mut self, _path: &Path) {}

    /// Whether an entry is a disk of a virtual machine. The disks in one directory must be copied as of one moment.
    fn is_disk(&self, _directory: &Path, _name: &OsStr) -> bool {
        false
    }

    /// The disks in a directory as of one moment, by name. A disk that is missing here fails if it changes.
    fn snapshot_disks(&mut self, _directory: &Path) -> BTreeMap<OsString, File> {
        BTreeMap::new()
    }

    /// Gives a directory on a mount a storage class. The mount cannot do that, because it needs the administrator's credential.
    fn set_class(&mut self, _directory: &Node, _class: &str) -> anyhow::Result<()> {
        anyhow::bail!("there is no credential")
    }

    /// A mirror has copied so many more bytes.
    fn copied(&mut self, _bytes: u64) {}

    /// The verification of a mirror has compared so many more bytes.
    fn compared(&mut self, _bytes: u64) {}

    /// Called between the steps of a backup or a mirror. An error ends the run without any cleanup, as a crash does.
    fn checkpoint(&mut self) -> anyhow::Result<()> {
        Ok(())
    }
}
