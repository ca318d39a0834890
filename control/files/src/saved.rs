//! Reads a configuration file only when it is completely saved. Every daemon reloads its files through this module.
//!
//! `cp`, `scp` and most editors empty or remove a file before they write it, and an empty or partial file is often valid.
//! A changed file therefore counts only when one of these holds:
//!
//! - The program that has published it has also [`mark`]ed it with the hash of its text.
//! - No process of this machine has it open for writing, and it has been unchanged for [`QUIET`].
//!
//! A reader waits a short time for that, so a command sees the edit before it. After that time it gets the version that
//! this process has read last, and every [`Watch`](crate::watch::Watch) asks for scans until the file is saved.
//!
//! 1. A reader never gets a part of a file (`a_file_that_is_saved_in_steps_is_read_whole`).
//! 2. The previous version stays while the file is open for writing or was just emptied
//!    (`the_previous_version_stays_during_a_slow_save`).
//! 3. A mark counts only for the text that it was made for (`a_mark_spares_the_wait_for_its_own_text_only`).

use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use nix::libc;
use rustix::fs::XattrFlags;
use rustix::io::Errno;

use crate::access::Access;
use crate::{At, Result, clock, disk, shown, text_file};

/// How long a changed file must stay unchanged.
pub const QUIET: Duration = Duration::from_secs(1);
/// The same for a file that has been emptied. `COMMAND >FILE` leaves it so until the command writes.
const QUIET_IF_EMPTIED: Duration = Duration::from_secs(60);
/// The longest time for which one save holds up a process.
const WAIT_MAX: Duration = Duration::from_millis(1500);
const PAUSE: Duration = Duration::from_millis(50);
/// How long [`is_awaited`] stays true after a reader has gone on without a file's new version.
const RETRY_FOR: Duration = Duration::from_secs(5);
/// The extended attribute with the BLAKE3 hash of a complete text.
const MARK: &str = "user.saved.blake3";
/// The magic numbers of NFS, CIFS and SMB2, which also refuse a lease on a file that has no writer.
const WITHOUT_LEASES: [u32; 3] = [0x6969, 0xff53_4d42, 0xfe53_4d42];

#[derive(Debug, Clone)]
struct Version {
    text: String,
    /// Only if the reader has asked for it.
    access: Option<Access>,
}

/// What this process knows of a file.
#[derive(Debug, Clone, Default)]
struct Known {
    saved: Option<Version>,
    /// When a reader first found the save that is under way. It is set once that reader has gone on.
    saving_since: Option<Instant>,
}

static KNOWN: Mutex<BTreeMap<PathBuf, Known>> = Mutex::new(BTreeMap::new());

/// The uptime in milliseconds until which [`is_awaited`] is true. It needs no lock, because a forked process asks too.
static AWAITED_UNTIL_MS: AtomicU64 = AtomicU64::new(0);

fn known() -> MutexGuard<'static, BTreeMap<PathBuf, Known>> {
    KNOWN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What one examination of a file has found.
