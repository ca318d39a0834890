//! Extracts an archive that a guest has written. Each entry is made under a temporary name, and then renamed.

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT};
use tar::{Archive, Entry, EntryType};

use super::replace::{Old, replace, replace_file};
use super::{Listing, SPECIAL, name_of};
use crate::access;

/// The set-ID bits and the sticky bit of a mode.
pub(super) const SPECIAL_BITS: u32 = 0o7000;

/// The entries that were not copied, each with its name and the reason.
#[derive(Debug, Default)]
pub(crate) struct Omissions {
    /// Those whose copy has failed.
    pub failed: Vec<String>,
    /// Those of a kind that is never copied.
    pub skipped: Vec<String>,
    /// The names whose copy has failed, with all names below them.
    pub missing: HashSet<PathBuf>,
}

/// How an archive treats the entries that exist.
#[derive(Clone, Copy)]
pub(crate) enum Rule<'a> {
    /// It replaces any, but gives a file no new class of readers. A mode has at most the bits of `allowed`.
    Copy { allowed: u32 },
    /// It replaces only the entries of this listing, and only if they are unchanged.
    Job(&'a Listing),
}

struct Extraction<'a> {
    /// The directory, without symbolic links.
    top: PathBuf,
    rule: Rule<'a>,
    /// The new directories with their modes, which they get when they have been filled.
    directories: Vec<(PathBuf, u32)>,
    /// The directories that have new entries.
    parents: BTreeSet<PathBuf>,
    omissions: &'a mut Omissions,
}

/// The path of an entry, unless its name or a symbolic link leads out of `top`, which has no symbolic links.
pub(super) fn path_in(top: &Path, name: &Path) -> io::Result<PathBuf> {
    let outside = || io::Error::other("it is outside the directory");
    let Some(Component::Normal(last)) = name.components().next_back() else { return Err(outside()) };
    let parent = top.join(name.parent().ok_or_else(outside)?).canonicalize()?;
    if parent.starts_with(top) { Ok(parent.join(last)) } else { Err(outside()) }
}

/// Sets a mode that a guest has chosen. The guest can keep [`SPECIAL_BITS`], but add none.
pub(super) fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    let allowed = 0o777 | (path.metadata()?.permissions().mode() & SPECIAL_BITS);
    fs::set_permissions(path, Permissions::from_mode(mode & allowed))
}

/// Sets the modification time of any entry. It follows no symbolic link.
pub(super) fn set_modified(path: &Path, seconds: u64) -> io::Result<()> {
    let times = Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        // An archive has a time before 1970 in two's complement.
        last_modification: Timespec { tv_sec: seconds.cast_signed(), tv_nsec: 0 },
    };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Makes the attributes of a file or a directory durable, and a directory's entries.
pub(super) fn sync(path: &Path) -> io::Result<()> {
    match File::open(path) {
        // What the user cannot read becomes durable with its parent. Another process may have deleted it too.
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::NotFound) => Ok(()),
        opened => opened?.sync_all(),
    }
}

impl Extraction<'_> {
    fn add<R: Read>(&mut self, name: &Path, entry: &mut Entry<'_, R>) -> io::Result<()> {
        let path = path_in(&self.top, name)?;
        let (old, allowed) = match self.rule {
            Rule::Copy { allowed } => {
                let found = path.symlink_metadata().map(|found| access::readers(found.permissions().mode()));
                (Old::Anything, allowed & found.unwrap_or(allowed))
            }
            // An old directory has been deleted by now, unless it has changed.
            Rule::Job(before) => {
                (before.get(name).filter(|old| !old.kind.is_dir()).map_or(Old::Nothing, Old::Unchanged), !0)
            }
        };
        let mode = entry.header().mode()? & allowed;
        let mtime = entry.header().mtime()?;
        let size = entry.size();
        let target = entry.link_name()?.unwrap_or_default().into_owned();
        self.parents.extend(path.parent().map(Path::to_owned));
        match entry.header().entry_type() {
            EntryType::Directory => self.add_directory(path, old, mode),
            EntryType::Symlink => replace(&path, old, |new| {
                std::os::unix::fs::symlink(&target, new).and_then(|()| set_modified(new, mtime))
            }),
            EntryType::Link if self.omissions.missing.contains(&name_of(&target)) => {
                Err(io::Error::other("it is a link to a file that has failed"))
            }
            EntryType::Link => {
                replace(&path, old, |new| fs::hard_link(path_in(&self.top, &name_of(&target))?, new))
            }
            _ => replace_file(&path, old, mode, |file| {
                if io::copy(entry, file)? < size {
                    return Err(ErrorKind::UnexpectedEof.into());
                }
                let modified = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(mtime));
                modified.map_or(Ok(()), |time| file.set_modified(time))
            }),
        }
    }

    fn add_directory(&mut self, path: PathBuf, old: Old<'_>, mode: u32) -> io::Result<()> {
        let create = |path: &Path| DirBuilder::new().mode((mode & 0o777) | 0o700).create(path);
        match create(&path) {
            Err(_) if path.symlink_metadata().is_ok_and(|found| found.is_dir()) => return Ok(()),
            // The old file goes only when the quota has admitted the directory.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => replace(&path, old, create)?,
            created => created?,
        }
        self.directories.push((path, mode));
        Ok(())
    }
}

/// Extracts the entries whose names `is_wanted` accepts into `dir`, durably. It adds to `omissions`.
///
/// # Errors
/// The archive cannot be read. The entries before that point stay.
pub(crate) fn extract(
    archive: impl Read,
    dir: &Path,
    rule: Rule<'_>,
    is_wanted: impl Fn(&Path) -> bool,
    omissions: &mut Omissions,
) -> io::Result<()> {
    let top = dir.canonicalize()?;
    let mut work = Extraction { top, rule, directories: Vec::new(), parents: BTreeSet::new(), omissions };
    for entry in Archive::new(archive).entries()? {
        let mut entry = entry?;
        let name = name_of(&entry.path()?);
        match entry.header().entry_type() {
            _ if name.as_os_str().is_empty() || !is_wanted(&name) => {}
            _ if name.parent().is_some_and(|parent| work.omissions.missing.contains(parent)) => {
                work.omissions.missing.insert(name);
            }
            EntryType::Regular | EntryType::Symlink | EntryType::Link | EntryType::Directory => {
                if let Err(error) = work.add(&name, &mut entry) {
                    work.omissions.failed.push(format!("{name:?}: {error}"));
                    work.omissions.missing.insert(name);
                }
            }
            _ => work.omissions.skipped.push(format!("{name:?}: {SPECIAL}")),
        }
    }
    let new = work.directories.iter().rev();
    let new = new.map(|(path, mode)| (path, set_mode(path, *mode).and_then(|()| sync(path))));
    for (path, finished) in new.chain(work.parents.iter().map(|path| (path, sync(path)))) {
        if let Err(error) = finished {
            work.omissions.failed.push(format!("{path:?}: {error}"));
        }
    }
    Ok(())
}
