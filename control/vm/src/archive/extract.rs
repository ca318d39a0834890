//! Extracts an archive that a guest has written. Each entry is made under a temporary name, and then renamed.

use std::collections::HashSet;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

use files::disk::{self, UNFINISHED};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT};
use tar::{Archive, Entry, EntryType};

use super::{SPECIAL, name_of};

/// The set-ID bits and the sticky bit of a mode.
pub(super) const SPECIAL_BITS: u32 = 0o7000;

/// The entries that were not copied, each with its name and the reason.
#[derive(Debug, Default)]
pub(crate) struct Omissions {
    /// Those whose copy has failed.
    pub failed: Vec<String>,
    /// Those of a kind that is never copied.
    pub skipped: Vec<String>,
}

/// Lets `make` create an entry beside `path`, and gives it that name. After a failure `path` is as before.
fn replace(path: &Path, make: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    let temporary = path.with_file_name(format!("{UNFINISHED}{}", disk::unique()));
    let replaced = make(&temporary).and_then(|()| fs::rename(&temporary, path));
    // A rename between two links of one file leaves both.
    let removed = temporary.symlink_metadata().and_then(|left| match left.is_dir() {
        true => fs::remove_dir(&temporary),
        false => fs::remove_file(&temporary),
    });
    match removed {
        Err(error) if error.kind() != ErrorKind::NotFound => replaced.and(Err(error)),
        _ => replaced,
    }
}

/// Creates or replaces a regular file in one step. `fill` writes its content.
pub(crate) fn replace_file(
    path: &Path,
    mode: u32,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    replace(path, |temporary| {
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(temporary)?;
        fill(&mut file)?;
        file.set_permissions(Permissions::from_mode(mode & 0o777))?;
        // A network filesystem may report a full disk only here.
        file.sync_all()
    })
}

struct Extraction {
    /// The directory, without symbolic links.
    top: PathBuf,
    /// The new directories with their modes, which they get when they have been filled.
    directories: Vec<(PathBuf, u32)>,
    /// The entries that still have their old content.
    failed: HashSet<PathBuf>,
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

impl Extraction {
    fn add<R: Read>(&mut self, name: &Path, entry: &mut Entry<'_, R>) -> io::Result<()> {
        let path = path_in(&self.top, name)?;
        let mode = entry.header().mode()?;
        let mtime = entry.header().mtime()?;
        let size = entry.size();
        let target = entry.link_name()?.unwrap_or_default().into_owned();
        match entry.header().entry_type() {
            EntryType::Directory => self.add_directory(path, mode),
            EntryType::Symlink => replace(&path, |new| {
                std::os::unix::fs::symlink(&target, new).and_then(|()| set_modified(new, mtime))
            }),
            EntryType::Link if self.failed.contains(&name_of(&target)) => {
                Err(io::Error::other("it is a link to a file that has failed"))
            }
            EntryType::Link => {
                replace(&path, |new| fs::hard_link(path_in(&self.top, &name_of(&target))?, new))
            }
            _ => replace_file(&path, mode, |file| {
                if io::copy(entry, file)? < size {
                    return Err(ErrorKind::UnexpectedEof.into());
                }
                let modified = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(mtime));
                modified.map_or(Ok(()), |time| file.set_modified(time))
            }),
        }
    }

    fn add_directory(&mut self, path: PathBuf, mode: u32) -> io::Result<()> {
        match path.symlink_metadata() {
            Ok(found) if found.is_dir() => return Ok(()),
            // The old file goes only when the quota has admitted the directory.
            Ok(_) => replace(&path, |new| fs::create_dir(new).and_then(|()| fs::remove_file(&path)))?,
            Err(_) => fs::create_dir(&path)?,
        }
        self.directories.push((path, mode));
        Ok(())
    }
}

/// Extracts the entries whose names `is_wanted` accepts into `dir`.
///
/// # Errors
/// The archive cannot be read. The entries before that point stay.
pub(crate) fn extract(
    archive: impl Read,
    dir: &Path,
    is_wanted: impl Fn(&Path) -> bool,
) -> io::Result<Omissions> {
    let mut work = Extraction { top: dir.canonicalize()?, directories: Vec::new(), failed: HashSet::new() };
    let mut omissions = Omissions::default();
    for entry in Archive::new(archive).entries()? {
        let mut entry = entry?;
        let name = name_of(&entry.path()?);
        match entry.header().entry_type() {
            _ if name.as_os_str().is_empty() || !is_wanted(&name) => {}
            EntryType::Regular | EntryType::Symlink | EntryType::Link | EntryType::Directory => {
                if let Err(error) = work.add(&name, &mut entry) {
                    omissions.failed.push(format!("{name:?}: {error}"));
                    work.failed.insert(name);
                }
            }
            _ => omissions.skipped.push(format!("{name:?}: {SPECIAL}")),
        }
    }
    for (path, mode) in work.directories.iter().rev() {
        if let Err(error) = set_mode(path, *mode) {
            omissions.failed.push(format!("{:?}: {error}", path.strip_prefix(&work.top).unwrap_or(path)));
        }
    }
    Ok(omissions)
}