enum Found {
    /// The text, or why the file is missing or cannot be used.
    Saved(Result<Version>),
    /// The sign of a save.
    Saving(&'static str),
}

/// Reads a file as [`text_file::read`] does, but never a version that is being saved.
///
/// # Errors
/// As there. [`Error::Config`](crate::Error::Config) also if the file is being saved and this process knows no earlier version.
pub fn read(path: &Path) -> Result<String> {
    wait_for(path, false).map(|version| version.text)
}

/// The same, with the access to the very file that the text is from.
pub fn read_with_access(path: &Path) -> Result<(Access, String)> {
    wait_for(path, true).map(|Version { text, access }| (access.unwrap_or_else(Access::private), text))
}

/// The same for a file that is only passed on or executed, and so need not be UTF-8. `None` if it is missing.
pub fn read_lossy(path: &Path) -> Result<Option<String>> {
    match read(path) {
        Err(crate::Error::Config(_)) if !known().contains_key(path) => {
            Ok(Some(String::from_utf8_lossy(&std::fs::read(path).at("read", path)?).into_owned()))
        }
        other => disk::optional(other),
    }
}

/// Declares that a file is complete with these bytes, so that no reader waits. For a file that was published by a rename.
pub fn mark(path: &Path, bytes: &[u8]) {
    if let Err(error) = rustix::fs::setxattr(path, MARK, blake3::hash(bytes).as_bytes(), XattrFlags::empty())
    {
        tracing::debug!(%error, path = %shown(path).display(), "the file is not marked, so its readers wait a moment");
    }
}

/// Declares that this process has removed a file for good.
pub fn forget(path: &Path) {
    known().remove(path);
}

/// The names that this process has read in a directory. A listing lacks a file while an editor replaces it.
pub fn names_read_in(dir: &Path) -> Vec<String> {
    let name =
        |path: &PathBuf| Some(path.file_name().filter(|_| path.parent() == Some(dir))?.to_str()?.to_owned());
    known().keys().filter_map(name).collect()
}

/// Whether this process should soon read its files again, because one of them is being saved.
pub fn is_awaited() -> bool {
    (clock::uptime().as_millis() as u64) < AWAITED_UNTIL_MS.load(Ordering::Relaxed)
}

fn wait_for(path: &Path, wants_access: bool) -> Result<Version> {
    let before = known().get(path).cloned().unwrap_or_default();
    let since = before.saving_since.unwrap_or_else(Instant::now);
    let sign = loop {
        match examine(path, before.saved.as_ref(), wants_access)? {
            Found::Saved(Ok(version)) => {
                known().insert(path.to_owned(), Known { saved: Some(version.clone()), saving_since: None });
                return Ok(version);
            }
            Found::Saved(Err(error)) => {
                forget(path);
                return Err(error);
            }
            Found::Saving(sign) if since.elapsed() >= WAIT_MAX => break sign,
            Found::Saving(_) => std::thread::sleep(PAUSE),
        }
    };
    if before.saving_since.is_none() {
        tracing::warn!(path = %shown(path).display(), sign, "the file is being saved, and applies after that");
    }
    AWAITED_UNTIL_MS.store((clock::uptime() + RETRY_FOR).as_millis() as u64, Ordering::Relaxed);
    let saved = before.saved;
    known().insert(path.to_owned(), Known { saved: saved.clone(), saving_since: Some(since) });
    saved.ok_or_else(|| text_file::refuse(path, None, &format!("it is being saved: {sign}")))
}

fn examine(path: &Path, before: Option<&Version>, wants_access: bool) -> Result<Found> {
    let file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let dir = path.parent().filter(|_| before.is_some());
            let changed =
                dir.map(|dir| disk::optional(dir.metadata().and_then(|dir| dir.modified()).at("stat", dir)));
            return Ok(match changed.transpose()?.flatten() {
                Some(changed) if age(changed) < QUIET => Found::Saving("it has just been removed"),
                _ => Found::Saved(Err(error).at("read", path)),
            });
        }
        other => other.at("read", path)?,
    };
    let version = match text_file::read_from(&file, path) {
        Err(crate::Error::Io { why, .. }) if why.kind() == ErrorKind::IsADirectory => {
            return Ok(Found::Saved(Err(text_file::refuse(path, None, "it is a directory"))));
        }
        Err(error @ crate::Error::Io { .. }) => return Err(error),
        // A part of a file can end within a character.
        Err(mistake) => Err(mistake),
        Ok(text) => {
            Ok(Version { text, access: wants_access.then(|| Access::of_open(&file, path)).transpose()? })
        }
    };
    let (text, before) =
        (version.as_ref().ok().map(|version| &version.text), before.map(|version| &version.text));
    if text.is_some() && text == before {
        return Ok(Found::Saved(version));
    }
    // In this order, a writer that has just closed the file is still noticed.
    let has_writer = has_writer(&file);
    let age = age(file.metadata().and_then(|meta| meta.modified()).at("stat", path)?);
    let sign = match () {
        () if has_writer => Some("a process has it open for writing"),
        () if before.is_some() && text.is_some_and(String::is_empty) && age < QUIET_IF_EMPTIED => {
            Some("it was emptied less than a minute ago")
        }
        () => (age < QUIET).then_some("it keeps changing"),
    };
    let is_marked = || text.is_some_and(|text| has_mark(&file, text));
    Ok(match sign.filter(|_| !is_marked()) {
        Some(sign) => Found::Saving(sign),
        None => Found::Saved(version),
    })
}

