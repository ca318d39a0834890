//! Entries that show which processes are alive. Each process holds a lock on an empty file of its own.
//!
//! All facts are in the file's name, so an entry needs no space on a brick. Any user can read the entries.
//! The lock is a write lock, which needs write access, so no user can make a dead process look alive.
//! A user's read locks on a dead entry cannot make a test of it fail either, however many they are.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use files::disk::{self, Disk};
use files::{At, Result};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::{OFlags, Timespec, Timestamps};

/// Limits the work in a directory that changes all the time.
const MAX_LISTINGS: usize = 4;

/// This process's entry. Its lock ends when this is dropped.
#[derive(Debug)]
pub struct Presence {
    path: PathBuf,
    inode: u64,
    locked: File,
}

fn whole_file(kind: libc::c_int) -> libc::flock {
    libc::flock { l_type: kind as _, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 }
}

/// Sets an open file description lock on the whole file, without waiting.
fn set_lock(file: &File, kind: libc::c_int) -> nix::Result<()> {
    fcntl(file, FcntlArg::F_OFD_SETLK(&whole_file(kind))).map(drop)
}

/// Asks for the lock, because only a request makes the namespace end the session of a dead holder.
fn is_locked(file: &File) -> nix::Result<bool> {
    match set_lock(file, libc::F_RDLCK) {
        Ok(()) => set_lock(file, libc::F_UNLCK).map(|()| false),
        Err(Errno::EAGAIN | Errno::EACCES) => Ok(true),
        // Readers may hold as many locks as a file can have. A query needs no lock, and fails only in an outage.
        Err(Errno::ENOLCK) => {
            let mut conflict = whole_file(libc::F_RDLCK);
            fcntl(file, FcntlArg::F_OFD_GETLK(&mut conflict))?;
            Ok(libc::c_int::from(conflict.l_type) != libc::F_UNLCK)
        }
        Err(error) => Err(error),
    }
}

/// Whether an entry's process is alive. `None` if the entry is missing.
pub fn is_alive(path: &Path) -> Result<Option<bool>> {
    disk::optional(File::open(path).at("open", path))?
        .map(|file| is_locked(&file).at("lock", path))
        .transpose()
}

/// The names of the entries whose processes are alive. A missing directory has none.
pub fn alive(dir: &Path) -> Result<Vec<String>> {
    alive_among(dir, || Ok(disk::optional(disk::names(dir))?.unwrap_or_default()))
}

/// An entry that is missing after the listing may have been renamed, so the directory is listed again.
fn alive_among(dir: &Path, mut list: impl FnMut() -> Result<Vec<String>>) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for _ in 0..MAX_LISTINGS {
        found.clear();
        let mut is_complete = true;
        for name in list()? {
            match is_alive(&dir.join(&name))? {
                Some(true) => found.push(name),
                Some(false) => {}
                None => is_complete = false,
            }
        }
        if is_complete {
            break;
        }
    }
    Ok(found)
}

/// Removes the entries of processes that have ended.
pub fn sweep(dir: &Path) -> Result<()> {
    for path in disk::names(dir)?.into_iter().map(|name| dir.join(name)) {
        if is_alive(&path)? == Some(false) {
            Disk::default().remove(&path)?;
        }
    }
    Ok(())
}

impl Presence {
    /// Creates or replaces the entry at `path`.
    pub fn enter(path: PathBuf) -> Result<Presence> {
        // Lock it before the rename, so that no other process takes it for a dead entry or locks it first.
        let new = path.with_file_name(format!("{}{}", disk::UNFINISHED, disk::unique()));
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(&new, flags, 0o600.into()).at("create", &new)?);
        set_lock(&file, libc::F_WRLCK).at("lock", &new)?;
        rustix::fs::fchmod(&file, 0o644.into()).at("set the mode of", &new)?;
        let inode = file.metadata().at("stat", &new)?.ino();
        Disk::default().rename(&new, &path)?;
        Ok(Presence { path, inode, locked: file })
    }

    /// Gives the entry another name in one step.
    pub fn rename(&mut self, path: PathBuf) -> Result<()> {
        if path == self.path {
            return Ok(());
        }
        match disk::optional(Disk::default().rename(&self.path, &path))? {
            Some(()) => self.path = path,
            None => *self = Presence::enter(path)?,
        }
        Ok(())
    }

    /// Enters again if the entry was removed or replaced, or its lock was lost with the mount's session.
    pub fn renew(&mut self) -> Result<()> {
        // A rollback of the namespace can bring back an earlier entry of this name, with its lock.
        let named = disk::optional(self.path.symlink_metadata().at("stat", &self.path))?;
        let is_own = named.is_some_and(|named| named.ino() == self.inode);
        if !is_own || is_alive(&self.path)? != Some(true) {
            *self = Presence::enter(self.path.clone())?;
        }
        Ok(())
    }

    /// Sets the entry's time of modification, to show that this process makes progress.
    pub fn touch(&self) -> Result<()> {
        let now = Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_NOW };
        let times = Timestamps { last_access: now, last_modification: now };
        rustix::fs::futimens(&self.locked, &times).at("touch", &self.path)
    }

    /// Removes the entry.
    pub fn leave(self) -> Result<()> {
        Disk::default().remove(&self.path)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_that_is_renamed_after_the_listing_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let mut presence = Presence::enter(dir.path().join("up")).unwrap();
        let found = alive_among(dir.path(), || {
            let names = disk::names(dir.path())?;
            presence.rename(dir.path().join("stopping"))?;
            Ok(names)
        });
        assert_eq!(found.unwrap(), ["stopping"]);
    }

    #[test]
    fn a_reader_cannot_keep_an_entry_alive() {
        let dir = tempfile::tempdir().unwrap();
        let presence = Presence::enter(dir.path().join("a")).unwrap();
        let reader = File::open(dir.path().join("a")).unwrap();
        assert_eq!(alive(dir.path()).unwrap(), ["a"]);
        set_lock(&presence.locked, libc::F_UNLCK).unwrap();
        reader.lock().unwrap();
        set_lock(&reader, libc::F_RDLCK).unwrap();
        assert!(set_lock(&reader, libc::F_WRLCK).is_err() && alive(dir.path()).unwrap().is_empty());
    }
}
