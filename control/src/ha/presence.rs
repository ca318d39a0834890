//! Entries that show which processes are alive. Each process holds a lock on an empty file of its own.
//!
//! All facts are in the file's name, so an entry needs no space on a brick. Any user can read the entries.

use std::fs::File;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use super::contender::is_locked;
use crate::error::{At, Result};
use crate::store::disk::{self, Disk};

/// This process's entry. Its lock ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Presence {
    path: PathBuf,
    _locked: File,
}

/// `None` if the entry is missing.
fn is_alive(path: &Path) -> Result<Option<bool>> {
    disk::optional(File::open(path).at("open", path))?.map(|file| is_locked(&file, path)).transpose()
}

/// The names of the entries whose processes are alive. A missing directory has none.
pub(crate) fn alive(dir: &Path) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for name in disk::optional(disk::names(dir))?.unwrap_or_default() {
        if is_alive(&dir.join(&name))? == Some(true) {
            found.push(name);
        }
    }
    Ok(found)
}

/// Removes the entries of processes that have ended.
pub(crate) fn sweep(dir: &Path) -> Result<()> {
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
        // Locked before it has its name, so that nobody takes it for a dead entry or locks it first.
        let new = path.with_file_name(format!("{}{}", disk::UNFINISHED, disk::unique()));
        let flags = OFlags::RDONLY | OFlags::CREATE | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(&new, flags, 0o600.into()).at("create", &new)?);
        file.lock().at("lock", &new)?;
        rustix::fs::fchmod(&file, 0o644.into()).at("set the mode of", &new)?;
        Disk::default().rename(&new, &path)?;
        Ok(Presence { path, _locked: file })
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

    /// Enters again if the entry was removed, or its lock was lost with the mount's session.
    pub fn renew(&mut self) -> Result<()> {
        if is_alive(&self.path)? != Some(true) {
            *self = Presence::enter(self.path.clone())?;
        }
        Ok(())
    }

    /// Removes the entry.
    pub fn leave(self) -> Result<()> {
        Disk::default().remove(&self.path)
    }
}
