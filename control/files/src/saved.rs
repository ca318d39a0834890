//! Reads a configuration file only when it is completely saved. Every daemon reloads its files through this module.
//!
//! `cp`, `scp` and most editors empty or remove a file before they write it, and an empty or partial file is often valid.
//! A changed file therefore counts only when one of these holds:
//!
//! - It is [`mark`]ed with the hash of its bytes: by the program that has published it, or by an earlier reader.
//! - No process has it open for writing, and this process has seen it unchanged for [`QUIET`].
//!
//! A reader waits a short time for that, so a command sees the edit before it. After that time it gets the previous
//! version, and every [`Watch`](crate::watch::Watch) asks for scans until the file is saved.
//!
//! 1. A reader never gets a part of a file (`a_file_that_is_saved_in_steps_is_read_whole`). A Brickyard mount also shows
//!    the writers on other machines (`tests`: `a_file_that_another_machine_is_saving_is_not_applied`).
//! 2. The previous version stays while the file is open for writing or was just emptied
//!    (`the_previous_version_stays_during_a_slow_save`), also for a new process (`a_new_process_keeps_the_accepted_version`).
//! 3. A mark counts only for the text that it was made for (`a_mark_spares_the_wait_for_its_own_text_only`).
//! 4. No decision depends on a wall clock. A file's time only shows whether it has changed (`a_files_time_does_not_count`).

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::{ErrorKind, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nix::libc;
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::XattrFlags;
use rustix::io::Errno;

use crate::access::Access;
use crate::sealed::MESSAGE_MAX;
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
/// The extended attribute that makes Brickyard's mounts count the writers of a file, or of a directory's new files.
const ANNOUNCE_WRITERS: &str = "user.announce_writers";
/// The virtual extended attribute with that count.
const WRITERS: &str = "user.brickyard.writers";
/// The magic numbers of NFS, CIFS and SMB2, which also refuse a lease on a file that has no writer.
const WITHOUT_LEASES: [u32; 3] = [0x6969, 0xff53_4d42, 0xfe53_4d42];

/// What a reader wants of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wanted {
    Text,
    TextAndAccess,
    /// Any number of bytes. No reader follows such a file, so none could tell for how long it has been empty.
    Bytes,
}

#[derive(Debug, Clone, Default)]
struct Version {
    bytes: Vec<u8>,
    /// Only if the reader has asked for it.
    access: Option<Access>,
    inode: u64,
}

impl Version {
    fn text(&self, path: &Path) -> Result<String> {
        text_file::read_from(&self.bytes[..], path)
    }

    /// The bytes that a copy of its text has.
    fn content(&self) -> &[u8] {
        self.bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&self.bytes)
    }
}

/// A file's inode, size and mtime, which differ after any write. `None` for a missing file.
type Stamp = Option<(u64, u64, i64, i64)>;

fn stamp(meta: &Metadata) -> Stamp {
    Some((meta.ino(), meta.size(), meta.mtime(), meta.mtime_nsec()))
}

/// What this process knows of a file.
#[derive(Debug, Clone, Default)]
struct Known {
    saved: Option<Version>,
    /// The last stamp since that version, and when this process first saw it.
    seen: Option<(Stamp, Instant)>,
    /// When a reader last went on without the new version.
    timed_out: Option<Instant>,
}

static KNOWN: Mutex<BTreeMap<PathBuf, Known>> = Mutex::new(BTreeMap::new());

/// The uptime in milliseconds until which [`is_awaited`] is true. It needs no lock, because a forked process asks too.
static AWAITED_UNTIL_MS: AtomicU64 = AtomicU64::new(0);

fn known() -> MutexGuard<'static, BTreeMap<PathBuf, Known>> {
    KNOWN.lock()
}

