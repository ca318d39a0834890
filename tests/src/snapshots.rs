//! Volumes and snapshots as users make them, and the checksums that a snapshot has to keep.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::cluster::binary;
use crate::{Run, tree, wait};

/// How long the writers of a volume may keep a snapshot from being taken.
const TAKE_LIMIT: Duration = Duration::from_secs(180);

/// Creates a directory, and makes it a volume.
pub fn new_volume(parent: &Path, name: &str) -> Result<PathBuf> {
    let volume = parent.join(name);
    std::fs::create_dir(&volume)?;
    Run::new(binary()?).args(["volume", "create"]).arg(&volume).ok()?;
    Ok(volume)
}

/// Where users read a snapshot.
pub fn path(volume: &Path, name: &str) -> PathBuf {
    volume.join(".snapshots").join(name)
}

/// Where root reads a snapshot with its true attributes and inode numbers.
pub fn raw_path(volume: &Path, name: &str) -> PathBuf {
    path(volume, ".raw").join(name)
}

/// Takes a snapshot, and returns its path. It tries again while a fault keeps the writers from pausing.
pub fn take(volume: &Path, name: &str) -> Result<PathBuf> {
    let snapshot = path(volume, name);
    wait::until_true("the writers pause for a snapshot", TAKE_LIMIT, || {
        match std::fs::create_dir(&snapshot) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
            Err(error) => Err(error).with_context(|| format!("cannot take {}", snapshot.display())),
        }
    })?;
    Ok(snapshot)
}

/// Deletes a snapshot.
pub fn delete(volume: &Path, name: &str) -> Result<()> {
    std::fs::remove_dir(path(volume, name)).with_context(|| format!("cannot delete the snapshot {name}"))
}

/// The names, attributes and checksums of a directory when it was first read.
#[derive(Debug)]
pub struct Checksums(BTreeMap<PathBuf, tree::Entry>);

impl Checksums {
    /// Reads the whole directory.
    pub fn of(dir: &Path) -> Result<Checksums> {
        tree::list(dir).map(Checksums)
    }

    /// Fails unless a directory is equal. It reads the data from the bricks.
    pub fn verify(&self, dir: &Path) -> Result<()> {
        tree::ensure_same(&self.0, &tree::list(dir)?)
            .with_context(|| format!("{} has changed", dir.display()))
    }
}
