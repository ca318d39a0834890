//! The backups that are expected to recur. Each has a file in `.cluster/backups`, of format 1.

use std::path::{Path, PathBuf};

use files::disk::{self, Disk};
use files::{At, Error, Result};
use serde::{Deserialize, Serialize};

const DIR: &str = "backups";
const VERSION: u32 = 1;

/// The last run of a backup that has copied everything.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// The host that has the destination.
    pub host: String,
    /// The directory that is backed up.
    pub source: String,
    /// Where the copies are.
    pub destination: String,
    /// The line for a shell that repeats the run.
    pub command: String,
    /// When the run ended, in seconds since 1970.
    pub ended_s: u64,
    /// The age of the run at which the backup is late, in seconds. With 0 it never is.
    pub late_after_s: u64,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    version: u32,
    #[serde(flatten)]
    backup: Backup,
}

impl Backup {
    /// Its file in a control directory.
    #[must_use]
    pub fn path(&self, root: &Path) -> PathBuf {
        let name = blake3::hash(format!("{}:{}", self.host, self.destination).as_bytes()).to_hex();
        root.join(DIR).join(&name[..16])
    }

    /// Records the run. With `keeps_earlier`, the record of an earlier run stays as it is.
    ///
    /// # Errors
    /// The caller may not write to the control directory.
    pub fn record(self, root: &Path, keeps_earlier: bool) -> Result<()> {
        let path = self.path(root);
        if self.late_after_s == 0 {
            return Disk::default().remove(&path);
        }
        if keeps_earlier && path.try_exists().at("stat", &path)? {
            return Ok(());
        }
        files::layout::make(&Disk::default(), &root.join(DIR), 0o755, false)?;
        let json = serde_json::to_vec(&Stored { version: VERSION, backup: self });
        files::publish(&path, &json.map_err(|error| Error::Config(error.to_string()))?, 0o644)
    }
}

/// All records of a control directory.
///
/// # Errors
/// A file cannot be read, or has another format.
pub fn list(root: &Path) -> Result<Vec<Backup>> {
    let dir = root.join(DIR);
    let mut all = Vec::new();
    for path in disk::optional(disk::names(&dir))?.unwrap_or_default().into_iter().map(|name| dir.join(name))
    {
        let Some(bytes) = disk::optional(std::fs::read(&path).at("read", &path))? else { continue };
        match serde_json::from_slice(&bytes) {
            Ok(Stored { version: VERSION, backup }) => all.push(backup),
            Ok(Stored { version, .. }) => return Err(Error::Newer { path, found: version, known: VERSION }),
            Err(error) => return Err(Error::Format { path, reason: format!("{error}; remove the file") }),
        }
    }
    Ok(all)
}
