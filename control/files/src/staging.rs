//! A directory that is filled under a temporary name and published by one rename.
//!
//! Its maker holds a lock inside it. The master removes one whose lock is free.

use std::fs::{File, Permissions};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags};
use rustix::io::Errno;

use crate::disk::{self, Disk, UNFINISHED};
use crate::user_dir::UserDir;
use crate::{At, Error, Result};

const LOCK: &str = ".lock";

/// Dropping it removes the directory, unless it was published.
#[derive(Debug)]
pub struct Staging {
    path: PathBuf,
    lock: Option<File>,
}

impl Staging {
    /// Creates a private, locked directory with a temporary name in `parent`.
    pub fn new(parent: &Path) -> Result<Staging> {
        let path = parent.join(format!("{UNFINISHED}{}", disk::unique()));
        if !Disk::default().make_dir(&path, 0o700)? {
            return Err(Errno::EXIST).at("make directory", &path);
        }
        let mut staging = Staging { path, lock: None };
        let lock = staging.create(LOCK, 0o600)?;
        lock.lock().at("lock", &staging.path)?;
        staging.lock = Some(lock);
        Ok(staging)
    }

    /// The directory's present path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Creates a file for reading and writing. The umask does not change its mode.
    pub fn create(&self, name: &str, mode: u32) -> Result<File> {
        let path = self.path.join(name);
        let file = File::options().read(true).write(true).create_new(true).mode(mode).open(&path);
        file.and_then(|file| file.set_permissions(Permissions::from_mode(mode)).map(|()| file))
            .at("create", &path)
    }

    /// Writes and syncs a file.
    pub fn write(&self, name: &str, bytes: &[u8], mode: u32) -> Result<()> {
        let mut file = self.create(name, mode)?;
        file.write_all(bytes).and_then(|()| file.sync_all()).at("write", &self.path.join(name))
    }

    /// Gives the directory its name, durably. `kind` is for the message if the name is taken.
    pub fn publish(self, kind: &str, name: &str, mode: u32) -> Result<()> {
        let (disk, target) = (Disk::default(), self.path.with_file_name(name));
        std::fs::set_permissions(&self.path, Permissions::from_mode(mode))
            .at("set the mode of", &self.path)?;
        match rustix::fs::renameat_with(CWD, &self.path, CWD, &target, RenameFlags::NOREPLACE) {
            Err(Errno::EXIST) => return Err(taken(kind, name)),
            other => other.at("rename", &self.path)?,
        }
        disk.remove(&target.join(LOCK))?;
        disk.sync_dir(&target)?;
        target.parent().map_or(Ok(()), |parent| disk.sync_dir(parent))
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if let Err(error) = Disk::default().remove_tree(&self.path) {
            tracing::debug!(%error, "the master removes the unfinished directory");
        }
    }
}

/// The error for a name that is in use.
pub fn taken(kind: &str, name: &str) -> Error {
    Error::Refused(format!("the {kind} {name} exists already"))
}

/// Whether the maker of an unfinished directory still holds its lock.
pub fn is_in_use(path: &Path) -> Result<bool> {
    match UserDir::open(path).and_then(|dir| dir.file(LOCK)) {
        Ok(lock) => Ok(lock.try_lock_shared().is_err()),
        Err(error) if error.is_outage() => Err(error),
        Err(_) => Ok(false),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_published_once_and_the_loser_leaves_nothing() {
        let parent = tempfile::tempdir().unwrap();
        let [first, second] = [(); 2].map(|()| Staging::new(parent.path()).unwrap());
        assert!(is_in_use(first.path()).unwrap());
        first.publish("image", "a", 0o755).unwrap();
        assert_eq!(
            second.publish("image", "a", 0o755).unwrap_err().to_string(),
            "the image a exists already"
        );
        assert_eq!(std::fs::read_dir(parent.path()).unwrap().count(), 1);
        assert!(!is_in_use(&parent.path().join("a")).unwrap());
    }
}