/// What one examination of a file has found.
enum Found {
    /// The content, or why the file is missing or cannot be used.
    Saved(Result<Version>),
    /// The sign of a save.
    Saving(&'static str),
}

/// Reads a file as [`text_file::read`] does, but never a version that is being saved.
///
/// # Errors
/// As there. [`Error::Config`](crate::Error::Config) also if the file is being saved and this process knows no earlier version.
pub fn read(path: &Path) -> Result<String> {
    read_or_accepted(path, || Ok(None))
}

/// The same for a file whose text in force has a copy. `accepted` reads that copy, which then is the previous version.
pub fn read_or_accepted(path: &Path, accepted: impl FnOnce() -> Result<Option<String>>) -> Result<String> {
    // A copy that is damaged or restricted must not keep the file itself from applying.
    let accepted = || accepted().inspect_err(|error| tracing::debug!(%error, "no previous version")).ok()?;
    wait_for(path, Wanted::Text, accepted)?.text(path)
}

/// The same as [`read`], with the access to the very file that the text is from.
pub fn read_with_access(path: &Path) -> Result<(Access, String)> {
    let version = wait_for(path, Wanted::TextAndAccess, || None)?;
    let text = version.text(path)?;
    Ok((version.access.unwrap_or_else(Access::private), text))
}

/// The same for a file that is only passed on or executed, and so need not be UTF-8. `None` if it is missing.
pub fn read_lossy(path: &Path) -> Result<Option<String>> {
    let version = disk::optional(wait_for(path, Wanted::Bytes, || None))?;
    Ok(version.map(|version| String::from_utf8_lossy(version.content()).into_owned()))
}

/// Declares that a file is complete with these bytes, so that no reader waits. For a file that was published by a rename.
pub fn mark(path: &Path, bytes: &[u8]) {
    if let Err(error) = File::open(path).and_then(|file| mark_open(&file, path, bytes)) {
        tracing::debug!(%error, path = %shown(path).display(), "the file is not marked, so its readers wait a moment");
    }
}

fn mark_open(file: &File, path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    rustix::fs::fsetxattr(file, MARK, blake3::hash(bytes).as_bytes(), XattrFlags::empty())?;
    [path].into_iter().chain(path.parent()).for_each(announce_writers);
    Ok(())
}

/// Makes the writers on other machines visible: those of a file, or those of the new files in a directory.
pub fn announce_writers(path: &Path) {
    if rustix::fs::getxattr(path, ANNOUNCE_WRITERS, &mut [0; 1][..]) == Err(Errno::NODATA)
        && let Err(error) = rustix::fs::setxattr(path, ANNOUNCE_WRITERS, b"1", XattrFlags::empty())
    {
        tracing::debug!(%error, path = %shown(path).display(), "writers on other machines stay unnoticed");
    }
}

/// Declares that this process has removed a file for good.
pub fn forget(path: &Path) {
    known().remove(path);
}

/// The names that this process has read in a directory. A listing lacks a file while an editor replaces it.
pub fn names_read_in(dir: &Path) -> Vec<String> {
    let name = |(path, known): (&PathBuf, &Known)| {
        let is_meant = known.saved.is_some() && path.parent() == Some(dir);
        Some(path.file_name().filter(|_| is_meant)?.to_str()?.to_owned())
    };
    known().iter().filter_map(name).collect()
}

/// Whether this process should soon read its files again, because one of them is being saved.
pub fn is_awaited() -> bool {
    (clock::uptime().as_millis() as u64) < AWAITED_UNTIL_MS.load(Ordering::Relaxed)
}

fn wait_for(path: &Path, wanted: Wanted, accepted: impl FnOnce() -> Option<String>) -> Result<Version> {
    let Known { saved: own, timed_out, .. } = known().get(path).cloned().unwrap_or_default();
    // The accepted version wins, because this process may have read the file long ago.
    let previous = LazyCell::new(|| {
        accepted().map(|text| Version { bytes: text.into(), ..Version::default() }).or_else(|| own.clone())
    });
    let (may_wait, mut since) = (timed_out.is_none_or(|at| at.elapsed() >= RETRY_FOR), None::<Instant>);
    let sign = loop {
        match examine(path, wanted, own.as_ref(), || (*previous).as_ref())? {
            Found::Saved(Ok(version)) => {
                known().insert(path.to_owned(), Known { saved: Some(version.clone()), ..Known::default() });
                return Ok(version);
            }
            Found::Saved(Err(error)) => {
                if let Some(known) = known().get_mut(path) {
                    (known.saved, known.timed_out) = (None, None);
                }
                return Err(error);
            }
            Found::Saving(sign) if !may_wait || since.is_some_and(|at| at.elapsed() >= WAIT_MAX) => {
                break sign;
            }
            Found::Saving(_) if since.is_some() => std::thread::sleep(PAUSE),
            Found::Saving(_) => {
                path.parent().into_iter().for_each(note_stamps_in);
                since = Some(Instant::now());
            }
        }
    };
    if may_wait {
        tracing::warn!(path = %shown(path).display(), sign, "the file is being saved, and applies after that");
    }
    AWAITED_UNTIL_MS.store((clock::uptime() + RETRY_FOR).as_millis() as u64, Ordering::Relaxed);
    known().entry(path.to_owned()).or_default().timed_out = Some(Instant::now());
    (*previous).clone().ok_or_else(|| text_file::refuse(path, None, &format!("it is being saved: {sign}")))
}

/// `own` is the version that this process has read last.
fn examine<'a>(
    path: &Path,
    wanted: Wanted,
    own: Option<&Version>,
    previous: impl Fn() -> Option<&'a Version>,
) -> Result<Found> {
    let had_content = || previous().is_some_and(|previous| !previous.bytes.is_empty());
    let file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Ok(match (own.is_some() || had_content()) && unchanged_for(path, None) < QUIET {
                true => Found::Saving("it has just been removed"),
                false => Found::Saved(Err(error).at("read", path)),
            });
        }
        other => other.at("read", path)?,
    };
    // Without spare capacity, `read_to_end` begins with many small reads.
    let mut bytes = Vec::with_capacity(8 << 10);
    match (&file)
        .take(if wanted == Wanted::Bytes { u64::MAX } else { MESSAGE_MAX + 1 })
        .read_to_end(&mut bytes)
    {
        Err(error) if error.kind() == ErrorKind::IsADirectory => {
            return Ok(Found::Saved(Err(text_file::refuse(path, None, "it is a directory"))));
        }
        other => other.at("read", path)?,
    };
    let access = (wanted == Wanted::TextAndAccess).then(|| Access::of_open(&file, path)).transpose()?;
    let version = Version { bytes, access, inode: file.metadata().at("stat", path)?.ino() };
    if own.is_some_and(|own| own.inode == version.inode && own.bytes == version.bytes)
        || has_mark(&file, &version.bytes)
    {
        return Ok(Found::Saved(Ok(version)));
    }
    if previous().is_none_or(|previous| previous.content() != version.content()) {
        // In this order, a writer that has just closed the file is still noticed.
        let has_writer = has_local_writer(&file) || has_announced_writer(&file);
        let quiet = unchanged_for(path, stamp(&file.metadata().at("stat", path)?));
        let may_be_emptied = version.bytes.is_empty() && wanted != Wanted::Bytes && quiet < QUIET_IF_EMPTIED;
        match () {
            () if has_writer => return Ok(Found::Saving("a process has it open for writing")),
            () if may_be_emptied && had_content() => {
                return Ok(Found::Saving("it was emptied less than a minute ago"));
            }
            () if quiet < QUIET => return Ok(Found::Saving("it keeps changing")),
            // It gets no mark, because another process may have a previous version.
            () if may_be_emptied => return Ok(Found::Saved(Ok(version))),
            () => {}
        }
    }
    if let Err(error) = mark_open(&file, path, &version.bytes) {
        tracing::debug!(%error, path = %shown(path).display(), "the file is not marked for other readers");
    }
    Ok(Found::Saved(Ok(version)))
}