/// A time far in the future counts as old, or else a wrong clock would keep a file out for good.
fn age(time: SystemTime) -> Duration {
    time.elapsed().unwrap_or_else(|ahead| ahead.duration())
}

fn has_mark(file: &File, text: &str) -> bool {
    let mut hash = [0; blake3::OUT_LEN];
    rustix::fs::fgetxattr(file, MARK, &mut hash[..]).is_ok() && blake3::hash(text.as_bytes()) == hash
}

/// Whether a process of this machine has the file open for writing, which makes the kernel refuse a read lease. Only
/// root and the file's owner can ask.
#[allow(unsafe_code)]
fn has_writer(file: &File) -> bool {
    const F_SETSIG: libc::c_int = 10;
    // SAFETY: the descriptor is open, and each of these commands takes an integer.
    let control = |command, value: libc::c_int| unsafe { libc::fcntl(file.as_raw_fd(), command, value) } == 0;
    // A writer that opens the file during the lease causes a signal. The default, SIGIO, would end this process.
    if !control(F_SETSIG, libc::SIGURG) {
        return false;
    }
    if control(libc::F_SETLEASE, libc::F_RDLCK) {
        // If this fails, closing the file ends the lease.
        control(libc::F_SETLEASE, libc::F_UNLCK);
        return false;
    }
    Errno::from_io_error(&std::io::Error::last_os_error()) == Some(Errno::AGAIN)
        && rustix::fs::fstatfs(file).is_ok_and(|found| !WITHOUT_LEASES.contains(&(found.f_type as u32)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Write;

    use super::*;

    /// A file that this process has read.
    fn in_force(text: &str) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, text).unwrap();
        mark(&path, text.as_bytes());
        assert_eq!(read(&path).unwrap(), text);
        (dir, path)
    }

    #[test]
    fn a_file_that_is_saved_in_steps_is_read_whole() {
        let (dir, path) = in_force("old");
        let save = || {
            std::fs::rename(&path, dir.path().join("file~")).unwrap();
            let mut file = File::create(&path).unwrap();
            for byte in "néw".bytes() {
                std::thread::sleep(PAUSE);
                file.write_all(&[byte]).unwrap();
            }
        };
        std::thread::scope(|scope| {
            scope.spawn(save);
            let end = std::iter::repeat_with(|| read(&path).unwrap()).find(|text| text != "old");
            assert_eq!(end.unwrap(), "néw");
        });
    }

    #[test]
    fn the_previous_version_stays_during_a_slow_save() {
        let (_dir, path) = in_force("old");
        let backdate = |file: &File, by| file.set_modified(SystemTime::now() - by).unwrap();
        backdate(&File::create(&path).unwrap(), QUIET * 2);
        assert_eq!((read(&path).unwrap().as_str(), is_awaited()), ("old", true));
        let mut file = File::create(&path).unwrap();
        file.write_all(b"ne").unwrap();
        backdate(&file, QUIET_IF_EMPTIED);
        assert_eq!(read(&path).unwrap(), "old");
        file.write_all(b"w").unwrap();
        backdate(&file, QUIET);
        drop(file);
        assert_eq!(read(&path).unwrap(), "new");
        backdate(&File::create(&path).unwrap(), QUIET_IF_EMPTIED);
        assert_eq!(read(&path).unwrap(), "");
    }

    #[test]
    fn a_mark_spares_the_wait_for_its_own_text_only() {
        let (_dir, path) = in_force("whole");
        let mut file = File::create(&path).unwrap();
        forget(&path);
        file.write_all(b"who").unwrap();
        assert!(read(&path).unwrap_err().to_string().ends_with("a process has it open for writing"));
        file.write_all(b"le").unwrap();
        assert_eq!(read(&path).unwrap(), "whole");
    }

    #[test]
    fn a_removed_file_is_missing_in_the_end() {
        let (dir, path) = in_force("old");
        std::fs::remove_file(&path).unwrap();
        assert_eq!(names_read_in(dir.path()), ["file"]);
        assert!(read(&path).unwrap_err().is_not_found() && names_read_in(dir.path()).is_empty());
    }
}
