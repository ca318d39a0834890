//! Waiting for a lock, and taking it from a holder that hangs.

use std::fs::{File, Permissions, TryLockError};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use files::{At, Result, disk, shown};
use rustix::fs::{Mode, OFlags};

use crate::attributes::{self, Heartbeat, Holder};
use crate::held::{HeldLock, Terms};
use crate::silence::Silence;

/// A holder that is silent for this long may be partitioned. A lock request then lets the namespace end its session.
const SUSPECT_AFTER: Duration = Duration::from_secs(2);
/// The timeout of a holder that writes no heartbeat, such as `flock(1)`.
const TIMEOUT_WITHOUT_HEARTBEAT: Duration = Duration::from_secs(15);

/// Everything that changes while a holder is alive.
#[derive(Debug, PartialEq)]
struct Pulse {
    holders: Vec<Holder>,
    heartbeat: Option<Heartbeat>,
}

/// A process that waits for a lock. It polls, so that it can stop waiting or wait for several locks.
#[derive(Debug)]
pub struct Contender {
    path: PathBuf,
    file: File,
    silence: Silence<Pulse>,
}

/// Opens a lock file, and creates it with mode 0600 if it is missing.
fn open(path: &Path) -> Result<File> {
    let flags = OFlags::RDONLY | OFlags::CREATE | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR).at("open", path)?.into())
}

/// Whether a process holds an exclusive lock on an open file's inode.
fn is_locked(file: &File, path: &Path) -> Result<bool> {
    match file.try_lock_shared() {
        Ok(()) => file.unlock().at("unlock", path).map(|()| false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(error).at("lock", path),
    }
}

/// Breaks all locks on a file, and returns when their holders are fenced. A missing file has none.
pub fn fence(path: &Path) -> Result<()> {
    let file = match File::open(path).at("open", path) {
        Err(error) if error.is_not_found() => return Ok(()),
        other => other?,
    };
    let holders = attributes::holders(&file).at("list the locks of", path)?.unwrap_or_default();
    holders
        .iter()
        .try_for_each(|holder| attributes::break_lock(&file, holder.generation).at("break the lock of", path))
}

/// Breaks the locks on a file that were granted before the last rollback of the namespace. A rollback brings back locks
/// that were released since, and nothing else ends such a lock if it has no heartbeat.
pub fn break_rolled_back(path: &Path) -> Result<()> {
    let Some(file) = disk::optional(File::open(path).at("open", path))? else { return Ok(()) };
    if !attributes::predates_rollback(&file, 0).at("query", path)? {
        return Ok(());
    }
    for holder in attributes::holders(&file).at("list the locks of", path)?.unwrap_or_default() {
        if attributes::predates_rollback(&file, holder.generation).at("query", path)? {
            attributes::break_lock(&file, holder.generation).at("break the lock of", path)?;
        }
    }
    Ok(())
}

impl Contender {
    /// A contender that polls once every `period`.
    pub fn new(path: &Path, period: Duration) -> Result<Contender> {
        Ok(Contender { path: path.to_owned(), file: open(path)?, silence: Silence::new(period) })
    }

    /// Takes away other users' access. Anyone who can open a file can lock it.
    pub fn private(self) -> Result<Contender> {
        if self.file.metadata().at("stat", &self.path)?.mode() & 0o077 != 0 {
            self.file.set_permissions(Permissions::from_mode(0o600)).at("set the mode of", &self.path)?;
        }
        Ok(self)
    }

    /// Whether another process holds the lock. Breaks it first if its heartbeat is stale.
    pub fn is_held(&mut self) -> Result<bool> {
        Ok(self.is_held_by_a_live_holder()? || is_locked(&self.file, &self.path)?)
    }

    /// Whether another process holds the lock, however long it has been silent.
    pub fn is_locked(&self) -> Result<bool> {
        is_locked(&self.file, &self.path)
    }

    /// Takes the lock if it is free, or if its holder's heartbeat is stale.
    pub fn try_take(&mut self, terms: Terms) -> Result<Option<HeldLock>> {
        if self.is_held_by_a_live_holder()? {
            return Ok(None);
        }
        match self.file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(error)) => return Err(error).at("lock", &self.path),
        }
        // An open file that has lost a lock is useless, so each lock gets its own.
        let locked = std::mem::replace(&mut self.file, open(&self.path)?);
        let inode = |file: &File| file.metadata().map(|meta| meta.ino()).at("stat", &self.path);
        if inode(&locked)? != inode(&self.file)? {
            // The lock file was replaced, and a lock on the old one excludes no other process.
            return Ok(None);
        }
        HeldLock::new(locked, &self.path, terms).map(Some)
    }

    /// `false` means unknown: only a lock request can decide.
    fn is_held_by_a_live_holder(&mut self) -> Result<bool> {
        let (file, path) = (&self.file, &self.path);
        let holders = attributes::holders(file).at("list the locks of", path)?.unwrap_or_default();
        let Some(holder) = holders.first().cloned() else { return Ok(false) };
        let heartbeat = attributes::heartbeat(file).at("read the heartbeat of", path)?;
        // Such a lock may have been released long ago, and its successor may still be writing the heartbeat.
        let is_rolled_back = attributes::predates_rollback(file, holder.generation).at("query", path)?;
        let heartbeat = heartbeat.filter(|beat| is_rolled_back || beat.generation == holder.generation);
        let silent = self.silence.observe(Pulse { holders, heartbeat }, Instant::now());
        let timeout =
            heartbeat.map_or(TIMEOUT_WITHOUT_HEARTBEAT, |beat| Duration::from_millis(beat.timeout_ms));
        if silent >= timeout {
            tracing::warn!(
                lock = %shown(path).display(), host = holder.host, pid = holder.pid, ?silent,
                "breaking the lock of a holder whose heartbeat is stale"
            );
            attributes::break_lock(file, holder.generation).at("break the lock of", path)?;
            return Ok(false);
        }
        // A mount delays a request that conflicts with a lock which it has released, and that would slow the count.
        Ok(is_rolled_back || silent < SUSPECT_AFTER)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::attributes::Reach;

    const TERMS: Terms = Terms::without_heartbeat(Reach::Process);

    fn contender(path: &Path) -> Contender {
        Contender::new(path, Duration::ZERO).unwrap()
    }

    #[test]
    fn one_of_two_contenders_holds_a_lock_on_a_local_filesystem() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let (mut first, mut second) = (contender(&path), contender(&path));
        let held = first.try_take(TERMS).unwrap().unwrap();
        assert!(!held.is_guarded() && second.is_held().unwrap() && second.try_take(TERMS).unwrap().is_none());
        drop(held);
        assert!(!second.is_held().unwrap() && second.try_take(TERMS).unwrap().is_some());
    }

    #[test]
    fn a_replaced_lock_file_does_not_give_two_holders() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let mut early = contender(&path);
        std::fs::remove_file(&path).unwrap();
        let _held = contender(&path).try_take(TERMS).unwrap().unwrap();
        assert!(early.try_take(TERMS).unwrap().is_none() && early.is_held().unwrap());
    }

    #[test]
    fn a_private_lock_file_is_closed_to_other_users() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        std::fs::write(&path, "").unwrap();
        std::fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        contender(&path).private().unwrap();
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
    }
}