/// Notes a file's stamp, and returns for how long this process has seen it.
fn unchanged_for(path: &Path, now: Stamp) -> Duration {
    let mut known = known();
    let seen = &mut known.entry(path.to_owned()).or_default().seen;
    seen.take_if(|(before, _)| *before != now);
    seen.get_or_insert_with(|| (now, Instant::now())).1.elapsed()
}

/// Notes the stamps of all files of a directory, so that one wait serves all of them.
fn note_stamps_in(dir: &Path) {
    let listed =
        disk::names(dir).inspect_err(|error| tracing::debug!(%error, "each file needs its own wait"));
    let names = listed.unwrap_or_default().into_iter().chain(names_read_in(dir));
    for path in names.filter(|name| !name.starts_with('.')).map(|name| dir.join(name)) {
        // A file that cannot be examined gets its error when it is read.
        unchanged_for(&path, path.metadata().ok().as_ref().and_then(stamp));
    }
}

fn has_mark(file: &File, bytes: &[u8]) -> bool {
    let mut hash = [0; blake3::OUT_LEN];
    rustix::fs::fgetxattr(file, MARK, &mut hash[..]).is_ok() && blake3::hash(bytes) == hash
}

/// Whether a mount of any machine says that it has the file open for writing.
fn has_announced_writer(file: &File) -> bool {
    let mut count = [0; 20];
    rustix::fs::fgetxattr(file, WRITERS, &mut count[..]).is_ok() && count[0] != b'0'
}

/// Whether a process of this machine has the file open for writing, which makes the kernel refuse a read lease. Only
/// root and the file's owner can ask.
#[allow(unsafe_code)]
fn has_local_writer(file: &File) -> bool {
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
    use std::time::SystemTime;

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

    /// Pretends that this process has seen the file as it is for so long.
    fn let_pass(path: &Path, time: Duration) {
        let seen = (stamp(&path.metadata().unwrap()), Instant::now().checked_sub(time).unwrap());
        known().entry(path.to_owned()).or_default().seen = Some(seen);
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
        File::create(&path).unwrap();
        assert_eq!((read(&path).unwrap().as_str(), is_awaited()), ("old", true));
        let mut file = File::create(&path).unwrap();
        file.write_all(b"ne").unwrap();
        let_pass(&path, QUIET_IF_EMPTIED);
        assert_eq!(read(&path).unwrap(), "old");
        file.write_all(b"w").unwrap();
        drop(file);
        let_pass(&path, QUIET);
        assert_eq!(read(&path).unwrap(), "new");
        File::create(&path).unwrap();
        let_pass(&path, QUIET_IF_EMPTIED);
        assert_eq!(read(&path).unwrap(), "");
    }

    #[test]
    fn a_new_process_keeps_the_accepted_version() {
        let (_dir, path) = in_force("old");
        let read_anew = |accepted: Option<&str>| {
            known().entry(path.clone()).or_default().saved = None;
            read_or_accepted(&path, || Ok(accepted.map(str::to_owned))).unwrap()
        };
        File::create(&path).unwrap();
        assert_eq!([Some("old"), None, Some("old")].map(read_anew), ["old", "", "old"]);
        std::fs::remove_file(&path).unwrap();
        assert_eq!(read_anew(Some("old")), "old");
    }

    #[test]
    fn a_files_time_does_not_count() {
        let (now, hour) = (SystemTime::now(), Duration::from_secs(3600));
        for time in [now - hour, now + hour] {
            let (_dir, path) = in_force("old");
            known().get_mut(&path).unwrap().timed_out = Some(Instant::now());
            for text in ["", "ne"] {
                std::fs::write(&path, text).unwrap();
                File::open(&path).unwrap().set_modified(time).unwrap();
                assert_eq!(read(&path).unwrap(), "old");
            }
        }
    }

    #[test]
    fn one_wait_serves_a_directory_and_later_processes() {
        let dir = tempfile::tempdir().unwrap();
        let [first, second] = ["a", "b"].map(|name| dir.path().join(name));
        [&first, &second].into_iter().for_each(|path| std::fs::write(path, "text").unwrap());
        assert_eq!(read(&first).unwrap(), "text");
        assert!(has_mark(&File::open(&first).unwrap(), b"text"));
        assert_eq!(names_read_in(dir.path()), ["a"]);
        // The sibling was noted a moment after the file itself.
        assert!(unchanged_for(&second, stamp(&second.metadata().unwrap())) > Duration::from_millis(1));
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
